//! Queued messages share a transaction if their handler opts in. Each still takes effect once, and none is blamed for
//! another's failure.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::dispatch::Shared;
use inbox_guarantees::script::{Script, ScriptDatabase, Stage, Step, run, swallow};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, all_acked, bill, eventually,
    on_each_database_tiered, order, unique,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};

/// The size of the backlog. The faulty message, m-28, is inside the second group of 16, and more than half of the
/// prefetch is behind it.
const MANY: usize = 60;

/// Room for the running group, the next one, and one whose acks are on their way.
const PREFETCH: usize = 48;

/// The fail points that one worker passed, in order.
#[derive(Clone, Default)]
struct Steps(Arc<Mutex<Vec<FailPoint>>>);

impl Steps {
    /// Returns the largest number of handlers that ran before a commit.
    fn most_in_one_transaction(&self) -> usize {
        let mut most = 0;
        let mut now = 0;
        for step in &*self.0.lock().unwrap() {
            match step {
                FailPoint::AfterHandler => now += 1,
                FailPoint::AfterCommit => now = 0,
                _ => {}
            }
            most = most.max(now);
        }
        most
    }
}

struct Armed;

impl Drop for Armed {
    fn drop(&mut self) {
        panic!("dropped before its time");
    }
}

#[derive(Debug)]
struct Textless;

impl std::fmt::Display for Textless {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        panic!("there is no text");
    }
}

impl std::error::Error for Textless {}

fn id(number: usize) -> String {
    format!("m-{number}")
}

/// One worker with a backlog.
struct Crowd<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    stage: Stage,
    steps: Steps,
}

impl<Db: TestDatabase + ScriptDatabase> Crowd<Db> {
    async fn of(handler: HandlerFn<Db>, script: Script, together: usize) -> Self {
        let sandbox = Db::fresh(4).await;
        let handler = handler.messages_per_transaction(together);
        Self::on(sandbox, handler, script, |builder| builder).await
    }

    async fn on<H: Handler<Db = Db>>(
        sandbox: Sandbox<Db>,
        handler: H,
        script: Script,
        configure: impl FnOnce(InboxBuilder<Db>) -> InboxBuilder<Db>,
    ) -> Self {
        let steps = Steps::default();
        let seen = steps.clone();
        let stage = Stage::start(&sandbox.pool, script, Shared(handler), |builder| {
            configure(builder)
                .prefetch(PREFETCH)
                .on_fail_point(move |step, _| seen.0.lock().unwrap().push(step))
        })
        .await;
        Self {
            sandbox,
            stage,
            steps,
        }
    }

    async fn deliver(&self, times: usize) {
        for _ in 0..times {
            for number in 0..MANY {
                self.stage.publish(&id(number));
            }
        }
        // The backlog fills the prefetch, so a message that fails is parked.
        self.stage.until_finished(&self.sandbox).await;
    }

    /// Asserts that every delivery was acked and every message stored once. Only m-28 may be a dead letter.
    async fn harmed_nobody(&self, dead: &[&str]) {
        assert!(
            self.steps.most_in_one_transaction() > 1,
            "nothing was shared"
        );
        assert_eq!(self.sandbox.dead_letters().await, dead);
        let balance = self.sandbox.balance("acc-1").await;
        let stored = MANY - dead.len();
        assert_eq!(balance, 100 * i64::try_from(stored).unwrap());
        let is_stored = |id: &String| id != "m-28" || dead.is_empty();
        let stored = (0..MANY).map(id).filter(is_stored);
        self.sandbox.assert_stored_exactly(stored).await;
        let counted = "SELECT message_id FROM inbox_attempts WHERE attempts > 0";
        let counted = self.sandbox.texts(counted).await;
        assert!(!counted.iter().any(is_stored), "{counted:?}");
        for id in (0..MANY).map(id) {
            assert_eq!(self.stage.acks(&id), 1, "{id}");
        }
    }

    /// After m-28 committed the claims of its whole group, asserts that each message took effect or is reported.
    async fn lost_nobody(&self) {
        assert!(
            self.steps.most_in_one_transaction() > 1,
            "nothing was shared"
        );
        let dead = self.sandbox.dead_letters().await;
        assert!(
            dead.iter().all(|reason| reason == "handler_committed"),
            "{dead:?}"
        );
        let told = self
            .sandbox
            .texts("SELECT message_id FROM inbox_dead_letters")
            .await;
        assert!(told.contains(&id(28)), "{told:?}");
        let ledger = self.sandbox.ledger().await;
        for number in 0..MANY {
            let id = id(number);
            let rows = ledger.iter().filter(|billed| **billed == id).count();
            assert!(
                rows == 1 || (rows == 0 && told.contains(&id)),
                "{id}: {rows} rows"
            );
            assert_eq!(self.stage.acks(&id), 1, "{id}");
        }
    }
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", timeout = "1s", max_attempts = 2)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    pub(super) async fn crowd(script: Script) -> Crowd<Db> {
        let crowd = Crowd::of(charge::handler(), script, 16).await;
        crowd.deliver(1).await;
        crowd
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_that_wait_share_a_transaction_and_have_their_effect_once() {
        let crowd = crowd(Script::default()).await;
        crowd.harmed_nobody(&[]).await;
        // Transactions grow only while they are fast, so a busy machine needs more messages.
        eventually("a full transaction", || async {
            (0..48).for_each(|_| crowd.stage.publish(&unique("more")));
            all_acked(&crowd.stage.broker).await;
            crowd.steps.most_in_one_transaction() >= 16
        })
        .await;
        assert_eq!(crowd.steps.most_in_one_transaction(), 16);
        crowd.stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_more_messages_share_a_transaction_than_the_handler_says() {
        let crowd = Crowd::of(charge::handler(), Script::default(), 1).await;
        crowd.deliver(1).await;
        assert_eq!(crowd.steps.most_in_one_transaction(), 1);
        assert_eq!(
            crowd.sandbox.ledger_total().await,
            i64::try_from(MANY).unwrap()
        );
        crowd.stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn copies_among_messages_that_share_a_transaction_are_duplicates() {
        let crowd = Crowd::of(charge::handler(), Script::default(), 16).await;
        crowd.deliver(3).await;
        assert!(crowd.steps.most_in_one_transaction() > 1);
        crowd.sandbox.assert_stored_exactly((0..MANY).map(id)).await;
        for number in 0..MANY {
            assert_eq!(crowd.stage.acks(&id(number)), 3);
            assert_eq!(crowd.stage.script.runs(&id(number)), 1, "a copy was run");
        }
        crowd.stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failing_message_does_not_affect_the_rest_of_its_group() {
        for step in [
            Step::Fail("out of stock"),
            Step::Panic("index out of bounds"),
            Step::Sleep(Duration::from_secs(5)),
            run("SELEKT"),
        ] {
            let crowd = crowd(Script::default().always("m-28", [step])).await;
            crowd.harmed_nobody(&["attempts_exhausted"]).await;
            crowd.stage.stop().await;
        }
    }

    /// m-28 hangs, and holds a value that panics when the timeout drops it.
    #[inbox_handler(consumer = "billing", timeout = "300ms", max_attempts = 2)]
    async fn drops_badly(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        if id.as_str() == "m-28" {
            let _armed = Armed;
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    /// m-28 fails with an error that panics when it is displayed.
    #[inbox_handler(consumer = "billing", max_attempts = 2)]
    async fn fails_without_a_text(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), Textless> {
        if id.as_str() == "m-28" {
            return Err(Textless);
        }
        let billed: Result<(), HandlerError> = async {
            bill!(Db, order, id, tx);
            Ok(())
        }
        .await;
        billed.map_err(|_| Textless)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_panics_after_its_end_is_a_failure_that_counts() {
        let crowd = Crowd::of(drops_badly::handler(), Script::default(), 16).await;
        crowd.deliver(1).await;
        crowd.harmed_nobody(&["attempts_exhausted"]).await;
        crowd.stage.stop().await;
        let crowd = Crowd::of(fails_without_a_text::handler(), Script::default(), 16).await;
        crowd.deliver(1).await;
        crowd.harmed_nobody(&["attempts_exhausted"]).await;
        crowd.stage.stop().await;
    }

    /// A panic in the pipeline costs the message no attempt, but must not hit the rest of its group twice.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_pipeline_panic_affects_the_rest_of_the_group_only_once() {
        let sandbox = Db::fresh(4).await;
        let panics = Mutex::new(2_u32);
        let stage = Stage::start(
            &sandbox.pool,
            Script::default(),
            Shared(charge::handler()),
            |builder| {
                builder.prefetch(PREFETCH).on_fail_point(move |step, id| {
                    if step == FailPoint::AfterHandler && id == "m-28" {
                        let left = {
                            let mut panics = panics.lock().unwrap();
                            let left = *panics;
                            *panics = left.saturating_sub(1);
                            left
                        };
                        assert_eq!(left, 0, "told to");
                    }
                })
            },
        )
        .await;
        for number in 0..MANY {
            stage.publish(&id(number));
        }
        stage.until_finished(&sandbox).await;
        for number in 0..MANY {
            let id = id(number);
            sandbox.assert_stored_once(&id).await;
            let most = if number == 28 { 3 } else { 2 };
            assert!(
                stage.script.runs(&id) <= most,
                "{id} was run {} times",
                stage.script.runs(&id)
            );
        }
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejected_message_does_not_affect_the_rest_of_its_group() {
        let crowd = Crowd::of(rejects::handler(), Script::default(), 16).await;
        crowd.deliver(1).await;
        crowd.harmed_nobody(&["rejected"]).await;
        crowd.stage.stop().await;
    }

    #[inbox_handler(consumer = "billing")]
    async fn rejects(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        if id.as_str() == "m-28" {
            return Err(HandlerError::reject("no such product"));
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_undecodable_message_does_not_affect_the_rest_of_its_group() {
        let crowd = Crowd::of(charge::handler(), Script::default(), 16).await;
        for number in 0..MANY {
            let message = if number == 28 {
                inbox_runtime::Envelope::new("{")
                    .id(id(number))
                    .message_type("OrderPlaced")
            } else {
                order(&id(number))
            };
            crowd.stage.broker.publish("orders", message);
        }
        all_acked(&crowd.stage.broker).await;
        crowd.harmed_nobody(&["undecodable"]).await;
        crowd.stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_rolls_back_the_group_is_identified_by_running_it_alone() {
        let crowd = crowd(Script::default().always("m-28", [swallow("ROLLBACK")])).await;
        crowd.harmed_nobody(rolled_back::<Db>()).await;
        crowd.stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_recovers_is_processed_with_its_failure_forgotten() {
        let crowd = crowd(Script::default().once("m-28", [Step::Fail("not yet")])).await;
        crowd.harmed_nobody(&[]).await;
        // Once in its group, which is not counted, and then alone.
        assert!(crowd.stage.script.runs("m-28") >= 2);
        crowd.stage.stop().await;
    }
);

/// m-28 commits the shared transaction.
fn commits_for_all() -> Script {
    Script::default().always("m-28", [run("COMMIT")])
}

/// m-28 violates a deferred constraint, which MariaDB does not support. The next claims were to be sent with that
/// commit. They must not be made twice, and must not block another session.
async fn refused_commit<H: Handler>(handler: H)
where
    H::Db: TestDatabase + ScriptDatabase,
{
    let sandbox = H::Db::fresh(2).await;
    let child =
        "CREATE TABLE child (account TEXT REFERENCES accounts (id) DEFERRABLE INITIALLY DEFERRED)";
    sandbox.run(child).await;
    let orphan = run("INSERT INTO child VALUES ('nobody')");
    let script = Script::default().always("m-28", [orphan]);
    let crowd = Crowd::on(sandbox, handler, script, |builder| {
        builder.claim_timeout(Duration::from_secs(120))
    })
    .await;
    crowd.deliver(1).await;
    crowd.harmed_nobody(&["attempts_exhausted"]).await;
    crowd.stage.stop().await;
}

/// Returns the dead letters expected for a handler that runs ROLLBACK and ignores the result.
fn rolled_back<Db: TestDatabase>() -> &'static [&'static str] {
    if Db::REFUSES_ROLLBACK {
        &[]
    } else {
        &["attempts_exhausted"]
    }
}

mod on_sqlite {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejected_commit_does_not_block_other_messages() {
        refused_commit(super::sqlite::charge::handler()).await;
    }
}

/// Statements that would end an XA transaction are rejected and have no effect.
mod on_mysql {
    use super::mysql::crowd;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_statement_that_would_commit_the_group_is_rejected_and_the_transaction_continues() {
        for text in [
            "COMMIT",
            "START TRANSACTION",
            "CREATE TABLE another (id INT)",
        ] {
            let crowd = crowd(Script::default().always("m-28", [swallow(text)])).await;
            crowd.harmed_nobody(&[]).await;
            crowd.stage.stop().await;
        }
    }
}

/// Only on PostgreSQL does an error abort the transaction, or a statement commit after its client is gone.
mod on_postgres {
    use super::postgres::{charge, crowd};
    use super::*;
    use sqlx::Postgres;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_swallowed_error_is_identified_by_running_the_message_alone() {
        let crowd = crowd(Script::default().always("m-28", [swallow("SELECT 1/0")])).await;
        crowd.harmed_nobody(&["attempts_exhausted"]).await;
        crowd.stage.stop().await;
    }

    /// The pool has no lock timeout, so a group that waited would commit none of its messages.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_that_meets_a_lock_rolls_back_even_if_its_handler_catches_the_error() {
        const LOCK: &str = "SELECT pg_advisory_xact_lock(1)";
        let caught = vec![run("SAVEPOINT s"), swallow(LOCK), run("ROLLBACK TO s")];
        for steps in [vec![run(LOCK)], caught] {
            let sandbox = Postgres::fresh(4).await;
            let mut holder = sandbox.pool.begin().await.unwrap();
            sqlx::query(LOCK).execute(&mut *holder).await.unwrap();
            let script = Script::default().always("m-28", steps);
            let crowd = Crowd::on(sandbox, patient::handler(), script, |builder| builder).await;
            (0..MANY).for_each(|number| crowd.stage.publish(&id(number)));
            eventually("all earlier messages are acked", || async {
                (0..28).all(|number| crowd.stage.acks(&id(number)) == 1)
            })
            .await;
            let waiting = "pg_stat_activity WHERE wait_event = 'advisory' \
                           AND datname = current_database()";
            crowd.sandbox.until_count(1, waiting).await;
            assert_eq!(crowd.stage.acks("m-28"), 0);
            holder.rollback().await.unwrap();
            all_acked(&crowd.stage.broker).await;
            crowd.harmed_nobody(&[]).await;
            crowd.stage.stop().await;
        }
    }

    #[inbox_handler(consumer = "billing", timeout = "10m", max_attempts = 1)]
    async fn patient(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
        script: State<Script>,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id, script).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn missing_message_fields_are_null_regardless_of_array_nulls() {
        let mut sandbox = Postgres::fresh(4).await;
        sandbox.set("array_nulls", "off").await;
        let crowd = Crowd::on(sandbox, charge::handler(), Script::default(), |builder| {
            builder
        })
        .await;
        crowd.deliver(1).await;
        crowd.harmed_nobody(&[]).await;
        let said = "SELECT count(*) FROM inbox_processed_messages WHERE correlation_id IS NOT NULL";
        assert_eq!(crowd.sandbox.number(said).await, 0);
        crowd.stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejected_commit_does_not_block_other_messages() {
        refused_commit(super::postgres::charge::handler()).await;
    }

    /// A handler's COMMIT cannot be undone, and may include only part of the group's work.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_commit_of_the_group_is_reported_and_no_message_is_lost() {
        for steps in [
            vec![run("COMMIT")],
            vec![run("COMMIT AND CHAIN")],
            vec![run("COMMIT"), Step::Fail("out of stock")],
            vec![run("COMMIT"), run("BEGIN"), Step::Fail("out of stock")],
        ] {
            let crowd = crowd(Script::default().always("m-28", steps)).await;
            crowd.lost_nobody().await;
            crowd.stage.stop().await;
        }
    }

    /// Without dead letters, the redeliveries would look like duplicates, although m-2 and m-3 never ran.
    #[tokio::test]
    async fn a_handler_commit_of_the_group_during_shutdown_is_reported() {
        let steps = [run("COMMIT"), Step::Sleep(Duration::from_secs(5))];
        let script = Script::default().always("m-1", steps);
        let sandbox = Postgres::fresh(4).await;
        let Crowd { sandbox, stage, .. } =
            Crowd::on(sandbox, charge::handler(), script, |builder| builder).await;
        for number in 1..=3 {
            stage.publish(&id(number));
        }
        eventually("the COMMIT", || async { sandbox.claims("m-3").await == 1 }).await;
        stage.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["handler_committed"; 3]);
    }

    /// The connection closes immediately, but the transaction continues until the server notices. On PostgreSQL 13, the
    /// inbox cancels it before its COMMIT instead.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_commit_after_its_timeout_is_reported_and_no_message_is_lost() {
        // The server checks the connection every 500 ms. No check falls between the timeout and the COMMIT.
        let steps = [
            Step::Sleep(Duration::from_millis(250)),
            run("SELECT pg_sleep(0.95); COMMIT"),
        ];
        // The database's default isolation level must not matter.
        for level in ["read committed", "repeatable read"] {
            let mut sandbox = Postgres::fresh(4).await;
            sandbox.set("default_transaction_isolation", level).await;
            let script = Script::default().always("m-28", steps.clone());
            let crowd = Crowd::on(sandbox, charge::handler(), script, |builder| builder).await;
            crowd.deliver(1).await;
            crowd.lost_nobody().await;
            crowd.stage.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_commit_of_the_group_is_reported_even_if_reporting_fails_at_first() {
        let crowd = Crowd::of(super::postgres::charge::handler(), commits_for_all(), 16).await;
        refuse_dead_letters(&crowd.sandbox, 40).await;
        crowd.deliver(1).await;
        crowd.lost_nobody().await;
        crowd.stage.stop().await;
    }

    /// Makes the first `many` inserts of dead letters fail.
    async fn refuse_dead_letters(sandbox: &Sandbox<sqlx::Postgres>, many: usize) {
        let refuse = format!(
            "CREATE SEQUENCE tries; \
             CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
             IF nextval('tries') <= {many} THEN RAISE disk_full; END IF; RETURN new; END $$; \
             CREATE TRIGGER refuse BEFORE INSERT ON inbox_dead_letters FOR EACH ROW EXECUTE FUNCTION refuse()"
        );
        sandbox.run(&refuse).await;
    }
}

mod by_default {
    use sqlx::Postgres;

    use super::*;

    #[inbox_handler(consumer = "inline", order_by = "payload:/account")]
    async fn inline(_: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        let record = "INSERT INTO seen VALUES (txid_current(), current_setting('lock_timeout'))";
        sqlx::query(record).execute(tx).await.map(drop)
    }

    #[inbox_handler(consumer = "stored", mode = "stored")]
    async fn stored(order: OrderPlaced, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
        inline(order, tx).await
    }

    #[tokio::test]
    async fn each_message_has_its_own_transaction_and_the_lock_timeout_of_the_pool() {
        let sandbox = Postgres::fresh(5).await;
        let pool = &sandbox.pool;
        Postgres::run(pool, "CREATE TABLE seen (xid BIGINT, lock_timeout TEXT)").await;
        (0..8).for_each(|number| sandbox.publish(order(&id(number))));
        let inbox = sandbox
            .inbox_on(pool.clone())
            .register(inline::handler())
            .register(stored::handler())
            .concurrency(1);
        let running = inbox.start().await;
        eventually("both consumers are done", || async {
            Postgres::number(pool, "SELECT count(*) FROM seen").await == 16
        })
        .await;
        running.stop().await;
        let plain = "SELECT count(DISTINCT xid) FROM seen WHERE lock_timeout = current_setting('lock_timeout')";
        assert_eq!(Postgres::number(pool, plain).await, 16);
    }
}
