//! RabbitMQ classic and quorum queues, over AMQP 0-9-1. Start with [`RabbitMq`].

mod amqp;
mod assignment;
mod broker;
mod declaration;
mod message;
mod publisher;
mod queue;
mod renewal;
mod source;
mod unsettled;
mod wire;

pub use broker::RabbitMq;
pub use declaration::{Argument, Declaration, ExchangeKind, QueueKind};
pub use publisher::RabbitMqPublisher;
pub use source::RabbitMqSource;
