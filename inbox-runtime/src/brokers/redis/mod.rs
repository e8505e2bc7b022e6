//! Redis Streams, as a consumer of a group.

mod assignment;
mod broker;
mod group;
mod message;
mod publisher;
mod server;
mod source;

pub use broker::Redis;
pub use publisher::RedisPublisher;
pub use source::RedisSource;
