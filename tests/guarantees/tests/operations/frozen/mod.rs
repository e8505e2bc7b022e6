//! Every later version must process the rows that version 0.1 left in its tables.
//!
//! The folder `v0.1` has those rows, which are format 1, for each database. **Those files and the results that this
//! test expects must never change.** `tests/checks/compatibility` compares the files and their migration with the last
//! release. A new format gets a new migration and rows of its own, as `docs/upgrades.md` describes.
//!
//! The same rules hold for the other folders, which have further kinds of rows in format 1. Each belongs to the module
//! with its name. Apart from `parked-in-order`, commit 37b482a0 wrote them with its clocks set to January 2025, so they
//! are long past on any machine. A test that needs a recent row moves its time before the migration.
//!
//! `format-2` has the rows that migration 2 has added, and belongs to `builds.rs`. `format-3` belongs to `limits.rs`.

mod builds;
mod dead_letters;
mod holds;
mod limits;
mod parked_in_order;
mod rate_limits;
mod records;
mod reports;
mod service;
mod too_early;

use std::fs;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, Sandbox, TestDatabase, on_each_database_tiered,
};
use inbox_runtime::admin::{Admin, DeadLetterState, Filter, Operator, OutboxState, Period};
use inbox_runtime::migrate;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::{TableKind, Tables};

use self::service::{Handlers, messages};

/// Everything that the new release must do, once each.
///
/// The derived ids and the key were computed without the library. The id of the resent message was copied from its row.
const LEDGER: [&str; 22] = [
    "billing delayed-1",                         // parked
    "billing eu/rejected-1 of acme",             // a dead letter with a scope and a tenant
    "billing unknown-1",                         // a dead letter without a consumer
    "books blocked-1",                           // behind a dead letter
    "books booked-1",                            // a rerun
    "books delayed-2",                           // stored, and waiting for a retry
    "books rejected-2",                          // a stored dead letter
    "customs leased-1",                          // leased, and so is its step
    "imports wrapped/wrapped:0:7",               // parked with only the id of its broker
    "receipts delayed-4",                        // a local message that a handler published
    "receipts local-1",                          // in the outbox, for a local destination
    "sent 571cf25a-e322-832d-93f6-19b321b2819e", // in the outbox
    "sent 64b437d8-4cc2-836b-b886-a1d739b49031", // derived from delayed-1
    "sent 228de683-6810-87a2-95ef-0eaa591593b0", // derived from eu/rejected-1
    "sent 58c4f0c4-d678-8f4e-a74f-66d31d192904", // derived from the rerun
    "sent a7dc33d7-1580-8c0d-82fd-ecc7903c09ed", // in a resend
    "sent behind-1",                             // behind a dead letter in the outbox
    "sent invalid-1",                            // a dead letter in the outbox
    "sent unroutable-1",                         // in the outbox, and waiting for a retry
    "sent plain-1",                              // in the outbox, written with plain SQL
    "sent published-1",                          // in the outbox, with a delay
    "shipping with the Old label and the key 30ed5ed9e3bbd50d2a34cdb9d712e13fb073bac327ed972f77cf4f6dbb1203af",
];

fn tables<Db: TestDatabase>() -> Vec<String> {
    let exists = |kind: &&_| match kind {
        TableKind::Partitioned => Db::NAME == "PostgreSQL",
        _ => !matches!(
            kind,
            TableKind::Builds | TableKind::Positions | TableKind::Limits | TableKind::LimitWaits
        ),
    };
    let kinds = TableKind::ALL.iter().filter(exists);
    Vec::from_iter(kinds.map(|kind| Tables::default().name(*kind).to_owned()))
}

/// Replaces the inbox's tables with those of format 1 and the rows in `folder`. Returns when the rows were recorded.
async fn load_frozen_rows<Db: TestDatabase>(sandbox: &Sandbox<Db>, folder: &str) -> u64 {
    load_rows(sandbox, &["0001_inbox"], folder).await
}

/// Like [`load_frozen_rows`], for the format that these migrations create.
async fn load_rows<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    migrations: &[&str],
    folder: &str,
) -> u64 {
    let (root, database) = (env!("CARGO_MANIFEST_DIR"), Db::URL_SCHEMES[0]);
    sandbox.run(DROP_INBOX_TABLES).await;
    for name in migrations {
        let path = format!("{root}/../../inbox-runtime/migrations/{database}/{name}.sql");
        sandbox.run(&fs::read_to_string(path).unwrap()).await;
    }
    let rows = fs::read_to_string(format!(
        "{root}/tests/operations/frozen/{folder}/{database}.sql"
    ))
    .unwrap();
    sandbox.run(&rows).await;
    let time = rows
        .lines()
        .find_map(|it| it.strip_prefix("-- Recorded at: "));
    time.unwrap().parse().unwrap()
}

/// Waits until no message in the database is running or can run now.
async fn until_none_is_due<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    let now = Db::in_seconds(0);
    let is_due = format!("status = 'pending' AND next_attempt_at <= {now}");
    let due = format!("inbox_messages WHERE status = 'processing' OR {is_due}");
    sandbox.until_count(0, &due).await;
}

/// Returns the ledger's entries in alphabetical order.
async fn sorted_ledger<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> Vec<String> {
    let mut ledger = sandbox.ledger().await;
    ledger.sort();
    ledger
}

/// Returns the ids of a consumer's claims in alphabetical order.
async fn claims<Db: TestDatabase>(sandbox: &Sandbox<Db>, consumer: &str) -> Vec<String> {
    let rows = format!("inbox_processed_messages WHERE consumer_name = '{consumer}'");
    let select = format!("SELECT message_id FROM {rows} ORDER BY message_id");
    sandbox.texts(&select).await
}

/// Reads every kind of row. Nothing here depends on the rows' age.
async fn assert_readable<Db: TestDatabase>(sandbox: &Sandbox<Db>, admin: &Admin<Db, Operator>) {
    let check = Admin::check(&sandbox.pool, &Tables::default()).await;
    assert_eq!(check.unwrap().problems, [""; 0]);
    // The status leaves out processes that have not reported recently.
    let now = Db::in_seconds(0);
    let refresh = format!("UPDATE inbox_reports SET written_at = {now} WHERE kind = 'process'");
    sandbox.run(&refresh).await;
    let status = admin.status().await.unwrap();
    assert_eq!(
        status.alerts.subjects(AlertKind::MessagesMissed),
        ["orders"]
    );
    assert_eq!(status.alerts.subjects(AlertKind::Paused), ["books"]);
    assert!(!status.processes.is_empty());
    admin.history("billing", Period::Day).await.unwrap();
    assert_eq!(admin.consumers().await.unwrap().len(), 7);
    assert_eq!(
        admin.audit_log(&Filter::new()).await.unwrap().entries.len(),
        6
    );

    let (all, stored) = (Filter::new(), admin.messages());
    let letters = admin.dead_letters();
    let mut reasons = Vec::new();
    for entry in letters.list(&all).await.unwrap().entries {
        letters.get(entry.id).await.unwrap();
        reasons.push(entry.reason.to_string());
    }
    reasons.sort();
    assert_eq!(
        reasons,
        ["invalid_id", "rejected", "rejected", "unknown_type"]
    );
    let discarded = Filter::new().state(DeadLetterState::Discarded);
    assert_eq!(letters.list(&discarded).await.unwrap().entries.len(), 1);

    assert_eq!(stored.blocked(&all).await.unwrap().entries.len(), 1);
    let waiting = stored.waiting(&all).await.unwrap();
    let parked = waiting
        .iter()
        .find(|it| it.message_id.as_deref() == Some("delayed-1"));
    let parked = parked.unwrap();
    assert_eq!(parked.attempts, 1);
    let envelope = stored.get(parked.id).await.unwrap().envelope;
    assert_eq!(envelope, service::with_every_property("delayed-1"));

    for (state, count) in [
        (OutboxState::Pending, 3),
        (OutboxState::Scheduled, 1),
        (OutboxState::Deferred, 2),
        (OutboxState::Dead, 1),
        (OutboxState::Resending, 1),
    ] {
        let unsent = admin.outbox().list(state, &all).await.unwrap();
        assert_eq!(unsent.entries.len(), count, "{state:?}");
    }
}

async fn upgrade_and_process<Db: Handlers>() {
    let sandbox = &Db::fresh(10).await;
    let recorded_at = load_frozen_rows(sandbox, "v0.1").await;
    migrate(&sandbox.pool).await.unwrap();
    for table in tables::<Db>() {
        assert!(sandbox.count(&table).await > 0, "{table} has no sample row");
    }
    let admin = sandbox.admin().await.as_operator("bob");
    assert_readable(sandbox, &admin).await;

    let running = Db::register(service::builder(sandbox)).start().await;
    running.until_ready().await;

    let all = Filter::new().all_consumers();
    admin.resume("books").await.unwrap();
    admin.messages().retry_now(&all, drop).await.unwrap();
    admin.outbox().retry_all(&Filter::new()).await.unwrap();
    let letters = admin.dead_letters();
    for entry in letters.list(&all).await.unwrap().entries {
        match &*entry.reason.to_string() {
            "invalid_id" => continue,
            // Without a consumer, it needs force once it is older than the retention.
            "unknown_type" => letters.force_replay(entry.id).await.unwrap(),
            _ => letters.replay(entry.id).await.unwrap(),
        };
    }
    sandbox.until_count(LEDGER.len() as i64, "ledger").await;

    // Every old message with an id is a duplicate by now, or is still discarded or scheduled.
    for (queue, message) in messages(recorded_at) {
        sandbox.broker.publish(queue, message);
    }
    sandbox.until_acked().await;
    sandbox
        .until_count(1, "inbox_messages WHERE status NOT IN ('done', 'dead')")
        .await;
    running.stop().await;

    let (mut ledger, mut expected) = (sandbox.ledger().await, LEDGER);
    let position = |entry| ledger.iter().position(|it| it == entry);
    assert!(position("books rejected-2") < position("books blocked-1"));
    ledger.sort();
    expected.sort_unstable();
    assert_eq!(ledger, expected);
    // A claim whose payload hash no longer matched would be reported as a collision.
    let open = letters.list(&all).await.unwrap().entries;
    let reasons = Vec::from_iter(open.iter().map(|entry| entry.reason.to_string()));
    assert_eq!(reasons, ["invalid_id"; 2]);
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn the_rows_of_version_0_1_are_processed_after_an_upgrade() {
        upgrade_and_process::<Db>().await;
    }
);
