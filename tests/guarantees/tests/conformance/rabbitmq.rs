//! RabbitMQ, with quorum and with classic queues.

use std::time::Duration;

use async_trait::async_trait;
use inbox_conformance::{Ability, Rig, Setup, suite};
use inbox_guarantees::rabbitmq::{TestQueue, close_connections};
use inbox_guarantees::servers::OwnServer;
use inbox_runtime::adapter::{Capabilities, Source as _};
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq, RabbitMqSource};
use inbox_runtime::{BoxError, Envelope};
use lapin::types::AMQPValue;
use tokio::sync::RwLock;

use super::shared::Server;

/// The short ack deadline, as a server setting and as the source's setting.
const WINDOW: (&str, Duration) = ("consumer_timeout = 5000", Duration::from_secs(5));

const SINGLE_ACTIVE: &str = "x-single-active-consumer";

pub(crate) struct Rabbit<const QUORUM: bool> {
    /// Replaced with a new connection after a restart.
    queue: RwLock<TestQueue>,
    broker: RabbitMq,
    url: String,
    name: String,
    server: Server,
    window: Option<Duration>,
    is_ordered: bool,
}

impl<const QUORUM: bool> Rabbit<QUORUM> {
    const KIND: QueueKind = if QUORUM {
        QueueKind::Quorum
    } else {
        QueueKind::Classic
    };

    fn on(queue: TestQueue, url: String, server: Server) -> Self {
        let name = queue.name.clone();
        Self {
            broker: RabbitMq::new(&url).connection_name(&name),
            queue: RwLock::new(queue),
            url,
            name,
            server,
            window: None,
            is_ordered: false,
        }
    }
}

#[async_trait]
impl<const QUORUM: bool> Rig for Rabbit<QUORUM> {
    type Source = RabbitMqSource;

    // By default, the server checks for expired deliveries only once a minute.
    const TIMEOUT: Duration = Duration::from_secs(150);

    fn lacks(ability: Ability) -> Option<&'static str> {
        match ability {
            Ability::Trim | Ability::TrimPending => {
                Some("the broker has no positions that could prove a loss")
            }
            Ability::History => Some("the broker keeps no acked messages"),
            // This would test the same server setting again.
            Ability::ShortWindow if !QUORUM => {
                Some("consumer_timeout is the server's, and proven with a quorum queue")
            }
            _ => None,
        }
    }

    async fn fresh(setup: Setup) -> Result<Self, BoxError> {
        let server = match setup {
            Setup::ShortWindow => Server(Some(tokio::task::block_in_place(|| {
                OwnServer::start_with("rabbitmq", "RABBITMQ_EXTRA_CONF", WINDOW.0)
            }))),
            _ => Server::new("rabbitmq", setup),
        };
        let url = server.url("AMQP_URL");
        let is_ordered = setup == Setup::Ordered;
        let mut arguments = Vec::new();
        if is_ordered {
            arguments.push((SINGLE_ACTIVE, AMQPValue::Boolean(true)));
            arguments.extend(QUORUM.then_some(("x-delivery-limit", AMQPValue::LongInt(i32::MAX))));
        }
        let queue = TestQueue::on(&url, Self::KIND, &arguments).await;
        let window = (setup == Setup::ShortWindow).then_some(WINDOW.1);
        Ok(Self {
            window,
            is_ordered,
            ..Self::on(queue, url, server)
        })
    }

    /// All setups have an ack deadline and no lease, so there is no need to start a server.
    async fn capabilities(_setup: Setup) -> Result<Capabilities, BoxError> {
        Ok(Self::fresh(Setup::Shared).await?.source().capabilities())
    }

    fn source(&self) -> RabbitMqSource {
        let source = self.broker.queue(&self.name);
        let declaration = TestQueue::declaration(Self::KIND);
        let single = || declaration.clone().argument(SINGLE_ACTIVE, true);
        let source = match (self.is_ordered, QUORUM) {
            (false, _) => source.declare(declaration),
            (true, false) => source.declare(single()),
            (true, true) => source
                .declare(single().unlimited_deliveries())
                .delivery_limit(u32::MAX),
        };
        match self.window {
            Some(window) => source.settle_window(window),
            None => source,
        }
    }

    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        let publisher = self
            .broker
            .publisher()
            .confirm_timeout(self.server.confirm_timeout());
        self.server.publish(&publisher, &self.name, messages).await
    }

    async fn left(&self) -> Result<u64, BoxError> {
        Ok(self.queue.read().await.left().await.into())
    }

    async fn cut(&self) -> Result<(), BoxError> {
        close_connections(&self.name).await;
        Ok(())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::stop)
    }

    async fn crash(&self) -> Result<(), BoxError> {
        // The server persists the names of quorum queues at least 500 ms after the last declaration. If it crashes
        // earlier, it loses those queues, including confirmed messages.
        tokio::time::sleep(Duration::from_secs(2)).await;
        self.server.command(OwnServer::crash)
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::again)?;
        *self.queue.write().await = TestQueue::attach(&self.url, self.name.clone()).await;
        Ok(())
    }

    fn address(&self) -> String {
        format!("{} {}", self.url, self.name)
    }

    async fn attach(address: &str) -> Result<Self, BoxError> {
        let (url, name) = address.split_once(' ').ok_or("no address")?;
        let queue = TestQueue::attach(url, name.to_owned()).await;
        Ok(Self::on(queue, url.to_owned(), Server(None)))
    }
}

mod quorum {
    use super::*;
    suite!(Rabbit<true>);
}

mod slow_classic {
    use super::*;

    // The cases that depend on how the queue stores and requeues messages.
    cases! {
        Rabbit<false>;
        published_messages_arrive_unchanged: Unchanged,
        unsettled_messages_are_redelivered: Unsettled,
        acks_in_any_order_settle_only_their_own_deliveries: AnyOrder,
        a_nacked_message_is_redelivered: Nacked,
        unsettled_deliveries_never_exceed_the_prefetch: Prefetch,
        the_queue_depth_counts_waiting_messages: Depth,
        a_message_takes_effect_once_when_its_ack_is_lost: LostAck,
        a_failed_message_is_retried_without_blocking_others: Retried,
        a_key_keeps_its_order_through_each_kind_of_retry: Ordered,
        a_key_keeps_its_order_when_another_inbox_takes_over: Handover,
        poison_messages_are_dead_lettered_and_others_are_processed: Poison,
        the_inbox_recovers_after_a_broker_crash: Crash,
    }
}
