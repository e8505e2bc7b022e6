//! RabbitMQ, over AMQP 0-9-1.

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
