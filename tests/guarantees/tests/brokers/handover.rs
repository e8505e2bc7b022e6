//! A graceful stop is never worse than a kill. It keeps the order, and the other processes take over without waiting
//! for a session to expire. The same holds for a pause.

use std::ops::RangeInclusive;
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase as _, bill, eventually, order,
};
use inbox_runtime::adapter::IntoSourceConfig;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{
    HandlerError, InboxBuilder, MessageId, SourceConfig, State, Tx, inbox_handler,
};
use sqlx::Postgres;
use tokio::time::sleep;

use super::support::Runs;

/// The message whose inline handlers wait until the test releases them.
const SLOW: &str = "m-1";

#[inbox_handler(consumer = "billing", order_by = "payload:/account", timeout = "3m")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(runs): State<Runs>,
) -> Result<(), HandlerError> {
    hold_up_slow(&runs, &id).await;
    bill!(Postgres, order, id, tx);
    Ok(())
}

async fn hold_up_slow(runs: &Runs, id: &MessageId) {
    runs.enter(id.as_str());
    if id.as_str() == SLOW {
        runs.wait().await;
    }
}

fn ids(numbers: RangeInclusive<usize>) -> Vec<String> {
    numbers.map(|number| format!("m-{number}")).collect()
}

/// The database that the replicas of a service share.
struct Service {
    sandbox: Sandbox<Postgres>,
    runs: Runs,
}

impl Service {
    async fn new() -> Self {
        Self {
            sandbox: Postgres::fresh(4).await,
            runs: Runs::new(),
        }
    }

    fn replica(&self, source: impl IntoSourceConfig) -> InboxBuilder<Postgres> {
        let builder = inbox_runtime::Inbox::builder(self.sandbox.lazy_pool(10));
        let builder = builder.source("orders", source);
        builder.state(self.runs.clone()).fast_polls()
    }

    async fn start_inline(&self, source: impl IntoSourceConfig) -> Running {
        let builder = self.replica(source).register(charge::handler());
        builder.start().await
    }

    async fn until_slow_runs(&self) {
        eventually("the slow message runs", || async {
            !self.runs.entries(SLOW).is_empty()
        })
        .await;
    }

    /// Pauses a consumer, and waits until the replicas have noticed.
    async fn pause(&self, consumer: &str, replicas: &[Running]) {
        self.sandbox.admin().await.pause(consumer).await.unwrap();
        eventually("every replica is paused", || async {
            replicas.iter().all(|replica| {
                let alerts = replica.monitor().health().alerts;
                alerts.iter().any(|alert| alert.kind == AlertKind::Paused)
            })
        })
        .await;
    }

    async fn resume(&self, consumer: &str) {
        self.sandbox.admin().await.resume(consumer).await.unwrap();
    }

    async fn assert_in_order(&self, numbers: RangeInclusive<usize>) {
        let ids = ids(numbers);
        self.sandbox.until_count(ids.len() as i64, "ledger").await;
        assert_eq!(self.sandbox.ledger().await, ids);
    }
}

async fn stop_all(replicas: impl IntoIterator<Item = Running>) {
    futures_util::future::join_all(replicas.into_iter().map(Running::stop)).await;
}

mod kafka {
    use inbox_guarantees::kafka::TestTopic;
    use inbox_runtime::brokers::kafka::KafkaSource;
    use rdkafka::mocking::MockCluster;

    use super::*;

    /// Longer than any wait of a test, so that only leaving removes a member from its group.
    const SESSION_TIMEOUT_MS: &str = "240000";

    fn source(topic: &TestTopic) -> KafkaSource {
        topic.source().set("session.timeout.ms", SESSION_TIMEOUT_MS)
    }

    /// Starts a replica that owns the only partition, and then one that has none.
    async fn owner_and_idle(
        service: &Service,
        topic: &TestTopic,
        [owner, idle]: [KafkaSource; 2],
    ) -> [Running; 2] {
        let owner = service.start_inline(owner).await;
        topic.publish(order("m-2")).await;
        service.assert_in_order(2..=2).await;
        let idle = service.start_inline(idle).await;
        topic.until_members(2).await;
        [owner, idle]
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_leaves_when_it_stops_with_or_without_a_partition() {
        let (service, topic) = tokio::join!(Service::new(), TestTopic::new(1));
        let sources = [source(&topic), source(&topic)];
        let [owner, idle] = owner_and_idle(&service, &topic, sources).await;
        idle.stop().await;
        topic.until_members(1).await;

        topic.publish(order("m-3")).await;
        service.assert_in_order(2..=3).await;
        owner.stop().await;
        assert_eq!(topic.committed().await, [2]);
        topic.until_members(0).await;
    }

    /// A rolling deploy stops a replica just after it has started the next one.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_without_a_partition_leaves_when_it_stops_during_a_rebalance() {
        let (service, topic) = tokio::join!(Service::new(), TestTopic::new(1));
        // A member learns of a rebalance from its next heartbeat, so the idle one rejoins and waits for the owner.
        let sources = ["4000", "100"].map(|ms| source(&topic).set("heartbeat.interval.ms", ms));
        let [owner, idle] = owner_and_idle(&service, &topic, sources).await;
        let new = service.start_inline(source(&topic)).await;
        eventually("a rebalance has begun", || async {
            topic.members().await != Some(2)
        })
        .await;
        sleep(Duration::from_millis(500)).await;
        idle.stop().await;
        topic.until_members(2).await;

        topic.publish(order("m-3")).await;
        service.assert_in_order(2..=3).await;
        stop_all([owner, new]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_member_leaves_when_its_consumer_is_paused() {
        let (service, topic) = tokio::join!(Service::new(), TestTopic::new(1));
        let sources = [source(&topic), source(&topic)];
        let replicas = owner_and_idle(&service, &topic, sources).await;
        service.pause("billing", &replicas).await;
        topic.until_members(0).await;

        topic.publish(order("m-3")).await;
        service.resume("billing").await;
        service.assert_in_order(2..=3).await;
        stop_all(replicas).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_static_member_commits_and_keeps_its_place() {
        let (service, topic) = tokio::join!(Service::new(), TestTopic::new(1));
        // With this strategy, librdkafka would let a static member without a partition leave.
        let sticky = source(&topic).set("partition.assignment.strategy", "cooperative-sticky");
        let sources = ["a", "b"].map(|id| sticky.clone().set("group.instance.id", id));
        let replicas = owner_and_idle(&service, &topic, sources).await;
        stop_all(replicas).await;
        assert_eq!(topic.committed().await, [1]);
        topic.until_members(2).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stop_ends_if_the_broker_is_down_or_frozen() {
        let stop_after = async |fault: fn(&MockCluster<'_, _>)| {
            let (service, cluster) = (Service::new().await, MockCluster::new(1).unwrap());
            cluster.create_topic("orders", 1, 1).unwrap();
            let topic = TestTopic::attach(&cluster.bootstrap_servers(), "orders".to_owned(), 1);
            // The mock broker cannot report the topic's settings.
            let source = SourceConfig::new(source(&topic).max_payload(1_000_000));
            let source = source.redelivery_window(Duration::from_hours(1));
            let replica = service.start_inline(source).await;
            topic.publish(order("m-2")).await;
            service.assert_in_order(2..=2).await;
            fault(&cluster);
            replica.stop().await;
        };
        tokio::join!(
            stop_after(|cluster| cluster.broker_down(1).unwrap()),
            stop_after(|cluster| {
                let never = Duration::from_mins(10);
                cluster.broker_round_trip_time(1, never).unwrap();
            }),
        );
    }
}

mod rabbitmq {
    use inbox_guarantees::environment;
    use inbox_guarantees::rabbitmq::TestQueue;
    use inbox_runtime::brokers::rabbitmq::QueueKind::{self, Classic, Quorum};
    use lapin::types::AMQPValue;

    use super::*;

    /// More than the prefetch, so that some messages are still at the broker.
    const BACKLOG: RangeInclusive<usize> = 1..=40;

    /// The time that a standby gets to overtake.
    const HEAD_START: Duration = Duration::from_secs(1);

    #[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
    async fn charge_later(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Postgres, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "audit", timeout = "3m")]
    async fn audit(
        _order: OrderPlaced,
        _tx: &mut Tx<Postgres>,
        id: MessageId,
        State(runs): State<Runs>,
    ) -> Result<(), HandlerError> {
        hold_up_slow(&runs, &id).await;
        Ok(())
    }

    /// Returns a queue and its source, with the settings that the guide names for keeping the order.
    async fn ordered(kind: QueueKind) -> (TestQueue, impl Fn() -> SourceConfig) {
        let mut arguments = vec![("x-single-active-consumer", AMQPValue::Boolean(true))];
        if kind == Quorum {
            arguments.push(("x-delivery-limit", AMQPValue::LongInt(i32::MAX)));
        }
        let queue = TestQueue::on(&environment("AMQP_URL"), kind, &arguments).await;
        let source = queue.source();
        (queue, move || match kind {
            Quorum => SourceConfig::new(source.clone().delivery_limit(u32::MAX)).prefetch(1),
            _ => SourceConfig::new(source.clone()),
        })
    }

    async fn publish(queue: &TestQueue, numbers: RangeInclusive<usize>) {
        for id in ids(numbers) {
            queue.publish(order(&id)).await;
        }
    }

    /// Starts two replicas in turn, so that the first is the active consumer.
    async fn active_and_standby(replica: impl Fn() -> InboxBuilder<Postgres>) -> [Running; 2] {
        let active = replica().start().await;
        active.until_ready().await;
        let standby = replica().start().await;
        standby.until_ready().await;
        [active, standby]
    }

    async fn stop_during_a_slow_handler(queue: &TestQueue, source: impl Fn() -> SourceConfig) {
        let service = Service::new().await;
        let replica = || service.replica(source()).register(charge::handler());
        let [active, standby] = active_and_standby(replica).await;
        publish(queue, BACKLOG).await;
        service.until_slow_runs().await;
        tokio::join!(active.stop(), async {
            sleep(HEAD_START).await;
            service.runs.pass(1);
        });
        service.assert_in_order(BACKLOG).await;
        standby.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stop_keeps_the_order_of_inline_messages() {
        for kind in [Classic, Quorum] {
            let (queue, source) = ordered(kind).await;
            stop_during_a_slow_handler(&queue, source).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stop_keeps_the_order_if_the_user_cannot_read_the_settings_of_the_queue() {
        let (queue, _) = ordered(Classic).await;
        let source = queue.restricted_source("").await;
        stop_during_a_slow_handler(&queue, || SourceConfig::new(source.clone())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stop_keeps_the_order_of_stored_messages() {
        for kind in [Classic, Quorum] {
            let (service, (queue, source)) = tokio::join!(Service::new(), ordered(kind));
            let replica = || service.replica(source()).register(charge_later::handler());
            let [active, standby] = active_and_standby(replica).await;
            // The active replica must still have messages that it has not stored.
            let mut lock = service.sandbox.pool.begin().await.unwrap();
            let locking = sqlx::query("LOCK TABLE inbox_messages IN SHARE MODE");
            locking.execute(&mut *lock).await.unwrap();
            publish(&queue, BACKLOG).await;
            tokio::join!(active.stop(), async {
                // RabbitMQ 3 serves a new active consumer only when the next message arrives.
                sleep(HEAD_START).await;
                publish(&queue, 41..=41).await;
                sleep(HEAD_START).await;
                lock.rollback().await.unwrap();
            });
            service.assert_in_order(1..=41).await;
            standby.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pause_keeps_the_order_of_inline_messages() {
        for kind in [Classic, Quorum] {
            let (service, (queue, source)) = tokio::join!(Service::new(), ordered(kind));
            let replica = || service.replica(source()).register(charge::handler());
            let replicas = active_and_standby(replica).await;
            publish(&queue, BACKLOG).await;
            service.until_slow_runs().await;
            service.pause("billing", &replicas).await;
            service.resume("billing").await;
            sleep(HEAD_START).await;
            service.runs.pass(1);
            service.assert_in_order(BACKLOG).await;
            stop_all(replicas).await;
        }
    }

    /// Without an ordered inline handler, the source opens again while its old channel still has messages.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_pause_of_an_unordered_consumer_keeps_the_order_of_another_consumer() {
        let (service, (queue, source)) = tokio::join!(Service::new(), ordered(Classic));
        let builder = service.replica(source()).register(charge_later::handler());
        let replicas = [builder.register(audit::handler()).start().await];
        publish(&queue, 1..=1).await;
        service.until_slow_runs().await;
        service.pause("audit", &replicas).await;
        publish(&queue, 2..=*BACKLOG.end()).await;
        service.resume("audit").await;
        sleep(HEAD_START).await;
        publish(&queue, 41..=41).await;
        sleep(HEAD_START).await;
        service.runs.pass(1);
        service.assert_in_order(1..=41).await;
        stop_all(replicas).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn any_other_queue_is_handed_over_while_a_handler_still_runs() {
        let (service, queue) = tokio::join!(Service::new(), TestQueue::new(Classic));
        let source = || SourceConfig::new(queue.source()).unordered();
        let builder = service.replica(source()).register(charge::handler());
        let old = builder.shutdown_timeout(Duration::from_mins(3));
        let old = old.start().await;
        publish(&queue, 1..=5).await;
        service.until_slow_runs().await;
        let new = service.start_inline(source()).await;
        tokio::join!(old.stop(), async {
            service.sandbox.until_count(4, "ledger").await;
            service.runs.pass(1);
        });
        new.stop().await;
        service.sandbox.assert_stored_exactly(ids(1..=5)).await;
    }
}
