//! A row runs only in a handler of its consumer that matches its source and type, whichever versions are running.

use inbox_guarantees::alerts::{AlertsExt as _, until_listed};
use inbox_guarantees::{BuilderExt as _, TestDatabase, eventually, on_each_database_tiered};
use inbox_runtime::__internal::{HandlerSpec, Mode};
use inbox_runtime::admin::{Admin, Filter, Operator, Reassignment};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, InboxBuilder, Place, SourceConfig};
use sqlx::Postgres;

use crate::fleet::{AUDIT, DUE, Fleet, HOUR, INLINE, ORDERED, SECOND, STORED, message};

const REFUND: HandlerSpec = HandlerSpec::new("billing", "refund").mode(Mode::Stored);

#[derive(Clone, Copy)]
enum Transform {
    Up,
    Down,
    Rejecting,
}

impl<Db: TestDatabase> Fleet<Db> {
    /// Returns an inbox with these handlers and no source.
    fn with_handlers(&self, specs: &[HandlerSpec]) -> InboxBuilder<Db> {
        let mut builder = self.builder(specs[0]);
        for spec in &specs[1..] {
            builder = builder.register(self.clerk.handler::<Db>(*spec));
        }
        builder
    }

    /// Returns an inbox whose transform finds the type `a` in the message `a-1`.
    fn transforming(&self, specs: &[HandlerSpec], transform: Transform) -> InboxBuilder<Db> {
        let source = SourceConfig::new(self.sandbox.broker.queue("orders"))
            .id([Place::IdProperty])
            // Otherwise a message whose transform is down would hold the source, and not be parked.
            .unordered()
            .transform(move |envelope| async move {
                let name = envelope.text_at("/customer").unwrap();
                match transform {
                    Transform::Up => Ok(envelope.message_type(name)),
                    Transform::Down => Err(HandlerError::retry_after(HOUR, "the vault is down")),
                    Transform::Rejecting => Err(HandlerError::reject("unknown key")),
                }
            });
        self.with_handlers(specs).source("orders", source)
    }

    /// Parks messages before their ids and types are known.
    async fn park(&self, specs: &[HandlerSpec], ids: &[&str]) {
        let running = self.transforming(specs, Transform::Down).start().await;
        self.deliver(ids).await;
        running.stop().await;
        self.make_overdue().await;
    }

    /// Delivers `a-1` to an inbox that has no handler for its type.
    async fn dead_letter(&self, inbox: InboxBuilder<Db>) {
        let running = inbox.start().await;
        self.sandbox
            .deliver(message("a-1").message_type("New"))
            .await;
        running.stop().await;
    }

    async fn admin(&self) -> Admin<Db, Operator> {
        self.worker(STORED)
            .build()
            .await
            .unwrap()
            .admin()
            .as_operator("ada")
    }

    async fn replay_all(&self) {
        let letters = self.admin().await.dead_letters();
        letters
            .replay_all(&Filter::new().all_consumers(), drop)
            .await
            .unwrap();
        self.make_overdue().await;
    }

    async fn make_overdue(&self) {
        let due = Db::in_seconds(-3600);
        let sql = format!(
            "UPDATE inbox_messages SET not_before = NULL, stored_at = {due}, next_attempt_at = {due} \
             WHERE status <> 'done'"
        );
        self.sandbox.run(&sql).await;
    }

    /// Runs an inbox until exactly `rows` unfinished rows are left.
    async fn run_until_left(&self, inbox: InboxBuilder<Db>, rows: i64) {
        let running = inbox.start().await;
        self.until_rows(rows, "status <> 'done'").await;
        running.stop().await;
        assert_eq!(self.rows("status <> 'done'").await, rows);
    }
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn an_older_version_leaves_the_rows_of_a_new_source() {
        let fleet = Fleet::<Db>::new().await;
        let specs = [
            STORED.from(&["orders"]).not_before(DUE),
            REFUND.from(&["it's $1"]).not_before(DUE),
        ];
        let newer = || {
            let refunds =
                SourceConfig::new(fleet.sandbox.broker.queue("refunds")).id_scope("refunds");
            fleet
                .receiving(fleet.with_handlers(&specs))
                .source("it's $1", refunds)
        };
        let store = async |id| {
            let running = newer().start().await;
            for queue in ["refunds", "orders"] {
                fleet
                    .sandbox
                    .broker
                    .publish(queue, message(id).header("due", "2100-01-01T00:00:00Z"));
                fleet.sandbox.until_acked().await;
            }
            running.stop().await;
        };
        let older = [
            fleet.inbox(STORED.from(&["orders"])),
            fleet.inbox(INLINE),
            fleet.worker(STORED),
        ];
        for (older, id) in older.into_iter().zip(["a-1", "b-1", "c-1"]) {
            store(id).await;
            fleet.make_overdue().await;
            fleet.run_until_left(older, 1).await;
            fleet.run_until_left(newer(), 0).await;
        }
        let refunds = fleet
            .sandbox
            .texts("SELECT msg_id FROM ledger WHERE amount < 0 ORDER BY id")
            .await;
        assert_eq!(refunds, ["refunds/a-1", "refunds/b-1", "refunds/c-1"]);
        assert_eq!(fleet.booked("billing").await.len(), 6);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_row_waits_for_a_version_that_takes_its_type() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(ORDERED, &["a-1", "a-2", "b-1", "c-1"]).await;
        fleet
            .sandbox
            .run("UPDATE inbox_messages SET message_type = NULLIF(ordering_key, 'b')")
            .await;
        fleet
            .run_until_left(fleet.worker(ORDERED.on(&["c"])), 3)
            .await;
        fleet.expect(&["c-1"]).await;

        let untyped = Reassignment::new("billing", "orders")
            .message_type("")
            .to_type("a");
        assert_eq!(
            fleet
                .admin()
                .await
                .messages()
                .reassign(&untyped)
                .await
                .unwrap()
                .moved,
            1
        );
        fleet
            .run_until_left(fleet.worker(ORDERED.on(&["a"])), 0)
            .await;
        fleet.expect_in_order(&["a-1", "a-2", "b-1", "c-1"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_rows_of_a_consumer_that_moved_run_after_the_command_in_the_alert() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(ORDERED, &["a-1", "a-2"]).await;
        fleet.make_overdue().await;
        fleet.forget_builds().await;
        let moved = fleet.receiving(
            fleet.with_handlers(&[ORDERED.from(&["invoices"]), AUDIT.from(&["orders"])]),
        );
        let running = moved
            .source("invoices", fleet.sandbox.broker.queue("invoices"))
            .report_interval(SECOND)
            .start()
            .await;
        fleet.sandbox.broker.publish("invoices", message("b-1"));
        fleet.expect(&["b-1"]).await;
        let admin = fleet.admin().await;
        let command =
            "`inbox waiting reassign --consumer billing --source orders --to-source NAME`";
        eventually("the alert names the command", || async {
            admin
                .status()
                .await
                .unwrap()
                .alerts
                .text()
                .contains(command)
        })
        .await;

        until_listed(&fleet.sandbox, 1, AlertKind::Overdue).await;

        let (messages, from) = (admin.messages(), Reassignment::new("billing", "orders"));
        let error = messages
            .reassign(&from.clone().to_source("invoice"))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("`invoice`"), "{error}");
        assert_eq!(
            messages
                .reassign(&from.to_source("invoices"))
                .await
                .unwrap()
                .moved,
            2
        );
        fleet.expect_in_order(&["a-1", "a-2", "b-1"]).await;
        until_listed(&fleet.sandbox, 0, AlertKind::Overdue).await;
        running.stop().await;
        assert!(fleet.sandbox.dead_letters().await.is_empty());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_consumer_gets_a_message_that_was_parked_before_it_was_identified() {
        let fleet = Fleet::<Db>::new().await;
        let (billing, audit) = (
            STORED.on(&["both", "billing"]),
            AUDIT.on(&["both", "audit"]),
        );
        fleet
            .park(
                &[billing.mode(Mode::Inline), audit],
                &["both-1", "billing-1", "audit-1", "ignored-1", "unknown-1"],
            )
            .await;

        // Neither role knows which types the other takes.
        fleet
            .run_until_left(
                fleet
                    .transforming(&[audit], Transform::Up)
                    .ignore(["ignored"]),
                5,
            )
            .await;
        assert!(fleet.sandbox.dead_letters().await.is_empty());
        fleet
            .run_until_left(fleet.transforming(&[billing], Transform::Up), 0)
            .await;

        fleet.expect(&["both-1", "billing-1"]).await;
        let mut audited = fleet.booked("audit").await;
        audited.sort();
        assert_eq!(audited, ["audit-1", "both-1"]);
        let dead = "SELECT message_id FROM inbox_dead_letters WHERE consumer_name IS NULL";
        assert_eq!(fleet.sandbox.texts(dead).await, ["unknown-1"]);
        assert_eq!(fleet.sandbox.dead_letters().await, ["unknown_type"]);

        // The replay also asks the role that declined first.
        fleet.replay_all().await;
        fleet.forget_builds().await;
        fleet
            .run_until_left(fleet.transforming(&[STORED], Transform::Up), 1)
            .await;
        fleet.forget_builds().await;
        fleet
            .run_until_left(fleet.transforming(&[AUDIT], Transform::Up), 0)
            .await;
        assert_eq!(fleet.booked("audit").await[2..], ["unknown-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_row_that_fails_after_it_was_identified_waits_under_its_id() {
        let fleet = Fleet::<Db>::new().await;
        fleet.park(&[INLINE], &["a-1"]).await;
        fleet
            .clerk
            .fail(|_| Some(HandlerError::retry_after(HOUR, "not yet")));
        let running = fleet.transforming(&[INLINE], Transform::Up).start().await;
        fleet.until_rows(0, "message_id IS NULL").await;
        fleet.clerk.repair();

        let row = fleet
            .sandbox
            .number("SELECT id FROM inbox_messages WHERE message_type = 'a'")
            .await;
        fleet
            .admin()
            .await
            .messages()
            .dead_letter(row)
            .await
            .unwrap();
        fleet.deliver(&["a-1"]).await;
        running.stop().await;
        assert!(fleet.booked("billing").await.is_empty());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_would_get_another_id_is_not_reassigned() {
        let fleet = Fleet::<Db>::new().await;
        fleet.store(STORED, &["b-1", "c-1"]).await;
        fleet.lease_to_a_stranger("c-1", 3600).await;
        fleet.forget_builds().await;
        let us = SourceConfig::without_broker().id_scope("us");
        fleet
            .dead_letter(fleet.inbox(INLINE.on(&["Old"])).source("us", us))
            .await;
        fleet.replay_all().await;
        let change = Reassignment::new("billing", "orders").to_source("us");
        let messages = fleet.sandbox.admin().await.messages();
        let report = messages.reassign(&change).await.unwrap();
        assert_eq!((report.moved, report.left, report.leased), (1, 1, 1));
        let moved = "SELECT message_id FROM inbox_messages WHERE source = 'us'";
        assert_eq!(fleet.sandbox.texts(moved).await, ["b-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_rows_of_a_rejected_message_share_a_dead_letter_that_is_as_old_as_they_are() {
        let fleet = Fleet::<Db>::new().await;
        fleet.park(&[INLINE, AUDIT], &["a-1"]).await;
        fleet
            .sandbox
            .run(&format!(
                "UPDATE inbox_messages SET delayed_since = {}",
                Db::in_seconds(-7200)
            ))
            .await;
        fleet
            .run_until_left(
                fleet.transforming(&[INLINE, AUDIT], Transform::Rejecting),
                0,
            )
            .await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["rejected"]);
        let old = format!(
            "SELECT count(*) FROM inbox_dead_letters WHERE first_failed_at < {}",
            Db::in_seconds(-3600)
        );
        assert_eq!(fleet.sandbox.number(&old).await, 1);

        fleet.replay_all().await;
        fleet
            .run_until_left(fleet.transforming(&[INLINE, AUDIT], Transform::Up), 0)
            .await;
        assert_eq!(
            [fleet.booked("billing").await, fleet.booked("audit").await],
            [["a-1"]; 2]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn services_with_the_same_source_name_each_get_their_own_replays() {
        let fleet = Fleet::<Db>::new().await;
        fleet.dead_letter(fleet.inbox(INLINE.on(&["Old"]))).await;
        fleet.forget_builds().await;
        fleet.dead_letter(fleet.inbox(AUDIT.on(&["Old"]))).await;
        assert_eq!(fleet.sandbox.dead_letters().await, ["unknown_type"; 2]);
        fleet.replay_all().await;
        assert_eq!(fleet.rows("TRUE").await, 2);

        fleet.run_until_left(fleet.inbox(AUDIT), 1).await;
        assert_eq!(fleet.booked("audit").await, ["a-1"]);
        fleet.forget_builds().await;
        fleet.run_until_left(fleet.inbox(INLINE), 0).await;
        fleet.expect(&["a-1"]).await;
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_must_name_its_sources() {
    let error = Fleet::<Postgres>::new()
        .await
        .builder(STORED)
        .build()
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("SourceConfig::without_broker()"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_reaches_a_consumer_that_was_added_for_it() {
    for (billing, booked) in [(INLINE.on(&["Old"]), 0), (INLINE, 1)] {
        let fleet = Fleet::<Postgres>::new().await;
        fleet.dead_letter(fleet.inbox(INLINE.on(&["Old"]))).await;
        fleet.replay_all().await;
        fleet
            .run_until_left(fleet.receiving(fleet.with_handlers(&[billing, AUDIT])), 0)
            .await;
        assert_eq!(fleet.booked("audit").await, ["a-1"]);
        assert_eq!(fleet.booked("billing").await.len(), booked);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_keeps_its_type_when_its_transform_fails() {
    let fleet = Fleet::<Postgres>::new().await;
    let spec = [INLINE.on(&["a"])];
    fleet
        .clerk
        .fail(|_| Some(HandlerError::retry_after(HOUR, "not yet")));
    let running = fleet
        .transforming(&[STORED.on(&["a"])], Transform::Up)
        .start()
        .await;
    fleet.deliver(&["a-1"]).await;
    fleet.until_rows(1, "delayed_since IS NOT NULL").await;
    running.stop().await;
    fleet.clerk.repair();
    fleet.make_overdue().await;
    let running = fleet
        .transforming(&spec, Transform::Rejecting)
        .start()
        .await;
    fleet.until_rows(1, "status = 'dead'").await;
    running.stop().await;

    fleet.replay_all().await;
    fleet
        .run_until_left(fleet.transforming(&spec, Transform::Up), 0)
        .await;
    fleet.expect(&["a-1"]).await;

    // Now that the message has a claim, the same failure makes its row a duplicate.
    fleet
        .sandbox
        .run("UPDATE inbox_messages SET status = 'pending', done_at = NULL")
        .await;
    fleet
        .run_until_left(fleet.transforming(&spec, Transform::Rejecting), 0)
        .await;
    assert_eq!(
        fleet
            .sandbox
            .count("inbox_dead_letters WHERE status = 'open'")
            .await,
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_leaves_a_replay_to_a_process_that_knows_its_ids() {
    let fleet = Fleet::<Postgres>::new().await;
    fleet.dead_letter(fleet.scoped(STORED.on(&["Old"]))).await;
    let running = fleet.scoped(STORED).start().await;
    fleet.deliver(&["a-1"]).await;
    fleet.until_rows(1, "status = 'done'").await;
    running.stop().await;
    fleet.replay_all().await;

    // The worker finds this row and the replay in the same poll.
    fleet
        .sandbox
        .run("UPDATE inbox_messages SET status = 'pending', done_at = NULL")
        .await;
    fleet.run_until_left(fleet.worker(STORED), 1).await;
    fleet.run_until_left(fleet.scoped(STORED), 0).await;
    assert_eq!(fleet.booked("billing").await, ["eu/a-1"]);
}
