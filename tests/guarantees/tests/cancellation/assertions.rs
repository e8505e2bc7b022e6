//! Invariants of the tables after a future is dropped.

use std::fmt::Display;

use inbox_guarantees::{Sandbox, TestDatabase};

/// Asserts that each of `ids` took effect once, and nothing else did. Ids that begin with "dead" or "broken" must have
/// one dead letter instead.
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

/// Asserts that each named query returns 0. Queries are combined, because this runs after each of a thousand drops.
async fn assert_all_zero<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    queries: &[(impl Display, impl Display)],
) {
    for some in queries.chunks(30) {
        let selects: Vec<String> = some
            .iter()
            .map(|(name, sql)| format!("SELECT '{name}' FROM (SELECT 1) one WHERE ({sql}) <> 0"))
            .collect();
        let wrong = sandbox.texts(&selects.join(" UNION ALL ")).await;
        assert_eq!(wrong, [""; 0]);
    }
}

/// Asserts that effects and claims match, that nothing exists twice, and that no message is both processed and
/// dead-lettered. One statement gives a consistent snapshot while work continues.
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
