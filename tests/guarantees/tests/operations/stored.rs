//! Operating on stored messages: resume, skip, rerun and retention.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use inbox_guarantees::script::{Script, Stage, Step};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, all_acked, bill, environment,
    eventually, on_each_database_tiered, order,
};
use inbox_runtime::admin::{
    Admin, AdminError, BlockedKey, Filter, Operator, ReplayOutcome, RerunRequest,
};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::extract::Attempt;
use inbox_runtime::schema::Tables;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, MessageId, SourceConfig, State, Tx, inbox_handler,
};
use sqlx::postgres::PgConnectOptions;
use sqlx::{PgPool, Postgres};
use tokio::sync::Notify;

const DAY: i64 = 24 * 60 * 60;
const FAIL: [Step; 1] = [Step::Fail("the account is closed")];
const REQUEST: RerunRequest<'_> = RerunRequest::new("fix-1", "the VAT was wrong");

async fn opened<Db: TestDatabase>() -> (Sandbox<Db>, Admin<Db, Operator>) {
    let sandbox = Db::fresh(8).await;
    let admin = sandbox.admin().await;
    (sandbox, admin)
}

/// Inserts orders that "billing" has just processed, with their claims.
async fn done<Db: TestDatabase>(sandbox: &Sandbox<Db>, ids: impl IntoIterator<Item: AsRef<str>>) {
    let now = Db::in_seconds(-1);
    let (mut rows, mut claims) = (Vec::new(), Vec::new());
    for id in ids {
        let (id, order) = (id.as_ref(), order(id.as_ref()));
        let (headers, payload) = (order.to_document(), str::from_utf8(&order.payload).unwrap());
        rows.push(format!(
            "('{id}', 'billing', 'orders', 'done', '{headers}', '{payload}', {now}, {now}, {now})"
        ));
        claims.push(format!("('{id}', 'billing')"));
    }
    let insert = format!(
        "INSERT INTO inbox_messages (message_id, consumer_name, source, status, headers, payload,
             received_at, next_attempt_at, done_at)
         VALUES {}; INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES {}",
        rows.join(","),
        claims.join(",")
    );
    sandbox.run(&insert).await;
}

/// Updates the rows whose ids match the LIKE `pattern`.
async fn set<Db: TestDatabase>(sandbox: &Sandbox<Db>, pattern: &str, changes: &str) {
    let update = format!("UPDATE inbox_messages SET {changes} WHERE message_id LIKE '{pattern}'");
    sandbox.run(&update).await;
}

async fn ids_where<Db: TestDatabase>(sandbox: &Sandbox<Db>, condition: &str) -> Vec<String> {
    let select = format!("SELECT message_id FROM inbox_messages WHERE {condition} ORDER BY id");
    sandbox.texts(&select).await
}

/// Waits until nothing more can run, and returns the ledger.
async fn ledger<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> String {
    eventually("nothing more can run", || async {
        let busy = "status IN ('pending', 'processing') OR claimed_at IS NOT NULL";
        ids_where(sandbox, busy).await.is_empty()
    })
    .await;
    sandbox.ledger().await.join(" ")
}

async fn the_blocked<Db: TestDatabase>(admin: &Admin<Db, Operator>) -> BlockedKey {
    let mut page = admin.messages().blocked(&Filter::new()).await.unwrap();
    assert_eq!((page.entries.len(), page.next), (1, None), "{page:?}");
    page.entries.remove(0)
}

on_each_database_tiered!(
    #[inbox_handler(
        consumer = "billing",
        mode = "stored",
        order_by = "payload:/account",
        max_attempts = 1
    )]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        assert_eq!(attempt, Attempt(1));
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    /// Starts an inbox and delivers a, b, c and d with the same ordering key.
    async fn received(sandbox: &Sandbox<Db>, script: Script) -> Stage {
        let poll = Duration::from_millis(20);
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |inbox| {
            inbox.poll_interval(poll)
        })
        .await;
        for id in ["a", "b", "c", "d"] {
            stage.publish(id);
        }
        all_acked(&stage.broker).await;
        stage
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_resumed_head_runs_before_waiting_messages_or_blocks_them_again() {
        let (sandbox, admin) = opened::<Db>().await;
        let stage = received(
            &sandbox,
            Script::default().first("b", [FAIL.into(), FAIL.into(), vec![]]),
        )
        .await;
        let mut letter = 0;
        for replays in 0..2 {
            assert_eq!(ledger(&sandbox).await, "a");
            let stopped = the_blocked(&admin).await;
            assert_eq!(
                (
                    &*stopped.ordering_key,
                    &*stopped.message_id,
                    stopped.blocked_messages
                ),
                ("acc-1", "b", 2)
            );
            let entry = stopped.dead_letter.unwrap();
            assert_eq!(
                (&*entry.failure, entry.replays),
                ("the account is closed", replays)
            );
            letter = entry.id.into();
            set(&sandbox, "b", "lost_leases = 3").await;
            assert_eq!(
                admin.messages().resume(stopped.head).await.unwrap(),
                ReplayOutcome::Queued
            );
        }
        assert_eq!(ledger(&sandbox).await, "a b c d");
        assert_eq!(
            admin.dead_letters().replay(letter).await.unwrap(),
            ReplayOutcome::Duplicate
        );
        assert_eq!(
            admin.dead_letters().force_replay(letter).await.unwrap(),
            ReplayOutcome::Queued
        );
        assert_eq!(ledger(&sandbox).await, "a b c d b");
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_skipped_head_waits_for_its_turn_when_replayed_and_a_discarded_one_runs_only_once_forgotten()
     {
        let (sandbox, admin) = opened::<Db>().await;
        let stage = received(&sandbox, Script::default().once("a", FAIL).once("c", FAIL)).await;
        assert_eq!(ledger(&sandbox).await, "");
        let a = the_blocked(&admin).await;
        admin.messages().skip(a.head).await.unwrap();
        assert_eq!(ledger(&sandbox).await, "b");
        let again = admin.messages().skip(a.head).await;
        assert!(
            matches!(again, Err(AdminError::NotBlocked { .. })),
            "{again:?}"
        );

        let a = a.dead_letter.unwrap().id;
        let letters = admin.dead_letters();
        assert_eq!(
            letters.force_replay(a).await.unwrap(),
            ReplayOutcome::Queued
        );
        assert_eq!(
            letters.replay(a).await.unwrap(),
            ReplayOutcome::AlreadyQueued
        );
        let refused = admin.dead_letters().discard(a).await;
        assert!(
            matches!(refused, Err(AdminError::ReplayQueued { .. })),
            "{refused:?}"
        );
        assert_eq!(ledger(&sandbox).await, "b");

        let c = the_blocked(&admin).await.dead_letter.unwrap().id;
        admin.dead_letters().discard(c).await.unwrap();
        assert_eq!(ledger(&sandbox).await, "b a d");
        stage.deliver("c").await;
        assert_eq!(ledger(&sandbox).await, "b a d");
        admin.dead_letters().forget(c).await.unwrap();
        stage.deliver("c").await;
        assert_eq!(ledger(&sandbox).await, "b a d c");
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_rejected_on_receipt_is_stored_when_its_dead_letter_is_replayed() {
        let (sandbox, admin) = opened::<Db>().await;
        let stage = received(&sandbox, Script::default()).await;
        // This payload can be decoded, but has no ordering key.
        stage.broker.publish(
            "orders",
            Envelope::new(r#"["acc-1", 100]"#)
                .id("e")
                .message_type("Terse"),
        );
        all_acked(&stage.broker).await;
        assert_eq!(ledger(&sandbox).await, "a b c d");
        admin
            .dead_letters()
            .force_replay_all(&Filter::new().all_consumers(), |_| {})
            .await
            .unwrap();
        assert_eq!(ledger(&sandbox).await, "a b c d e");
        admin
            .messages()
            .rerun(
                &Filter::new()
                    .all_consumers()
                    .message_type("Terse")
                    .since(SystemTime::UNIX_EPOCH),
                REQUEST,
                |_| {},
            )
            .await
            .unwrap();
        assert_eq!(ledger(&sandbox).await, "a b c d e e");
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_skip_waits_for_a_next_message_that_somebody_has_locked() {
        let (sandbox, admin) = opened::<Db>().await;
        done(&sandbox, ["stopped", "waiting"]).await;
        set(&sandbox, "%", "status = message_id, ordering_key = 'acc-1'").await;
        let head = the_blocked(&admin).await.head;
        let mut other = sandbox.pool.begin().await.unwrap();
        sqlx::query("UPDATE inbox_messages SET source = 'shop' WHERE id = 2")
            .execute(&mut *other)
            .await
            .unwrap();
        let skip = tokio::spawn(async move { admin.messages().skip(head).await });
        Db::until_one_waits(&sandbox.pool).await;
        other.rollback().await.unwrap();
        skip.await.unwrap().unwrap();
        assert_eq!(ids_where(&sandbox, "status = 'pending'").await, ["waiting"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn discarding_another_message_with_the_id_of_a_head_leaves_its_ordering_key_blocked() {
        let (sandbox, admin) = opened::<Db>().await;
        let stage = received(&sandbox, Script::default().once("a", FAIL)).await;
        assert_eq!(ledger(&sandbox).await, "");
        stage.broker.publish(
            "orders",
            Envelope::new(r#"{"account":"acc-1","amount":7}"#).id("a"),
        );
        all_acked(&stage.broker).await;
        let letters = admin
            .dead_letters()
            .list(&Filter::new())
            .await
            .unwrap()
            .entries;
        admin.dead_letters().discard(letters[0].id).await.unwrap();
        assert_eq!(ledger(&sandbox).await, "");
        assert_eq!(
            the_blocked(&admin).await.dead_letter.as_ref(),
            Some(&letters[1])
        );
        stage.stop().await;
    }

    #[tokio::test]
    async fn blocked_keys_are_listed_page_by_page() {
        let (sandbox, admin) = opened::<Db>().await;
        done(&sandbox, (0..52).map(|n| n.to_string())).await;
        set(
            &sandbox,
            "%",
            "status = 'stopped', ordering_key = message_id",
        )
        .await;
        set(&sandbox, "7", "consumer_name = 'mail'").await;
        let billing = Filter::new().consumer("billing");
        let first = admin.messages().blocked(&billing).await.unwrap();
        let second = admin
            .messages()
            .blocked(&billing.after(first.next.unwrap()))
            .await
            .unwrap();
        assert_eq!(
            (first.entries.len(), second.entries.len(), second.next),
            (50, 1, None)
        );
        let resumed = admin.messages().resume(second.entries[0].head).await;
        assert!(
            matches!(resumed, Err(AdminError::NoDeadLetter { .. })),
            "{resumed:?}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rerun_runs_in_order_and_once_under_its_id() {
        let (sandbox, admin) = opened::<Db>().await;
        let stage = received(
            &sandbox,
            Script::default().first("a", [vec![], FAIL.into(), vec![]]),
        )
        .await;
        assert_eq!(ledger(&sandbox).await, "a b c d");
        let filter = Filter::new()
            .all_consumers()
            .message_type("OrderPlaced")
            .message_ids(["d", "a", "c"]);
        assert_eq!(admin.messages().count_processed(&filter).await.unwrap(), 3);

        let messages = admin.messages();
        let at_once = join_all([(); 3].map(|()| messages.rerun(&filter, REQUEST, |_| {}))).await;
        assert_eq!(
            at_once
                .into_iter()
                .map(|report| report.unwrap().queued)
                .sum::<u64>(),
            3
        );
        assert_eq!(
            ledger(&sandbox).await,
            "a b c d",
            "the first fails, and holds up the others"
        );
        admin
            .messages()
            .resume(the_blocked(&admin).await.head)
            .await
            .unwrap();
        assert_eq!(ledger(&sandbox).await, "a b c d a c d");

        let again = admin
            .as_operator("bob")
            .messages()
            .rerun(&filter, REQUEST, |_| {})
            .await
            .unwrap();
        assert_eq!(
            again.to_string(),
            "rerun \"fix-1\" queued 0 messages (earlier calls queued 3)"
        );
        assert_eq!(
            (&*again.record.by, &*again.record.reason),
            ("ada", REQUEST.reason)
        );
        let log = admin.audit_log(&Filter::new()).await.unwrap().entries;
        let first = log
            .iter()
            .find(|entry| entry.action.contains(REQUEST.reason))
            .unwrap();
        assert_eq!(
            (&*first.by, first.result.as_deref()),
            ("ada", Some("3 queued"))
        );
        assert!(log.iter().any(|entry| entry.by == "bob"), "{log:?}");
        let other = admin
            .messages()
            .rerun(&Filter::new().all_consumers(), REQUEST, |_| {})
            .await;
        assert!(
            matches!(other, Err(AdminError::RerunIdUsed { .. })),
            "{other:?}"
        );
        stage.deliver("c").await;
        assert_eq!(ledger(&sandbox).await, "a b c d a c d");
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_interrupted_rerun_resumes_where_it_stopped() {
        let (sandbox, admin) = opened::<Db>().await;
        done(&sandbox, (0..1200).map(|n| n.to_string())).await;
        set(&sandbox, "700", "status = 'pending', done_at = NULL").await;
        let (messages, all, interrupt) = (
            admin.messages(),
            Filter::new().all_consumers(),
            Notify::new(),
        );
        tokio::select! {
            biased;
            () = interrupt.notified() => {}
            ended = messages.rerun(&all, REQUEST, |_| interrupt.notify_one()) => panic!("{ended:?}"),
        }
        assert_eq!(ids_where(&sandbox, "rerun IS NOT NULL").await.len(), 500);
        // Simulates workers with a slow clock that finish the queued messages. They also finish 700, which was pending.
        set(
            &sandbox,
            "%",
            &format!(
                "status = 'done', next_attempt_at = {}",
                Db::in_seconds(-DAY)
            ),
        )
        .await;
        set(
            &sandbox,
            "700",
            &format!("next_attempt_at = {}", Db::in_seconds(1)),
        )
        .await;

        let mut seen = Vec::new();
        let rest = admin
            .messages()
            .rerun(&all, REQUEST, |progress| seen.push(progress.to_string()))
            .await
            .unwrap();
        assert_eq!(seen, ["1000 of 1199", "1199 of 1199"]);
        assert_eq!((rest.queued, rest.record.messages), (699, 1199));
        let expected: Vec<_> = (500..1200)
            .filter(|n| *n != 700)
            .map(|n| n.to_string())
            .collect();
        assert_eq!(
            ids_where(&sandbox, "status = 'pending' AND done_at IS NULL").await,
            expected
        );
        assert_eq!(sandbox.claims_total().await, 1200);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_is_purged_under_a_rerun_keeps_its_claim() {
        let (sandbox, admin) = opened::<Db>().await;
        done(&sandbox, ["purged", "kept"]).await;
        let mut purge = sandbox.pool.begin().await.unwrap();
        sqlx::query("DELETE FROM inbox_messages WHERE message_id = 'purged'")
            .execute(&mut *purge)
            .await
            .unwrap();
        let rerun = tokio::spawn(async move {
            admin
                .messages()
                .rerun(&Filter::new().all_consumers(), REQUEST, |_| {})
                .await
        });
        Db::until_one_waits(&sandbox.pool).await;
        purge.commit().await.unwrap();
        assert_eq!(rerun.await.unwrap().unwrap().queued, 1);
        assert_eq!(
            (sandbox.claims("purged").await, sandbox.claims("kept").await),
            (1, 1)
        );
    }

    #[tokio::test]
    async fn a_filter_selects_done_messages_that_meet_all_its_conditions() {
        let (sandbox, admin) = opened::<Db>().await;
        done(&sandbox, ["old", "mail", "paid", "dead", "plain"]).await;
        set(
            &sandbox,
            "old",
            &format!("received_at = {}", Db::in_seconds(-2 * DAY)),
        )
        .await;
        set(&sandbox, "mail", "consumer_name = 'mail'").await;
        set(&sandbox, "paid", "message_type = 'OrderPaid'").await;
        set(&sandbox, "dead", "status = 'dead'").await;
        let (all, yesterday) = (Filter::new, SystemTime::now() - Duration::from_hours(24));
        for (filter, count) in [
            (all(), 4),
            (all().consumer("mail"), 1),
            (all().message_type("OrderPaid"), 1),
            (all().until(yesterday), 1),
            (all().since(yesterday).consumer("billing"), 2),
            (all().message_ids(["old", "PAID", "dead", "'\0"]), 1),
            (all().message_ids([""; 0]), 0),
        ] {
            assert_eq!(
                admin.messages().count_processed(&filter).await.unwrap(),
                count,
                "{filter:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_bulk_action_rejects_a_condition_that_it_would_ignore() {
        let (sandbox, admin) = opened::<Db>().await;
        done(&sandbox, ["a"]).await;
        let (letters, messages, new) = (admin.dead_letters(), admin.messages(), Filter::new);
        for (condition, error) in [
            (
                "source",
                messages
                    .rerun(&new().source("shop"), REQUEST, |_| {})
                    .await
                    .unwrap_err(),
            ),
            (
                "destination",
                messages
                    .retry_now(&new().destination("receipts"), |_| {})
                    .await
                    .unwrap_err(),
            ),
            (
                "id",
                letters.replay_all(&new().id(1), |_| {}).await.unwrap_err(),
            ),
            (
                "limit",
                letters
                    .discard_all(&new().limit(1), |_| {})
                    .await
                    .unwrap_err(),
            ),
        ] {
            assert!(
                matches!(error, AdminError::UnsupportedFilter { condition: found, .. } if found == condition),
                "{error:?}"
            );
        }
        assert_eq!(ids_where(&sandbox, "status = 'done'").await, ["a"]);
        assert_eq!(sandbox.claims("a").await, 1);
    }

    #[tokio::test]
    async fn audit_entries_expire_but_a_rerun_id_stays_used() {
        let (sandbox, admin) = opened::<Db>().await;
        done(&sandbox, ["a"]).await;
        admin
            .messages()
            .rerun(&Filter::new().all_consumers(), REQUEST, |_| {})
            .await
            .unwrap();
        admin
            .as_operator("bob")
            .outbox()
            .retry_all(&Filter::new())
            .await
            .unwrap();
        sandbox
            .run(&format!(
                "UPDATE inbox_audit SET started_at = {}",
                Db::in_seconds(-91 * DAY)
            ))
            .await;
        let error = admin
            .as_operator("grace")
            .dead_letters()
            .discard(7)
            .await
            .unwrap_err();
        let log = admin.audit_log(&Filter::new()).await.unwrap().entries;
        assert_eq!(
            Vec::from_iter(log.iter().map(|entry| &*entry.by)),
            ["grace", "ada"]
        );
        assert_eq!(
            (&*log[0].action, &log[0].result),
            ("discard dead letter 7", &Some(error.to_string()))
        );
    }

    #[inbox_handler(consumer = "billing", mode = "stored", timeout = "50ms")]
    async fn hang(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        std::future::pending().await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn done_messages_expire_by_their_own_retention_and_open_ones_keep_their_claims() {
        let sandbox = Db::fresh(8).await;
        done(&sandbox, ["dead", "stopped", "waiting", "young", "old"]).await;
        let ago = |days: i64| Db::in_seconds(-days * DAY);
        set(
            &sandbox,
            "%",
            &format!("received_at = {}, done_at = {}", ago(30), ago(3)),
        )
        .await;
        set(&sandbox, "young", &format!("done_at = {}", ago(1))).await;
        for status in ["dead", "stopped", "waiting"] {
            set(
                &sandbox,
                status,
                &format!("status = '{status}', ordering_key = 'acc-1'"),
            )
            .await;
        }
        let expire = format!(
            "UPDATE inbox_processed_messages SET received_at = {} WHERE message_id <> 'old'",
            ago(30)
        );
        sandbox.run(&expire).await;
        let inbox = sandbox.inbox().register(hang::handler()).retention(
            Retention::default()
                .stored(Duration::from_hours(48))
                .purge(PurgePolicy::default().interval(Duration::from_secs(1))),
        );
        let running = inbox.start().await;
        eventually("a message is purged", || async {
            ids_where(&sandbox, "TRUE").await.len() < 5
        })
        .await;
        running.stop().await;
        assert_eq!(
            ids_where(&sandbox, "TRUE").await,
            ["dead", "stopped", "waiting", "young"]
        );
        let claims = "SELECT message_id FROM inbox_processed_messages ORDER BY message_id";
        assert_eq!(
            sandbox.texts(claims).await,
            ["dead", "old", "stopped", "waiting"]
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_rerun_works_behind_a_transaction_pooler() {
    let sandbox = Postgres::fresh(2).await;
    done(&sandbox, ["a", "b"]).await;
    let pooler: PgConnectOptions = environment("PGBOUNCER_URL").parse().unwrap();
    let pooler = pooler.database(sandbox.pool.connect_options().get_database().unwrap());
    let pool = PgPool::connect_lazy_with(pooler);
    let inbox = Inbox::builder(pool.clone())
        .source("orders", SourceConfig::without_broker())
        .behind_transaction_pooler()
        .register(postgres::charge::handler())
        .state(Script::default());
    let (inbox, all) = (inbox.build().await.unwrap(), Filter::new().all_consumers());
    let admin = Admin::open(pool, &Tables::default()).await;
    admin
        .unwrap()
        .as_operator("ada")
        .messages()
        .rerun(&all, REQUEST, |_| {})
        .await
        .unwrap();
    let running = Running::start(inbox);
    ledger(&sandbox).await;
    running.stop().await;
    sandbox
        .assert_stored_exactly(["a", "b"].map(String::from))
        .await;
}
