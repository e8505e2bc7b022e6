//! The inbox on each real broker, beyond what the conformance suite asks of all.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod credentials;
mod group_settle;
mod kafka;
mod nats;
mod rabbitmq;
mod rabbitmq_adapter;
mod rabbitmq_queues;
mod redis;
mod relay;
mod scene;
mod sqs;
mod surroundings;
mod webhooks;

mod slow {
    mod senders;
}
