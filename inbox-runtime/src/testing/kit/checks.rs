//! Built-in checks that a handler's effect happens exactly once.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_core::Envelope;
use itertools::Itertools as _;

use super::inbox::TestInbox;
use super::message::TestOutcome;
use super::process::{Process, or_panic, report};
use crate::brokers::memory::MemoryBroker;
use crate::db::InboxDatabase;
use crate::observe::FailPoint;

/// How many times a check waits for a message to be processed.
const ROUNDS: usize = 10;

/// How long the first of two copies keeps its transaction open, so that the second one overlaps with it.
const OVERLAP: Duration = Duration::from_millis(50);

impl<Db: InboxDatabase> TestInbox<'_, Db> {
    /// Returns the built-in [`Checks`], which verify that a message takes effect exactly once.
    ///
    /// - `message(n)` builds the nth test message. Each one needs a unique id.
    /// - `effect()` returns a number that each message changes by the same amount, such as a row count or a balance.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::testing::{TestInbox, message};
    /// # #[cfg(feature = "postgres")]
    /// # async fn example(inbox: TestInbox<'_, sqlx::Postgres>, pool: sqlx::PgPool) {
    /// let order = |n| message(format!("order-{n}"), &4200);
    /// let charges = || sqlx::query_scalar("SELECT count(*) FROM charges").fetch_one(&pool);
    /// inbox.checks(order, charges).all().await;
    /// # }
    /// ```
    pub fn checks<Message, Effect>(
        &self,
        message: Message,
        effect: Effect,
    ) -> Checks<'_, Db, Message, Effect>
    where
        Message: FnMut(i64) -> Envelope,
        Effect: AsyncFnMut() -> sqlx::Result<i64>,
    {
        Checks {
            inbox: self,
            message,
            effect,
        }
    }
}

/// Checks that your handlers take effect exactly once. Created by [`TestInbox::checks`].
///
/// Each check first delivers a message normally and measures its effect. It then delivers more messages while injecting
/// faults, and compares their effects with the first.
///
/// # Unchecked statements
///
/// The checks see the statements that run on `&mut *tx`, including those of SeaORM and of functions that take
/// `impl Executor`. They cannot see the statements of code that borrows the connection: as `&mut PgConnection`, through
/// `Acquire`, or with [`as_sqlx`](crate::Tx::as_sqlx). A check that had to leave something out does not fail. It prints
/// a note with the file and line to standard error, and returns it. `cargo test` shows the note even though the test
/// passes, but nextest needs `--success-output`. To forbid unchecked statements, assert that there are no notes.
///
/// # Panics
///
/// Each check panics if a message is not processed, has no effect, or has a different effect than the first one.
///
/// # Cancel safety
///
/// The checks are not cancel safe. If you drop one, the effects of the messages that it has delivered remain in
/// your tables.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::testing::{TestInbox, message};
/// # #[cfg(feature = "postgres")]
/// # async fn example(inbox: TestInbox<'_, sqlx::Postgres>, pool: sqlx::PgPool) {
/// let order = |n| message(format!("order-{n}"), &4200);
/// let charges = || sqlx::query_scalar("SELECT count(*) FROM charges").fetch_one(&pool);
/// inbox.checks(order, charges).duplicate().await;
/// # }
/// ```
#[must_use = "checks do nothing until you call `.all().await`"]
pub struct Checks<'i, Db: InboxDatabase, Message, Effect> {
    inbox: &'i TestInbox<'i, Db>,
    message: Message,
    effect: Effect,
}

/// The effect and the fail points of a normal delivery.
struct Baseline {
    change: i64,
    points: Vec<FailPoint>,
}

/// A message under test.
struct Trial {
    source: String,
    message: Envelope,
    /// The message as its source delivers it.
    delivered: Envelope,
    effect_before: i64,
}

impl<Db, Message, Effect> Checks<'_, Db, Message, Effect>
where
    Db: InboxDatabase,
    Message: FnMut(i64) -> Envelope,
    Effect: AsyncFnMut() -> sqlx::Result<i64>,
{
    /// Runs all five checks, and returns their notes about [unchecked statements](Self#unchecked-statements).
    pub async fn all(&mut self) -> Vec<String> {
        self.duplicate().await;
        self.two_copies_at_once().await;
        self.crash_at_each_fail_point().await;
        let mut notes = self.swallowed_errors().await;
        notes.extend(self.leaked_session_state().await);
        notes
    }

    /// Checks that a second delivery of a message has no effect.
    pub async fn duplicate(&mut self) {
        let (process, baseline) = self.begin().await;
        let trial = self.trial(&process).await;
        trial.send(&process.broker);
        process.work().await;
        trial.send(&process.broker);
        self.expect(&process, &trial, &baseline, "that was delivered twice")
            .await;
    }

    /// Checks that a message takes effect once when two inboxes receive it concurrently.
    pub async fn two_copies_at_once(&mut self) {
        let (first, baseline) = self.begin().await;
        let second = self.process().await;
        let trial = self.trial(&first).await;
        let (broker, source, copy) = (
            second.broker.clone(),
            trial.source.clone(),
            trial.delivered.clone(),
        );
        let is_in_transaction =
            |point: &FailPoint| matches!(point, FailPoint::AfterClaim | FailPoint::BeforeStore);
        let points = baseline.points.iter().position(is_in_transaction);
        first.tripwire.arm(points.unwrap_or_default(), move || {
            broker.publish(&source, copy);
            std::thread::sleep(OVERLAP);
        });
        trial.send(&first.broker);
        first.work().await;
        second.work().await;
        self.expect(
            &first,
            &trial,
            &baseline,
            "that reached two processes concurrently",
        )
        .await;
    }

    /// Crashes the inbox at each [`FailPoint`] that the message reaches, restarts it, and checks the effect.
    ///
    /// This detects writes outside the handler's transaction, such as through a pool or to another service.
    pub async fn crash_at_each_fail_point(&mut self) {
        let (mut process, baseline) = self.begin().await;
        for (passed, point) in baseline.points.iter().enumerate() {
            let trial = self.trial(&process).await;
            process.tripwire.arm(passed, process.crash());
            trial.send(&process.broker);
            process.work().await;
            process = process.restart(&self.inbox.setup).await;
            let what = format!("whose process crashed at `FailPoint::{point:?}`");
            self.expect(&process, &trial, &baseline, &what).await;
        }
    }

    /// Makes each of the handler's SQL statements fail once, and checks that the handler returns the error.
    ///
    /// Returns notes about [unchecked statements](Self#unchecked-statements). These include the statements in a
    /// savepoint, because a handler may recover from their errors. It also notes a
    /// [loan](https://docs.rs/inbox-lend/latest/inbox_lend/) in which nothing connected.
    pub async fn swallowed_errors(&mut self) -> Vec<String> {
        let (process, baseline) = self.begin().await;
        let mut passed = 0;
        loop {
            let trial = self.trial(&process).await;
            process.fault.after(passed);
            trial.send(&process.broker);
            finish(&process, &trial, "whose statement failed once").await;
            let Some(statement) = process.fault.take() else {
                break;
            };
            assert!(
                !process.fault.take_swallowed(),
                "a handler returned Ok although this statement failed: {statement}\n\
                 help: return the error with `?`, or run statements that may fail in `tx.savepoint()`; in a loan, use \
                 a transaction of the driver instead"
            );
            let what = format!("that failed once at `{statement}`");
            self.expect(&process, &trial, &baseline, &what).await;
            passed += 1;
        }
        let mut unchecked = Vec::from_iter(borrowed(&process).map(|connection| {
            format!("the statements on {connection}; it can fail only those on `&mut *tx` or an `impl Executor`")
        }));
        if process.fault.has_skipped() {
            unchecked.push(
                "the statements in savepoints, because a handler may recover from their errors"
                    .to_owned(),
            );
        }
        if passed == 0 && unchecked.is_empty() {
            unchecked
                .push("anything, because no statement ran in the handler's transaction".to_owned());
        }
        let mut notes = notes("swallowed_errors", unchecked);
        notes.extend(process.note_unused_loan());
        notes
    }

    /// Checks that a handler leaves no state on its connection, where other messages and your application would see it.
    ///
    /// This detects settings, such as `SET app.tenant` without `LOCAL`, temporary tables and session locks. See
    /// [Session state](crate::guide::databases#session-state).
    ///
    /// It does not report settings that the inbox restores, such as the role on PostgreSQL. It cannot see temporary
    /// tables on MariaDB and MySQL, or user variables on MySQL. It finds a custom PostgreSQL setting only if its name
    /// appears in the handler's SQL, a function or a policy.
    ///
    /// Returns notes about [unchecked statements](Self#unchecked-statements).
    pub async fn leaked_session_state(&mut self) -> Vec<String> {
        let (process, _) = self.begin().await;
        // PostgreSQL does not list custom settings, so their names come from the SQL that was seen or prepared.
        let is_postgres = <Db as sqlx::Database>::NAME == "PostgreSQL";
        let unchecked = borrowed(&process).filter(|_| is_postgres).map(|connection| {
            format!("custom settings that unprepared SQL, such as `raw_sql`, changes on {connection}")
        });
        let leaked = process.leaked_state().await;
        assert!(
            leaked.is_empty(),
            "a handler changed its connection beyond its transaction: {leaked:?}\n\
             help: undo the change before the handler returns; on PostgreSQL, use `SET LOCAL`, `set_config(.., true)`, \
             `ON COMMIT DROP` or `pg_advisory_xact_lock`"
        );
        notes("leaked_session_state", unchecked)
    }

    async fn process(&self) -> Process<Db> {
        Process::start(&self.inbox.setup, MemoryBroker::new()).await
    }

    async fn begin(&mut self) -> (Process<Db>, Baseline) {
        let process = self.process().await;
        let trial = self.trial(&process).await;
        trial.send(&process.broker);
        finish(&process, &trial, "that was delivered normally").await;
        let change = self.change(&trial).await;
        if change == 0 {
            // This may be the reason, for example if a spawned task had not connected before its loan ended.
            process.note_unused_loan();
        }
        assert!(
            change != 0,
            "a message was processed, but the effect is still {}\n\
             help: measure a number that every message changes, give each message a unique id, and commit any \
             transaction that the handler begins",
            trial.effect_before
        );
        let points = process.tripwire.take_points();
        (process, Baseline { change, points })
    }

    async fn trial(&mut self, process: &Process<Db>) -> Trial {
        let message = (self.message)(self.inbox.setup.numbered.fetch_add(1, Relaxed) + 1);
        let route = process.route(self.inbox.source.as_deref(), &message).await;
        process.assert_new(route, &message).await;
        process.tripwire.take_points();
        Trial {
            source: route.source.clone(),
            effect_before: or_panic((self.effect)().await),
            delivered: process.read(route, &message),
            message,
        }
    }

    async fn change(&mut self, trial: &Trial) -> i64 {
        or_panic((self.effect)().await) - trial.effect_before
    }

    async fn expect(
        &mut self,
        process: &Process<Db>,
        trial: &Trial,
        baseline: &Baseline,
        what: &str,
    ) {
        finish(process, trial, what).await;
        let change = self.change(trial).await;
        assert!(
            change == baseline.change,
            "a message {what} changed the effect by {change}, but a normal delivery changed it by {}\n\
             help: only changes made through `tx` happen exactly once; publish with `tx.publish`, and call services \
             in `Steps`",
            baseline.change
        );
    }
}

impl Trial {
    fn send(&self, broker: &MemoryBroker) {
        broker.publish(&self.source, self.delivered.clone());
    }
}

/// Describes the connection that handlers have lent to other code, if they did.
fn borrowed<Db: InboxDatabase>(process: &Process<Db>) -> Option<String> {
    let places = process.fault.borrowers();
    (!places.is_empty()).then(|| format!("the connection borrowed at {}", places.iter().join(", ")))
}

/// Prints and returns a note for each thing that `check` left out.
fn notes(check: &str, unchecked: impl IntoIterator<Item = String>) -> Vec<String> {
    let note = |what| format!("`{check}` did not check {what}");
    let notes = unchecked.into_iter().map(note);
    notes.inspect(|note| report(note)).collect()
}

/// Advances the clock until the message is processed.
async fn finish<Db: InboxDatabase>(process: &Process<Db>, trial: &Trial, what: &str) {
    let route = process.route(Some(&trial.source), &trial.message).await;
    for round in 1..=ROUNDS {
        let next_due = process.work().await;
        match (process.outcome(route, &trial.message).await, next_due) {
            (TestOutcome::Processed, _) => return,
            (TestOutcome::Waiting | TestOutcome::Failed(_), Some(due)) if round < ROUNDS => {
                process.advance(due).await
            }
            (outcome, _) => panic!("a message {what} was not processed: {outcome:?}"),
        }
    }
}

impl<Db: InboxDatabase, Message, Effect> fmt::Debug for Checks<'_, Db, Message, Effect> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Checks").field(&self.inbox).finish()
    }
}
