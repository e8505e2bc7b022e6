//! What must be in the tables after a drop.

use std::fmt::Display;

use inbox_guarantees::{Sandbox, TestDatabase};

/// "The effect is stored once" for these, and for nothing else: one dead letter for those that begin with "dead" or
/// "broken".
pub(crate) async fn assert_each_once<Db: TestDatabase>(sandbox: &Sandbox<Db>, ids: &[String]) {
    let mut expected = Vec::new();
    for id in ids {
        let is_dead = id.starts_with("dead") || id.starts_with("broken");
        let (stored, dead) = if is_dead { (0, 1) } else { (1, 0) };
        for (rows, count) in [
            ("ledger WHERE msg_id", stored),
            ("inbox_processed_messages WHERE message_id", stored),
            ("inbox_dead_letters WHERE message_id", dead),
        ] {
            let sql = format!("SELECT count(*) - {count} FROM {rows} = '{id}'");
            expected.push((format!("not {count} in {rows} = {id}"), sql));
        }
    }
    assert_all_zero(sandbox, &expected).await;
}

/// Each of these named queries answers 0. Many go in one statement, for this is asked after each of a thousand drops.
async fn assert_all_zero<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    queries: &[(impl Display, impl Display)],
) {
    for some in queries.chunks(30) {
        let selects: Vec<String> = some
            .iter()
            .map(|(name, sql)| format!("SELECT '{name}' FROM (SELECT 1) one WHERE ({sql}) <> 0"))
            .collect();
        let wrong = Db::texts(&sandbox.pool, &selects.join(" UNION ALL ")).await;
        assert_eq!(wrong, [""; 0]);
    }
}

/// Effect and claim stand or fall together, nothing is there twice, and nothing is both processed and dead. One
/// statement, so that work that goes on meanwhile is seen at one moment.
pub(crate) async fn assert_consistent<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    let differences = [
        (
            "bookings without a claim",
            "SELECT count(*) FROM ledger WHERE msg_id NOT IN (SELECT message_id FROM inbox_processed_messages)",
        ),
        (
            "claims without a booking",
            "SELECT count(*) FROM inbox_processed_messages WHERE message_id NOT IN (SELECT msg_id FROM ledger)",
        ),
        (
            "bookings too many",
            "SELECT count(*) - count(DISTINCT msg_id) FROM ledger",
        ),
        (
            "both processed and dead",
            "SELECT count(*) FROM inbox_dead_letters WHERE message_id IN (SELECT message_id FROM inbox_processed_messages)",
        ),
        (
            "difference of balance and bookings",
            "SELECT (SELECT sum(balance) FROM accounts) - (SELECT COALESCE(sum(amount), 0) FROM ledger)",
        ),
    ];
    assert_all_zero(sandbox, &differences).await;
}
