//! Compares the library's allocations per message with those of a handwritten loop.
//!
//! The test has its own binary and uses one thread, so that nothing else affects the counts.
#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

use std::alloc::System;
use std::future::pending;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::__internal::Isolation;
use inbox_core::Place;
use inbox_core::adapter::{
    Assignment, Capabilities, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken,
    Source, SourceError,
};
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase as _, bill, order, with_placeholders};
use inbox_runtime::config::Retention;
use inbox_runtime::testing::storage::{
    Begin, Claim, ClaimKey, ClaimOutcome, Claims, CommitOutcome, CommitRequest, HistoryLookup,
    Session, StoredId, inspect,
};
use inbox_runtime::{Envelope, HandlerError, Inbox, MessageId, Tx, inbox_handler};
use sqlx::{Connection as _, PgConnection, PgPool, Postgres};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use tokio::sync::{Notify, oneshot};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The extra allocations of the library's statements, measured at 8.3. Most are the driver's descriptions of the
/// results of the claim and the fence, which the handwritten loop does not query.
const STATEMENTS: f64 = 9.0;

/// The runtime's other allocations from source to ack, measured at 6.0. Three of them come from this test's source.
/// Never raise these limits.
const RUNTIME: f64 = 6.0;

const MESSAGES: usize = 400;

fn messages(round: &str, count: usize) -> Vec<Envelope> {
    (0..count).map(|n| order(&format!("{round}-{n}"))).collect()
}

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

/// Yields prebuilt deliveries, and signals when all are acked.
struct Prepared {
    deliveries: Mutex<Vec<Delivery>>,
    acks: Arc<Acks>,
}

struct Acks {
    missing: AtomicUsize,
    all: Notify,
    counting: Region<'static, System>,
    /// The number of allocations so far, at each ack. It has room for all of them.
    counts: Mutex<Vec<usize>>,
}

impl Prepared {
    fn of(messages: Vec<Envelope>) -> Self {
        let missing = AtomicUsize::new(messages.len());
        let counts = Mutex::new(Vec::with_capacity(messages.len()));
        let numbered = messages.into_iter().rev().zip(0..);
        Self {
            deliveries: Mutex::new(
                numbered
                    .map(|(message, number)| Delivery::new(message, SettleToken::new(number)))
                    .collect(),
            ),
            acks: Arc::new(Acks {
                missing,
                all: Notify::new(),
                counting: Region::new(ALLOCATOR),
                counts,
            }),
        }
    }
}

#[async_trait]
impl Source for Prepared {
    fn system(&self) -> &'static str {
        "memory"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::IdProperty]
    }

    async fn open(&self, _prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        Ok(Assignment::new(
            Box::new(InOrder(std::mem::take(
                &mut self.deliveries.lock().unwrap(),
            ))),
            Arc::clone(&self.acks) as Arc<dyn Settle>,
        ))
    }
}

struct InOrder(Vec<Delivery>);

#[async_trait]
impl Deliveries for InOrder {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        match self.0.pop() {
            Some(delivery) => Ok(Some(delivery)),
            None => pending().await,
        }
    }
}

#[async_trait]
impl Settle for Acks {
    async fn settle(
        &self,
        verdicts: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        for (_, verdict) in &verdicts {
            assert_eq!(*verdict, Disposition::Ack);
            self.counts
                .lock()
                .unwrap()
                .push(allocations(&self.counting));
            if self.missing.fetch_sub(1, Ordering::Relaxed) == 1 {
                self.all.notify_one();
            }
        }
        verdicts.iter().map(|_| Ok(())).collect()
    }
}

/// Returns the allocations per message on the whole path: source, queue, worker and ack.
///
/// The inbox also has work that depends on timing, such as its first poll, and an update of the gauges every second.
/// That falls into only a few windows of messages, so this takes the median window.
async fn framework(pool: &PgPool, messages: Vec<Envelope>) -> f64 {
    const WINDOW: usize = 16;
    let source = Prepared::of(messages);
    let acks = Arc::clone(&source.acks);
    let inbox = Inbox::builder(pool.clone())
        .report_interval(None)
        .source("orders", source)
        .register(charge::handler())
        .concurrency(1)
        .prefetch(16)
        // Otherwise the allocations of polling would depend on the machine's speed.
        .poll_interval(Duration::from_secs(3600))
        .retention(Retention::forever());
    let inbox = inbox.build().await.unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let running = tokio::spawn(inbox.run_until(async {
        let _ = stopped.await;
    }));
    acks.all.notified().await;
    drop(stop);
    running.await.unwrap();
    let counts = Vec::from_iter(acks.counts.lock().unwrap().iter().copied().step_by(WINDOW));
    let mut windows = Vec::from_iter(counts.windows(2).map(|pair| pair[1] - pair[0]));
    windows.sort_unstable();
    windows[windows.len() / 2] as f64 / WINDOW as f64
}

/// Measures a handwritten loop with the same guarantee: claim, handler, fence and commit on one connection.
async fn by_hand(pool: &PgPool, messages: Vec<Envelope>) -> usize {
    let counting = Region::new(ALLOCATOR);
    let mut conn = pool.acquire().await.unwrap();
    for message in messages {
        // Boxed like the future of `bill!`, whose allocation is not the library's.
        Box::pin(once(&mut conn, &message)).await.unwrap();
    }
    drop(conn);
    allocations(&counting)
}

async fn once(conn: &mut PgConnection, message: &Envelope) -> Result<(), HandlerError> {
    let id = MessageId::new(message.id.as_deref().unwrap()).unwrap();
    let mut tx = conn.begin().await?;
    let claimed = sqlx::query(
        "INSERT INTO inbox_processed_messages (message_id, consumer_name, message_type, payload_hash) \
         VALUES ($1, $2, $3, sha256($4)) ON CONFLICT DO NOTHING",
    )
    .bind(id.as_str())
    .bind("by hand")
    .bind(message.message_type.as_deref())
    .bind(&*message.payload)
    .execute(&mut *tx)
    .await?;
    assert_eq!(claimed.rows_affected(), 1);
    let order: OrderPlaced = serde_json::from_slice(&message.payload).unwrap();
    // The same work as the library's handler.
    let row = "INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)";
    sqlx::query(with_placeholders::<Postgres>(row))
        .bind(&order.account)
        .bind(order.amount)
        .bind(id.as_str())
        .execute(&mut *tx)
        .await?;
    let sum = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
    sqlx::query(with_placeholders::<Postgres>(sum))
        .bind(order.amount)
        .bind(&order.account)
        .execute(&mut *tx)
        .await?;
    let held = sqlx::query(
        "SELECT 1 FROM inbox_processed_messages WHERE message_id = $1 AND consumer_name = $2 \
         AND xmin = pg_current_xact_id()::xid",
    )
    .bind(id.as_str())
    .bind("by hand")
    .fetch_optional(&mut *tx)
    .await?;
    assert!(held.is_some());
    tx.commit().await?;
    Ok(())
}

/// Measures the library's statements without its runtime.
async fn session(pool: &PgPool, messages: Vec<Envelope>) -> usize {
    let begin = Begin {
        isolation: Isolation::ReadCommitted,
        lock_timeout: Duration::from_secs(5),
        idle_timeout: Duration::from_secs(60),
    };
    let session_config = Arc::new(inspect(pool).await.unwrap());
    let counting = Region::new(ALLOCATOR);
    let mut session = Session::open(pool, session_config).await.unwrap();
    let n = messages.len();
    let mut claimed = false;
    for at in 0..n {
        let message = &messages[at];
        let id = MessageId::new(message.id.as_deref().unwrap()).unwrap();
        let key = ClaimKey::new("session", id.stored());
        if !claimed {
            let claims = [Claim::new(key, message).looking_up(HistoryLookup::AnyDeadLetter)];
            let claims = Claims {
                begin: &begin,
                claims: &claims,
                fails_on_lock: false,
            };
            let claimed = session.claim(&claims).await.unwrap();
            assert!(matches!(claimed[..], [ClaimOutcome::Won { .. }]));
        }
        let order: OrderPlaced = serde_json::from_slice(&message.payload).unwrap();
        let tx = session.tx();
        book(order, &id, tx).await.unwrap();
        let done = CommitRequest {
            keys: &[key],
            leases: &[],
            have_failures: false,
            isolation: Isolation::ReadCommitted,
        };
        let next = messages.get(at + 1).map(|next| {
            let key = ClaimKey::new(
                "session",
                StoredId::from_encoded(next.id.as_deref().unwrap()),
            );
            [Claim::new(key, next).looking_up(HistoryLookup::AnyDeadLetter)]
        });
        let next = next.as_ref().map(|claims| Claims {
            begin: &begin,
            claims,
            fails_on_lock: false,
        });
        let (outcome, won) = session.fence_and_commit(&done, next.as_ref()).await;
        assert!(matches!(outcome, CommitOutcome::Committed));
        claimed = won.is_some();
    }
    session.release().await;
    allocations(&counting)
}

async fn book(
    order: OrderPlaced,
    id: &MessageId,
    tx: &mut Tx<Postgres>,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

fn allocations(counting: &Region<'_, System>) -> usize {
    let change = counting.change();
    change.allocations + change.reallocations
}

/// Returns the allocations per additional message, which excludes startup and shutdown.
async fn for_each<F: Future<Output = usize>>(name: &str, run: impl Fn(Vec<Envelope>) -> F) -> f64 {
    // The driver prepares its statements once.
    run(messages(&format!("{name}-warm"), 16)).await;
    let few = run(messages(&format!("{name}-few"), MESSAGES)).await;
    let many = run(messages(&format!("{name}-many"), 2 * MESSAGES)).await;
    (many as f64 - few as f64) / MESSAGES as f64
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn allocations_per_message_do_not_regress() {
        let sandbox: Sandbox<Postgres> = Postgres::fresh(2).await;
        let pool = &sandbox.pool;
        let by_hand = for_each("by-hand", |messages| by_hand(pool, messages)).await;
        let session = for_each("session", |messages| session(pool, messages)).await;
        let framework = framework(pool, messages("framework", MESSAGES)).await;
        let all = 2 * (16 + 3 * MESSAGES) + MESSAGES;
        assert_eq!(sandbox.ledger_total().await, i64::try_from(all).unwrap());
        let (statements, runtime) = (session - by_hand, framework - session);
        let told = format!(
            "allocations for each message: {by_hand:.1} by hand, {statements:.1} more with the framework's statements, \
             {runtime:.1} more with its runtime"
        );
        println!("{told}");
        // The runtime allocates a whole number of times per message. The fraction is noise, as acks trail the work.
        assert!(
            statements <= STATEMENTS && runtime.round() <= RUNTIME,
            "{told}"
        );
    }
}
