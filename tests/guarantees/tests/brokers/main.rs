//! Broker-specific behavior that the conformance suite does not cover.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

mod credentials;
mod deploys;
mod frozen_nodes;
mod group_settle;
mod handover;
mod history;
mod kafka;
mod kit;
mod nats;
mod permissions;
mod producer_recipe;
mod publishers;
mod rabbitmq;
mod rabbitmq_adapter;
mod rabbitmq_queues;
mod redelivery_order;
mod redis;
mod relay;
mod restarts;
mod schemes;
mod signed_ids;
mod sqs;
mod stripe_recipe;
mod support;
mod surroundings;
mod timeout_recipe;
mod unconfirmed_acks;
mod webhook_timeout_recipe;
mod webhooks;

mod slow {
    mod any_message;
    mod leaderless;
    mod senders;
    mod sentinel;
    mod tls;
}
