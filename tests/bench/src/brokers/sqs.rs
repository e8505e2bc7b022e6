//! Amazon SQS: a standard queue on an emulator.

use std::sync::Arc;

use aws_sdk_sqs::config::{Credentials, Region};
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, QueueAttributeName};
use aws_sdk_sqs::{Client, Config};
use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::sqs::{Sqs as Service, SqsSource};
use sqlx::PgPool;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Broker, WORKERS, process, unique, variable};
use crate::Result;
use crate::preloaded::Acks;
use crate::workload::Work;

/// The server, and the URL of a queue on it.
#[derive(Clone)]
pub(crate) struct Sqs {
    client: Client,
    url: String,
}

impl Sqs {
    /// Receives ten messages, processes each and deletes them in one request. Repeats until the queue is empty.
    async fn work(self, pool: PgPool, acks: Arc<Acks>) -> Result<()> {
        let receive = self.client.receive_message().queue_url(&self.url);
        let receive = receive
            .max_number_of_messages(10)
            .wait_time_seconds(1)
            .message_attribute_names("All");
        while let messages @ [_, ..] = receive.clone().send().await?.messages() {
            let mut delete = self.client.delete_message_batch().queue_url(&self.url);
            for (place, message) in messages.iter().enumerate() {
                let id = message
                    .message_attributes()
                    .and_then(|all| all.get("message-id")?.string_value());
                let body = message.body().unwrap_or_default().as_bytes();
                process(&pool, id.ok_or("a message without an id")?, body).await?;
                let entry = DeleteMessageBatchRequestEntry::builder()
                    .id(place.to_string())
                    .set_receipt_handle(message.receipt_handle.clone());
                delete = delete.entries(entry.build()?);
                // The framework's acks are also counted before the delete request.
                acks.one();
            }
            delete.send().await?;
        }
        Ok(())
    }
}

impl Broker for Sqs {
    type Source = SqsSource;

    async fn connect() -> Result<Self> {
        let config = Config::builder()
            .behavior_version_latest()
            .http_client(aws_smithy_http_client::Builder::new().build_http())
            .credentials_provider(Credentials::new("test", "test", None, None, "bench"))
            .region(Region::new("us-east-1"))
            .endpoint_url(variable("SQS_ENDPOINT")?);
        Ok(Self {
            client: Client::from_conf(config.build()),
            url: String::new(),
        })
    }

    async fn fill(&mut self, work: &Work) -> Result<()> {
        let made = self
            .client
            .create_queue()
            .queue_name(unique())
            .send()
            .await?;
        self.url = made.queue_url.ok_or("a queue without a URL")?;
        let publisher = Service::new(self.client.clone()).publisher();
        for answer in publisher.publish_all(&self.url, work.messages()).await {
            answer?;
        }
        Ok(())
    }

    fn source(&self) -> SqsSource {
        // The final polls must not overlap the next run.
        let source = Service::new(self.client.clone()).queue(&self.url);
        source.wait_time(std::time::Duration::from_secs(1))
    }

    async fn consume(
        &self,
        pool: &PgPool,
        acks: &Arc<Acks>,
        _done: oneshot::Receiver<()>,
    ) -> Result<()> {
        let workers = (0..WORKERS).map(|_| self.clone().work(pool.clone(), Arc::clone(acks)));
        JoinSet::from_iter(workers)
            .join_all()
            .await
            .into_iter()
            .collect()
    }

    async fn check_empty(&mut self) -> Result<()> {
        let request = self.client.get_queue_attributes().queue_url(&self.url);
        let request = request
            .attribute_names(QueueAttributeName::ApproximateNumberOfMessages)
            .attribute_names(QueueAttributeName::ApproximateNumberOfMessagesNotVisible);
        let counts = request.send().await?.attributes.ok_or("no counts")?;
        if counts.values().any(|count| count != "0") {
            return Err(format!("messages are left in the queue: {counts:?}").into());
        }
        self.client
            .delete_queue()
            .queue_url(&self.url)
            .send()
            .await?;
        Ok(())
    }
}
