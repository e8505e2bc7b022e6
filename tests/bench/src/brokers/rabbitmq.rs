//! RabbitMQ: a quorum queue.

use std::borrow::Cow;
use std::sync::Arc;

use futures_util::stream::TryStreamExt as _;
use inbox_runtime::brokers::{RabbitMq as Server, RabbitMqPublisher, RabbitMqSource};
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::uri::AMQPUri;
use lapin::{Channel, Connection, ConnectionProperties};
use sqlx::PgPool;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Broker, PREFETCH, WORKERS, address, process, publish, unique, until};
use crate::Result;
use crate::database::Path;
use crate::network::DelayProxy;
use crate::preloaded::Acks;
use crate::workload::Work;

/// The server, and a queue on it.
pub(crate) struct RabbitMq {
    url: String,
    delayed_url: String,
    _proxy: DelayProxy,
    queue: String,
    channel: Channel,
    _connection: Connection,
}

impl RabbitMq {
    /// Creates an empty queue and a connected publisher with open channels.
    pub(crate) async fn publisher(&mut self, path: Path) -> Result<(RabbitMqPublisher, String)> {
        let url = match path {
            Path::Direct => &self.url,
            Path::Delayed => &self.delayed_url,
        };
        let publisher = Server::new(url).publisher();
        self.fill(&*Work::of(0)?).await?;
        let warm_up = Work::of(200)?;
        publish(
            &publisher,
            &self.queue,
            warm_up.messages().iter().map(Cow::Borrowed),
        )
        .await?;
        self.fill(&*Work::of(0)?).await?;
        Ok((publisher, self.queue.clone()))
    }

    /// Deletes the queue and checks that it held `expected` messages.
    pub(crate) async fn check_holds(&mut self, expected: usize) -> Result<()> {
        match self.delete().await? as usize {
            found if found == expected => Ok(()),
            found => Err(format!("{found} messages are in the queue, not {expected}").into()),
        }
    }

    /// Returns the number of messages that the queue held.
    async fn delete(&mut self) -> Result<u32> {
        Ok(self
            .channel
            .queue_delete(self.queue.as_str().into(), QueueDeleteOptions::default())
            .await?)
    }
}

impl Broker for RabbitMq {
    const PLACE: &'static str = "a RabbitMQ quorum queue";
    const BY_HAND: &'static str = "by hand: lapin, pool, one message per transaction";

    type Source = RabbitMqSource;

    async fn connect() -> Result<Self> {
        let url = address("AMQP_URL")?;
        let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
        let server = url.parse::<AMQPUri>()?.authority;
        let proxy = DelayProxy::to(&server.host, server.port).await?;
        let [direct, delayed] = [server.port, proxy.port()].map(|port| format!(":{port}"));
        Ok(Self {
            delayed_url: url.replace(&direct, &delayed),
            _proxy: proxy,
            channel: connection.create_channel().await?,
            queue: unique(),
            url,
            _connection: connection,
        })
    }

    async fn fill(&mut self, work: &Work) -> Result<()> {
        self.delete().await?;
        let mut arguments = FieldTable::default();
        arguments.insert(
            "x-queue-type".into(),
            AMQPValue::LongString("quorum".into()),
        );
        let durable = QueueDeclareOptions {
            durable: true,
            ..QueueDeclareOptions::default()
        };
        self.channel
            .queue_declare(self.queue.as_str().into(), durable, arguments)
            .await?;
        let publisher = Server::new(&self.url).publisher();
        let messages = work.messages().iter().map(Cow::Borrowed);
        publish(&publisher, &self.queue, messages).await
    }

    fn source(&self) -> RabbitMqSource {
        Server::new(&self.url).queue(&self.queue)
    }

    async fn consume(
        &self,
        pool: &PgPool,
        acks: &Arc<Acks>,
        done: oneshot::Receiver<()>,
    ) -> Result<()> {
        let connection = Connection::connect(&self.url, ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        channel
            .basic_qos(u16::try_from(PREFETCH)?, BasicQosOptions::default())
            .await?;
        let consumer = channel
            .basic_consume(
                self.queue.as_str().into(),
                "by-hand".into(),
                BasicConsumeOptions::default(),
                FieldTable::default(),
            )
            .await?;
        let mut workers = JoinSet::new();
        for _ in 0..WORKERS {
            let (pool, acks, mut deliveries) = (pool.clone(), Arc::clone(acks), consumer.clone());
            workers.spawn(async move {
                while let Some(delivery) = deliveries.try_next().await? {
                    let id = delivery.properties.message_id().as_ref();
                    let id = id.ok_or("a message without an id")?.as_str();
                    process(&pool, id, &delivery.data).await?;
                    if !delivery.acker.ack(BasicAckOptions::default()).await? {
                        return Err("an ack was not sent".into());
                    }
                    acks.one();
                }
                Result::Ok(())
            });
        }
        until(done, &mut workers).await?;
        connection.close(200, "done".into()).await?;
        // The workers end when the connection closes, possibly with an error.
        workers.shutdown().await;
        Ok(())
    }

    async fn check_empty(&mut self) -> Result<()> {
        self.check_holds(0).await
    }
}
