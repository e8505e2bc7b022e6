//! Apache Kafka consumer groups. Start with [`Kafka`].

// librdkafka blocks, so each assignment has a thread, the `poller`, which drives the group `member`, the `fetcher` and
// the `committer`. It communicates with the async `assignment` through `state`, which holds one `window` of offsets
// per partition.
mod assignment;
mod broker;
mod buffer;
mod committer;
mod context;
mod fetcher;
mod gap;
mod log;
mod member;
mod message;
mod observer;
mod poller;
mod publisher;
mod settings;
mod source;
mod state;
mod thread;
mod token;
mod topic;
mod window;

pub use broker::Kafka;
pub use publisher::KafkaPublisher;
pub use source::KafkaSource;
