//! The adapter for NATS JetStream pull consumers.

mod assignment;
mod broker;
mod connection;
mod consumer;
mod declaration;
mod gap;
mod message;
mod publisher;
mod source;
mod unreadable;

pub use broker::Nats;
pub use declaration::{ConsumerDeclaration, DeliverFrom};
pub use publisher::JetStreamPublisher;
pub use source::JetStreamSource;
