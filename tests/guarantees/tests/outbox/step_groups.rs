//! The probes, leases and results of different messages share transactions, and each message still has its own fate.

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, from_orders,
    on_each_database, on_each_server, order,
};
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, MessageId, State, Steps, inbox_handler};
use tokio::sync::watch;

const IN_FLIGHT: usize = 16;

/// Records the messages whose handlers have started, and those that have called.
#[derive(Clone)]
struct Service {
    entered: Arc<Mutex<Vec<String>>>,
    called: Arc<Mutex<Vec<String>>>,
    is_open: watch::Sender<bool>,
}

impl Service {
    fn new(is_open: bool) -> Self {
        Self {
            entered: Arc::default(),
            called: Arc::default(),
            is_open: watch::Sender::new(is_open),
        }
    }

    /// Returns the id, once the service is open.
    async fn call(&self, id: &MessageId) -> Result<String, HandlerError> {
        self.called.lock().unwrap().push(id.to_string());
        self.is_open.subscribe().wait_for(|it| *it).await?;
        Ok(id.to_string())
    }

    async fn until_all_call(&self) {
        eventually("every message calls", || async {
            sorted(&self.called).len() == IN_FLIGHT
        })
        .await;
    }
}

fn sorted(ids: &Mutex<Vec<String>>) -> Vec<String> {
    let mut ids = ids.lock().unwrap().clone();
    ids.sort();
    ids
}

fn ids(count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|n| format!("m-{n:02}")))
}

/// Returns a message with an ordering key of its own.
fn created(id: &str, ago: Duration) -> Envelope {
    let millis = (UNIX_EPOCH.elapsed().unwrap() - ago).as_millis();
    order(id)
        .header("key", id.to_owned())
        .header("created-at", millis.to_string())
}

macro_rules! handler {
    ($($option:tt)*) => {
        /// Bills under the id that the step has returned, so that another message's result would show.
        #[inbox_handler(consumer = "billing", $($option)*)]
        async fn charge(
            order: OrderPlaced,
            steps: Steps<Db>,
            id: MessageId,
            State(service): State<Service>,
        ) -> Result<(), HandlerError> {
            service.entered.lock().unwrap().push(id.to_string());
            if order.amount == 0 {
                return Err(HandlerError::reject("nothing to charge"));
            }
            let returned = steps.run("charge", |_| service.call(&id)).await?;
            let mut tx = steps.begin().await;
            bill!(Db, order, returned, tx);
            Ok(())
        }

        fn inbox(sandbox: &Sandbox<Db>, service: &Service) -> InboxBuilder<Db> {
            let inbox = sandbox.inbox().register(charge::handler()).state(service.clone());
            inbox.calls_in_flight("billing", IN_FLIGHT)
        }
    };
}

mod stopped {
    use super::*;

    on_each_database!(
        handler!(order_by = "header:key", after_dead_letter = "continue", created_at = "header:created-at", max_attempts = 3);

        /// Each reason is the only row of its messages, so that no lookup can stand in for another.
        #[tokio::test(flavor = "multi_thread")]
        async fn no_handler_code_runs_for_a_message_that_its_claim_would_stop() {
            const REASONS: [&str; 8] = ["new", "processed", "colliding", "dead", "parked", "behind", "exhausted", "late"];
            let (sandbox, mut random) = (Db::fresh(8).await, fastrand::Rng::with_seed(7));
            let mut all = Vec::from_iter((0..32).map(|n| {
                let reason = REASONS[n % REASONS.len()];
                let (id, hours) = (format!("{reason}-{n}"), if reason == "late" { 2 } else { 0 });
                let mut message = created(&id, Duration::from_hours(hours));
                if reason == "dead" {
                    message.payload = r#"{"account":"acc-1","amount":0}"#.into();
                }
                (reason, id, message)
            }));
            random.shuffle(&mut all);
            let with = |wanted: &'static [&str]| all.iter().filter(|it| wanted.contains(&it.0));

            let running = inbox(&sandbox, &Service::new(true)).start().await;
            with(&["processed", "colliding", "dead"]).for_each(|it| sandbox.publish(it.2.clone()));
            sandbox.until_acked().await;
            running.stop().await;
            let (hour_ago, tomorrow) = (Db::in_seconds(-3_600), Db::in_seconds(86_400));
            let mut setup = vec![
                "DELETE FROM inbox_steps; DELETE FROM inbox_attempts; DELETE FROM inbox_messages".to_owned(),
                format!("UPDATE inbox_consumers SET watermark = {hour_ago}"),
            ];
            let row = |id: &str, key: &str| {
                format!(
                    "INSERT INTO inbox_messages (message_id, ordering_key, consumer_name, source, headers, payload, \
                     next_attempt_at) VALUES ('{id}', {key}, 'billing', 'orders', '{{}}', '', {tomorrow})"
                )
            };
            setup.extend(with(&["parked"]).map(|it| row(&it.1, "NULL")));
            setup.extend(with(&["behind"]).map(|it| row(&format!("before-{}", it.1), &format!("'{}'", it.1))));
            setup.extend(with(&["exhausted"]).map(|(_, id, _)| {
                format!(
                    "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) \
                     VALUES ('{id}', 'billing', 3, 'no')"
                )
            }));
            sandbox.run(&setup.join("; ")).await;

            for (reason, _, mut message) in all.iter().cloned() {
                if reason == "colliding" {
                    message.payload = r#"{"account":"acc-2","amount":1}"#.into();
                }
                sandbox.publish(message);
            }
            let service = Service::new(true);
            let running = inbox(&sandbox, &service).start().await;
            sandbox.until_acked().await;
            running.stop().await;

            let new = Mutex::new(Vec::from_iter(with(&["new"]).map(|it| it.1.clone())));
            assert_eq!(sorted(&service.entered), sorted(&new));
            let billed = with(&["new", "processed", "colliding"]).map(|it| it.1.clone());
            sandbox.assert_stored_exactly(billed).await;
        }
    );
}

mod copies {
    use super::*;

    on_each_database!(
        handler!();

        #[tokio::test(flavor = "multi_thread")]
        async fn copies_that_arrive_together_make_one_call() {
            let (sandbox, service, ids) = (Db::fresh(8).await, Service::new(true), ids(12));
            let inbox = inbox(&sandbox, &service).build().await.unwrap();
            let processor = inbox.processor();
            let process = async |id: &String| {
                let is_finished = || async { processor.process(from_orders(order(id))).await.is_ok() };
                eventually("the copy is finished", is_finished).await;
            };
            join_all(ids.iter().flat_map(|id| [id; 3]).map(process)).await;

            assert_eq!(sorted(&service.called), ids);
            sandbox.assert_stored_exactly(ids).await;
        }
    );
}

mod neighbors {
    use sqlx::Executor as _;

    use super::*;

    on_each_server!(
        handler!();

        /// The test's transaction is that of a copy, which holds the claim while it writes the dead letter.
        #[tokio::test(flavor = "multi_thread")]
        async fn a_dead_letter_that_commits_while_the_claim_waits_stops_the_message() {
            let (sandbox, service) = (Db::fresh(10).await, Service::new(true));
            let running = inbox(&sandbox, &service).start().await;
            let mut copy = sandbox.another_pool(1).await.begin().await.unwrap();
            let dead_letter = "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing');
                INSERT INTO inbox_dead_letters (message_id, consumer_name, entry_key, source, reason, failure, attempts,
                    headers, payload) VALUES ('m-1', 'billing', 'key', 'orders', 'rejected', 'no', 1, '{}', '')";
            copy.execute(dead_letter).await.unwrap();
            sandbox.publish(order("m-1"));
            Db::until_one_waits(&sandbox.pool).await;
            copy.execute("DELETE FROM inbox_processed_messages").await.unwrap();
            copy.commit().await.unwrap();
            sandbox.until_acked().await;
            running.stop().await;
            assert_eq!((sandbox.ledger_total().await, sandbox.claims_total().await), (0, 0));
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_locked_row_and_a_failing_one_delay_only_their_own_messages() {
            let (sandbox, service, ids) = (Db::fresh(10).await, Service::new(false), ids(IN_FLIGHT));
            ids.iter().for_each(|id| sandbox.publish(order(id)));
            let running = inbox(&sandbox, &service).concurrency(4).start().await;
            service.until_all_call().await;
            let refuse = "ALTER TABLE inbox_steps ADD CONSTRAINT refuse CHECK (message_id <> 'm-09' OR result IS NULL)";
            sandbox.run(refuse).await;
            let mut locking = sandbox.another_pool(1).await.begin().await.unwrap();
            let lock = "UPDATE inbox_steps SET written_at = leased_until \
                WHERE message_id = 'm-05' AND consumer_name = 'billing' AND step = 'charge'";
            locking.execute(lock).await.unwrap();

            service.is_open.send_replace(true);
            sandbox.until_count(14, "ledger").await;
            let is_healthy = |id: &String| !["m-05", "m-09"].contains(&&**id);
            let healthy = Vec::from_iter(ids.clone().into_iter().filter(is_healthy));
            assert_eq!(Vec::from_iter(sorted(&service.entered).into_iter().filter(is_healthy)), healthy);
            locking.rollback().await.unwrap();
            sandbox.until_count(15, "ledger").await;
            sandbox.run("ALTER TABLE inbox_steps DROP CONSTRAINT refuse").await;
            sandbox.until_count(16, "ledger").await;
            running.stop().await;

            let called = sorted(&service.called);
            assert_eq!(called.iter().filter(|id| *id == "m-05").count(), 1);
            sandbox.assert_stored_exactly(ids).await;
        }
    );
}

mod postgres {
    use super::*;

    type Db = sqlx::Postgres;

    handler!();

    /// On one thread, all results are queued before the first of them is written.
    #[tokio::test]
    async fn results_that_arrive_together_share_a_transaction() {
        let (sandbox, service, ids) = (Db::fresh(10).await, Service::new(false), ids(IN_FLIGHT));
        ids.iter().for_each(|id| sandbox.publish(order(id)));
        let running = inbox(&sandbox, &service).start().await;
        service.until_all_call().await;
        service.is_open.send_replace(true);
        sandbox.until_acked().await;
        running.stop().await;

        let transactions = sandbox
            .number("SELECT count(DISTINCT xmin::text) FROM inbox_steps")
            .await;
        assert!(transactions <= 2, "{transactions}");
        sandbox.assert_stored_exactly(ids).await;
    }
}
