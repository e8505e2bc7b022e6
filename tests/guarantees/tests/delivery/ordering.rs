//! Messages with the same ordering key run in sequence, on one worker at a time, without blocking other keys.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::dispatch::{Serve as _, in_one_transaction, is_shared};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually,
    on_each_database_tiered, workers,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::Headers;
use inbox_runtime::monitor::Monitor;
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::{MySql, Postgres, Sqlite};

/// Records how handlers overlapped.
#[derive(Clone, Default)]
struct Witness(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    /// The key of each running handler.
    running: Vec<String>,
    /// Keys that two handlers ran concurrently.
    overlapping: HashSet<String>,
    /// The maximum number of concurrent handlers.
    most: usize,
    /// The messages of each key, in the order in which they started.
    begun: HashMap<String, Vec<String>>,
    /// The message whose handler may not finish yet.
    held: Option<String>,
}

impl Witness {
    fn seen<T>(&self, look: impl FnOnce(&mut Seen) -> T) -> T {
        look(&mut self.0.lock().unwrap())
    }

    fn begin(&self, key: &str, id: &MessageId) {
        self.seen(|seen| {
            if seen.running.iter().any(|running| running == key) {
                seen.overlapping.insert(key.to_owned());
            }
            seen.running.push(key.to_owned());
            seen.most = seen.most.max(seen.running.len());
            let begun = seen.begun.entry(key.to_owned()).or_default();
            begun.push(id.as_str().to_owned());
        });
    }

    fn hold(&self, id: Option<String>) {
        self.seen(|seen| seen.held = id);
    }

    fn end(&self, key: &str) {
        self.seen(|seen| {
            let place = seen.running.iter().position(|running| running == key);
            seen.running.remove(place.unwrap());
        });
    }
}

fn keyed(key: &str, number: usize) -> Envelope {
    Envelope::new(format!(r#"{{"account":"{key}","amount":1}}"#))
        .id(id(key, number))
        .message_type("OrderPlaced")
        .key(key)
        .header("x-key", key.to_owned())
}

fn id(key: &str, number: usize) -> String {
    format!("{key}-{number}")
}

/// An inbox with four workers, or one on SQLite.
struct KeyedInbox<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    witness: Witness,
    monitor: Monitor,
    running: Running,
}

impl<Db: TestDatabase> KeyedInbox<Db> {
    async fn with<H: Handler<Db = Db>>(handler: H, keys: &[&str]) -> Self {
        let sandbox = Db::fresh(8).await;
        for key in keys {
            let account = format!("INSERT INTO accounts (id, balance) VALUES ('{key}', 0)");
            sandbox.run(&account).await;
        }
        let witness = Witness::default();
        let builder = sandbox
            .inbox()
            .serve(handler)
            .state(witness.clone())
            .concurrency(workers::<Db>(4))
            .prefetch(200)
            .retry(RetryPolicy::default().first_delay(Duration::from_millis(300)));
        let running = builder.start().await;
        Self {
            monitor: running.monitor(),
            running,
            sandbox,
            witness,
        }
    }

    /// Interleaves the keys, so that messages with the same key are never adjacent.
    fn publish(&self, keys: &[&str], each: usize) {
        for number in 0..each {
            for key in keys {
                self.sandbox.publish(keyed(key, number));
            }
        }
    }

    async fn every_effect_is_there_once(&self, keys: &[&str], each: usize) {
        for key in keys {
            let balance = self.sandbox.balance(key).await;
            assert_eq!(balance, i64::try_from(each).unwrap(), "{key}");
        }
        let all = i64::try_from(keys.len() * each).unwrap();
        assert_eq!(self.sandbox.ledger_total().await, all);
        assert_eq!(self.sandbox.claims_total().await, all);
    }
}

/// Provides a query that counts the deadlocks in one database.
trait Deadlocks {
    const DEADLOCKS: Option<&str> = None;
}

impl Deadlocks for Postgres {
    const DEADLOCKS: Option<&str> =
        Some("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()");
}

impl Deadlocks for MySql {}

impl Deadlocks for Sqlite {}

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

on_each_database_tiered!(
    /// Bills slowly, and waits while the witness holds its message.
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        headers: Headers,
        State(witness): State<Witness>,
    ) -> Result<(), HandlerError> {
        let key = headers.get_str("x-key").unwrap().to_owned();
        witness.begin(&key, &id);
        tokio::time::sleep(Duration::from_millis(3)).await;
        eventually("the handler is released", || async {
            witness.seen(|seen| seen.held.as_deref() != Some(id.as_str()))
        })
        .await;
        witness.end(&key);
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn transactions_that_share_rows_by_key_alone_never_deadlock() {
        let inbox =
            KeyedInbox::<Db>::with(charge::handler().messages_per_transaction(16), &KEYS).await;
        inbox.publish(&KEYS, 60);
        inbox.sandbox.until_acked().await;
        inbox.every_effect_is_there_once(&KEYS, 60).await;
        // On PostgreSQL, any short lock wait makes a transaction roll back, so a handler may run again.
        if let Some(deadlocks) = Db::DEADLOCKS {
            // The server's statistics lag, and it takes a second to detect a deadlock.
            assert_eq!(inbox.sandbox.number(deadlocks).await, 0);
        } else {
            // A second run would mean that a transaction failed.
            inbox
                .witness
                .seen(|seen| assert!(seen.begun.values().all(|begun| begun.len() == 60)));
            // A deadlock during the claim runs no handler, so it shows only in the counters.
            let total = inbox.monitor.total();
            assert_eq!(
                (total.conflicts, total.in_progress_elsewhere),
                (0, 0),
                "{total:?}"
            );
        }
        inbox.running.stop().await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn messages_with_the_same_key_never_run_concurrently_and_keep_their_order() {
    let inbox = KeyedInbox::<Postgres>::with(postgres::charge::handler(), &KEYS).await;
    // Adjacent messages share a key, so that all workers compete for it. A shared transaction takes up to 16.
    for key in KEYS {
        inbox.publish(&[key], 20);
    }
    inbox.sandbox.until_acked().await;
    inbox.every_effect_is_there_once(&KEYS, 20).await;
    inbox.witness.seen(|seen| {
        assert_eq!(seen.overlapping, HashSet::new());
        assert!(seen.most > 1, "different keys did not run concurrently");
        for key in KEYS {
            let in_order: Vec<_> = (0..20).map(|number| id(key, number)).collect();
            assert_eq!(seen.begun[key], in_order);
        }
    });
    inbox.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_with_many_slow_messages_holds_up_no_other() {
    let keys = ["slow", "b", "c"];
    let inbox = KeyedInbox::<Postgres>::with(postgres::charge::handler(), &keys).await;
    inbox.witness.hold(Some(id("slow", 0)));
    for number in 0..20 {
        inbox.sandbox.publish(keyed("slow", number));
    }
    inbox.publish(&["b", "c"], 30);
    eventually("all are taken", || async {
        inbox.sandbox.broker.queue_state("orders").ready == 0
    })
    .await;
    // Messages that share a transaction with a slow one wait for it.
    inbox.witness.hold((!is_shared()).then(|| id("slow", 19)));
    eventually("the others are done", || async {
        inbox.sandbox.balance("b").await >= 30 && inbox.sandbox.balance("c").await >= 30
    })
    .await;
    inbox.witness.hold(None);
    inbox.sandbox.until_acked().await;
    assert_eq!(inbox.sandbox.balance("slow").await, 20);
    inbox.running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_nacks_messages_queued_behind_their_ordering_key() {
    let inbox = KeyedInbox::<Postgres>::with(postgres::charge::handler(), &["slow"]).await;
    inbox.witness.hold(Some(id("slow", 0)));
    for number in 0..30 {
        inbox.sandbox.publish(keyed("slow", number));
    }
    eventually("the first one runs", || async {
        inbox.witness.seen(|seen| seen.begun.contains_key("slow"))
            && inbox.sandbox.broker.queue_state("orders").ready == 0
    })
    .await;
    let begun_before = inbox.witness.seen(|seen| seen.begun["slow"].len());
    let (stopped, ()) = tokio::join!(inbox.running.stop(), async {
        eventually("the shutdown", || async {
            inbox.monitor.health().is_stopping
        })
        .await;
        inbox.witness.hold(None);
    });
    let begun = inbox.witness.seen(|seen| seen.begun["slow"].len());
    assert!(
        begun <= begun_before + in_one_transaction().end(),
        "a handler was started after the stop"
    );
    assert_eq!(stopped.nacked, 30 - begun);
    let done = i64::try_from(begun).unwrap();
    assert_eq!(inbox.sandbox.balance("slow").await, done);
}
