//! Amazon SQS standard and FIFO queues. Start with [`Sqs`].

mod assignment;
mod broker;
mod message;
mod publisher;
mod queue;
mod receipts;
mod sns;
mod source;

pub use broker::Sqs;
pub use publisher::SqsPublisher;
pub use source::SqsSource;
