//! Apache Kafka, through librdkafka.
//!
//! librdkafka blocks, so each assignment has a thread, the `poller`. It drives the group `member`, the `fetcher` and the
//! `committer`, and meets the async `assignment` in `state`, which has one `window` of offsets per partition.

mod assignment;
mod broker;
mod committer;
mod context;
mod fetcher;
mod member;
mod message;
mod poller;
mod publisher;
mod source;
mod state;
mod topic;
mod window;

pub use broker::Kafka;
pub use publisher::KafkaPublisher;
pub use source::KafkaSource;
