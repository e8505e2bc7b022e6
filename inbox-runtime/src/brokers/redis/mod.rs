//! Redis Streams consumer groups. Start with [`Redis`].

mod assignment;
mod broker;
mod cluster;
mod group;
mod log;
mod message;
mod publisher;
mod replicas;
mod sentinel;
mod server;
mod source;
mod turn;

pub use broker::Redis;
pub use publisher::RedisPublisher;
pub use source::RedisSource;
