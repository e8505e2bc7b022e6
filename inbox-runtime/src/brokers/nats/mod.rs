//! NATS JetStream pull consumers. Start with [`Nats`].

mod assignment;
mod broker;
mod connection;
mod consumer;
mod declaration;
mod filters;
mod gap;
mod history;
mod log;
mod message;
mod publisher;
mod source;
mod unreadable;

pub use broker::Nats;
pub use declaration::{ConsumerDeclaration, DeliverFrom};
pub use publisher::JetStreamPublisher;
pub use source::JetStreamSource;
