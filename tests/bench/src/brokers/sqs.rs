//! Amazon SQS: a standard queue on an emulator.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use aws_sdk_sqs::config::{Credentials, Region};
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, QueueAttributeName};
use aws_sdk_sqs::{Client, Config};
use futures_util::future::join_all;
use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::sqs::{Sqs as Service, SqsSource};
use sqlx::PgPool;
use tokio::sync::oneshot;

use super::batches::{self, Queue, Received};
use super::{Broker, fastest, unique};
use crate::Result;
use crate::preloaded::Acks;
use crate::workload::Work;

/// The server, and the URL of a queue on it.
#[derive(Clone)]
pub(crate) struct Sqs {
    client: Client,
    url: String,
}

#[async_trait]
impl Queue for Sqs {
    const BATCH: usize = 10;

    async fn receive(&mut self, limit: usize) -> Result<Vec<Received>> {
        let receive = self.client.receive_message().queue_url(&self.url);
        let receive = receive
            .max_number_of_messages(i32::try_from(limit)?)
            .message_attribute_names("All");
        let messages = receive.send().await?.messages.unwrap_or_default();
        messages
            .into_iter()
            .map(|message| {
                let id = message
                    .message_attributes()
                    .and_then(|all| all.get("message-id")?.string_value());
                Ok(Received {
                    id: id.ok_or("a message without an id")?.to_owned(),
                    payload: message.body.unwrap_or_default().into_bytes(),
                    receipt: message.receipt_handle.unwrap_or_default(),
                })
            })
            .collect()
    }

    async fn ack(self, receipts: Vec<String>) -> Result<()> {
        let mut delete = self.client.delete_message_batch().queue_url(&self.url);
        for (place, receipt) in receipts.into_iter().enumerate() {
            let entry = DeleteMessageBatchRequestEntry::builder()
                .id(place.to_string())
                .receipt_handle(receipt);
            delete = delete.entries(entry.build()?);
        }
        delete.send().await?;
        Ok(())
    }
}

impl Broker for Sqs {
    type Source = SqsSource;

    const VARIABLE: &str = "SQS_ENDPOINT";

    async fn connect(endpoint: String) -> Result<Self> {
        let config = Config::builder()
            .behavior_version_latest()
            .http_client(aws_smithy_http_client::Builder::new().build_http())
            .credentials_provider(Credentials::new("test", "test", None, None, "bench"))
            .region(Region::new("us-east-1"))
            .endpoint_url(endpoint);
        Ok(Self {
            client: Client::from_conf(config.build()),
            url: String::new(),
        })
    }

    async fn round_trip(&self) -> Result<Duration> {
        fastest(async || Ok(self.client.list_queues().send().await?)).await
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
        let chunks = work.messages().chunks(100);
        let publishing = chunks.map(|messages| publisher.publish_all(&self.url, messages));
        for answer in join_all(publishing).await.into_iter().flatten() {
            answer?;
        }
        Ok(())
    }

    fn source(&self) -> SqsSource {
        // The final polls must not overlap the next run.
        let source = Service::new(self.client.clone()).queue(&self.url);
        source.wait_time(Duration::from_secs(1))
    }

    async fn consume(
        &self,
        pool: &PgPool,
        acks: &Arc<Acks>,
        _done: oneshot::Receiver<()>,
    ) -> Result<()> {
        batches::consume(self.clone(), pool, acks).await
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
