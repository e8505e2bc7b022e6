//! The SQL that says when an ordering key is *blocked*, for counts and lists alike.
//!
//! A key is blocked if its head has failed and others wait. A dead head needs an operator before any later message can
//! run, so it counts even while none has arrived. A head that was only postponed or scheduled has not failed.

use crate::db::driver::dialect::Dialect;
use crate::db::driver::table_names::TableNames;
use crate::db::tables::outbox::OutboxSize;
use crate::db::values::status::MessageStatus::{Pending, Processing, Stopped, Waiting};
use crate::db::values::status::{IS_CLAIMED, IS_NOT_OVER};

/// The number of retries to search for heads, which is the cap of every count.
pub(in crate::db) const MAX_RETRIES: u64 = OutboxSize::MAX_COUNT;

/// Since when a row has been failing without using up attempts, as a circuit breaker's probe does.
const UNCOUNTED: &str = "CASE WHEN last_error IS NOT NULL AND requested_until IS NULL THEN delayed_since END AS uncounted_since";

/// Returns the expression for when the message in the outer row `head` first failed, or NULL if it has not.
fn failed_since(tables: &TableNames) -> String {
    format!(
        "COALESCE((SELECT failed.first_failed_at FROM {} AS failed WHERE failed.message_id = head.head_message \
         AND failed.consumer_name = head.head_consumer AND failed.attempts > 0), head.uncounted_since)",
        tables.attempts
    )
}

/// Selects the `id`, `head_consumer`, `head_message`, `head_key` and `since` of the heads that block their keys while
/// they are retried. It searches `limit` retries that meet the `conditions`, each of which is preceded by ` AND `.
pub(in crate::db) fn select_retrying<Db: Dialect>(
    tables: &TableNames,
    conditions: &str,
    limit: u64,
) -> String {
    let table = &tables.messages;
    // Each ORDER BY repeats that of an index. With only a LIMIT, the planner may scan the finished rows instead.
    let [delayed, running] = [
        (
            format!("status = {Pending}"),
            "consumer_name, is_retry, next_attempt_at",
        ),
        (
            format!("{IS_CLAIMED} AND status = {Processing}"),
            "claimed_at",
        ),
    ]
    .map(|(status, order)| {
        format!(
            "SELECT * FROM (SELECT id, consumer_name AS head_consumer, message_id AS head_message, \
             ordering_key AS head_key, {UNCOUNTED} FROM {table} WHERE {status} AND is_retry = 1{conditions} \
             ORDER BY {order} LIMIT {limit}) AS sample"
        )
    });
    format!(
        "SELECT * FROM (SELECT id, head_consumer, head_message, head_key, {since} AS since \
             FROM ({delayed} UNION ALL {running}) AS head WHERE head_key IS NOT NULL \
             AND (SELECT id FROM {followers} LIMIT 1) IS NOT NULL \
         ) AS heads WHERE since IS NOT NULL",
        since = failed_since(tables),
        followers = waiting_behind::<Db>(tables, "head.head_consumer"),
    )
}

/// Returns the condition that the key of a waiting row is blocked.
pub(in crate::db) fn is_blocked<Db: Dialect>(tables: &TableNames) -> String {
    let table = &tables.messages;
    // To find the head of a row, MySQL would read and sort all rows of its key.
    if !Db::HAS_PARTIAL_INDEXES {
        return format!(
            "(consumer_name, ordering_key) IN (SELECT head_consumer, head_key FROM ( \
                 SELECT head_consumer, head_key FROM ({}) AS retrying \
                 UNION SELECT consumer_name, ordering_key FROM {table} WHERE status = {Stopped}) AS blocking)",
            select_retrying::<Db>(tables, "", MAX_RETRIES)
        );
    }
    format!(
        "1 = (SELECT CASE WHEN head_status = {Stopped} \
             OR (head_status < {Waiting} AND head_is_retry = 1 AND {} IS NOT NULL) THEN 1 ELSE 0 END {})",
        failed_since(tables),
        from_first_of_key(table, ""),
    )
}

/// Returns the SQL from `FROM` on, for the first row with the outer row's key that also meets `and_condition`.
fn from_first_of_key(table: &str, and_condition: &str) -> String {
    // The subquery renames its columns, so that `consumer_name` and `ordering_key` are those of the outer row.
    format!(
        "FROM (SELECT id AS head_id, consumer_name AS head_consumer, message_id AS head_message, \
             ordering_key AS head_key, status AS head_status, is_retry AS head_is_retry, {UNCOUNTED} \
             FROM {table} WHERE {IS_NOT_OVER}{and_condition}) AS head \
         WHERE head_consumer = consumer_name AND head_key = ordering_key ORDER BY head_status, head_id LIMIT 1"
    )
}

/// Returns the expression for the stored id of the head that a row waits behind, or NULL if it does not wait for one.
pub(in crate::db) fn head_message(table: &str) -> String {
    let is_head = format!(" AND status IN ({Pending}, {Processing}, {Stopped})");
    let from = from_first_of_key(table, &is_head);
    format!("CASE WHEN status = {Waiting} THEN (SELECT head_message {from}) END")
}

/// Returns the SQL that follows `FROM .. AS head CROSS JOIN`, for the rows behind the head of each `head.head_key`.
pub(in crate::db) fn followers<Db: Dialect>(
    tables: &TableNames,
    consumer: &str,
    limit: u64,
) -> String {
    let rows = waiting_behind::<Db>(tables, consumer);
    // With a plain join, PostgreSQL may choose a plan that reads other keys' rows.
    match Db::HAS_LATERAL {
        true => format!("LATERAL (SELECT next_attempt_at FROM {rows} LIMIT {limit}) AS follower"),
        false => rows,
    }
}

/// Returns the SQL that follows `FROM`, in the form in which each planner reads only the rows of `head.head_key`.
fn waiting_behind<Db: Dialect>(tables: &TableNames, consumer: &str) -> String {
    let waits = match Db::HAS_LATERAL {
        true => format!("status >= {Waiting} ORDER BY status, id"),
        false => format!("status = {Waiting}"),
    };
    format!(
        "{} WHERE consumer_name = {consumer} AND ordering_key = head.head_key AND {IS_NOT_OVER} AND {waits}",
        tables.messages_by_key
    )
}
