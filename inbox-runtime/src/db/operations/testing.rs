//! The test kit's queries on its own tables: finding unfinished work, reading outcomes and advancing time.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::schema::{TableKind, Tables};

use crate::db::database::InboxDatabase;
use crate::db::driver::dialect::{Dialect, age, list};
use crate::db::driver::query::{Query, all_rows, one_row, run};
use crate::db::driver::rows::rows;
use crate::db::driver::table_names::TableNames;
use crate::db::tables::claim::{self, ClaimKey};
use crate::db::values::dead_letter::DeadLetterReason;
use crate::db::values::letter_status::{IS_BLOCKING, IS_OPEN_LETTER};
use crate::db::values::status::MessageStatus::{Done, Pending};

rows! {
    /// The test kit's tables on one connection. Its methods need no transaction.
    TestRows
}

/// The messages that count as due when their time has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Due {
    All,
    /// Those that have not been delayed or replayed.
    New,
}

/// A snapshot of the unfinished work in the messages table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkLeft {
    /// Whether a message is leased, or has ended without its ordering key having advanced yet.
    pub(crate) has_leases: bool,
    /// Whether there is work for the reaper.
    pub(crate) has_stale: bool,
    /// The time until the next message is due, or zero if one is due now.
    pub(crate) next_due: Option<Duration>,
}

/// The state of one message for one consumer.
#[derive(Debug, Clone)]
pub(crate) struct MessageState {
    /// The error text of its open dead letter.
    pub(crate) dead_letter: Option<String>,
    /// Whether it was processed.
    pub(crate) is_claimed: bool,
    /// Its last counted failure.
    pub(crate) failure: Option<String>,
}

impl<Db: Dialect> TestRows<'_, Db> {
    pub(crate) async fn drop_tables(
        conn: &mut Db::Connection,
        tables: &Tables,
    ) -> sqlx::Result<()> {
        for &kind in TableKind::ALL {
            let table = Db::quoted_table(tables, kind);
            run::<Db>(conn, format!("DROP TABLE IF EXISTS {table}")).await?;
        }
        for statement in Db::drop_other_objects(tables) {
            run::<Db>(conn, statement).await?;
        }
        Ok(())
    }

    pub(crate) async fn unfinished(&mut self, due: Due) -> sqlx::Result<WorkLeft> {
        let is_pending = match due {
            Due::All => &format!("status = {Pending}"),
            Due::New => &format!("status = {Pending} AND is_retry = 0"),
        };
        let first = |condition: &str| {
            let (messages, until) = (&self.tables.messages, until::<Db>("next_attempt_at"));
            format!("(SELECT min({until}) FROM {messages} WHERE {condition})")
        };
        let [lease, due] = ["claimed_at IS NOT NULL", is_pending].map(first);
        let row =
            one_row::<Db>(self.conn, format!("SELECT {lease} AS lease, {due} AS due")).await?;
        let (lease, due) = (row.optional_integer("lease")?, row.optional_integer("due")?);
        Ok(WorkLeft {
            has_leases: lease.is_some(),
            has_stale: lease.is_some_and(|left| left <= 0),
            next_due: due.map(|left| Duration::from_micros(left.try_into().unwrap_or(0))),
        })
    }

    /// Returns the rows that wait only for their time, oldest first.
    ///
    /// It leaves out a replay that is older than a done row of its key, which must not be [made new](Self::make_new).
    /// The search for the key's head would skip it, and start a second message.
    pub(crate) async fn pending(&mut self) -> sqlx::Result<Vec<i64>> {
        let messages = &self.tables.messages;
        let select = format!(
            "SELECT id FROM {messages} AS head WHERE status = {Pending} AND NOT EXISTS ( \
                 SELECT 1 FROM {messages} AS later WHERE later.consumer_name = head.consumer_name \
                 AND later.ordering_key = head.ordering_key AND later.id > head.id AND later.status = {Done} \
             ) ORDER BY id"
        );
        let rows = all_rows::<Db>(self.conn, select).await?;
        rows.iter().map(|row| row.integer(0)).collect()
    }

    /// Makes a pending row due and [new](Due::New), so that it can run without the other retries.
    pub(crate) async fn make_new(&mut self, row: i64) -> sqlx::Result<()> {
        let (messages, past) = (&self.tables.messages, Db::now_plus("-1000"));
        let update = format!(
            "UPDATE {messages} SET is_retry = 0, next_attempt_at = {past} WHERE id = {row} AND status = {Pending}"
        );
        run::<Db>(self.conn, update).await
    }

    pub(crate) async fn state(&mut self, key: ClaimKey<'_>) -> sqlx::Result<MessageState> {
        const KEY: &str = "WHERE message_id = $1 AND consumer_name = $2";
        let select = Query::<Db>::new(format!(
            "SELECT (SELECT failure FROM {} {KEY} AND reason <> 'invalid_created_at' \
             AND ({IS_OPEN_LETTER} OR {IS_BLOCKING}) ORDER BY id DESC LIMIT 1) AS dead_letter, \
             (SELECT last_failure FROM {} {KEY} AND attempts > 0) AS last_failure",
            self.tables.dead_letters, self.tables.attempts,
        ));
        let row = select
            .id(key.message_id.encoded())
            .id(key.consumer)
            .one(self.conn)
            .await?;
        let claim = claim::select::<Db>(self.conn, self.tables, key, "1").await?;
        Ok(MessageState {
            dead_letter: row.optional_text("dead_letter")?,
            is_claimed: claim.is_some(),
            failure: row.optional_failure("last_failure")?,
        })
    }

    /// Returns the error text of the latest dead letter with this reason.
    pub(crate) async fn last_dead_letter(
        &mut self,
        reason: DeadLetterReason,
    ) -> sqlx::Result<Option<String>> {
        let select = format!(
            "SELECT (SELECT failure FROM {} WHERE reason = '{}' ORDER BY last_failed_at DESC, id DESC LIMIT 1)",
            self.tables.dead_letters,
            reason.as_str(),
        );
        Query::<Db>::new(select)
            .one(self.conn)
            .await?
            .optional_text(0)
    }

    /// Simulates the passing of `time` by moving timestamps back. This works because every decision about time compares
    /// a row with the database's clock.
    pub(crate) async fn age(&mut self, time: Duration) -> sqlx::Result<()> {
        let tables = self.tables;
        for (table, columns) in [
            (
                &tables.limits,
                &["written_at", "turn_after", "held_until", "expires_at"][..],
            ),
            (&tables.limit_waits, &["place", "written_at", "due_at"]),
        ] {
            let changes = list(columns, |column| {
                format!("{column} = {column} - {}", time.as_micros())
            });
            run::<Db>(self.conn, format!("UPDATE {table} SET {changes}")).await?;
        }
        // Update the messages last, because they may run as soon as they are due.
        for (table, columns) in [
            (&tables.attempts, &["first_failed_at", "last_failed_at"][..]),
            (&tables.outbox, &["next_attempt_at"]),
            // The kit's only reports that count time are those of the rate limits.
            (&tables.reports, &["written_at"]),
            (
                &tables.messages,
                &["stored_at", "received_at", "not_before", "next_attempt_at"],
            ),
        ] {
            let changes = list(columns, |column| {
                let earlier =
                    Db::now_plus(&format!("({} - {})", until::<Db>(column), time.as_micros()));
                format!("{column} = CASE WHEN {column} IS NOT NULL THEN {earlier} END")
            });
            run::<Db>(self.conn, format!("UPDATE {table} SET {changes}")).await?;
        }
        Ok(())
    }

    /// Makes a permit of each rate limit available.
    pub(crate) async fn forget_rate_limits(&mut self) -> sqlx::Result<()> {
        let TableNames {
            limits,
            limit_waits,
            reports,
            ..
        } = self.tables;
        let deletes = format!(
            "DELETE FROM {limits}; DELETE FROM {limit_waits}; DELETE FROM {reports} WHERE kind = 'rate_limit'"
        );
        run::<Db>(self.conn, deletes).await
    }

    /// Expires all leases, such as those that a crashed process left.
    pub(crate) async fn expire_leases(&mut self) -> sqlx::Result<()> {
        let (
            TableNames {
                messages, steps, ..
            },
            past,
        ) = (self.tables, Db::now_plus("-1000"));
        for update in [
            format!("UPDATE {steps} SET leased_until = {past}"),
            format!("UPDATE {messages} SET next_attempt_at = {past} WHERE claimed_at IS NOT NULL"),
        ] {
            run::<Db>(self.conn, update).await?;
        }
        Ok(())
    }
}

impl<Db: InboxDatabase> TestRows<'_, Db> {
    /// Describes the connection's settings, temporary tables and locks. `statements` is the SQL that handlers have run.
    pub(crate) async fn session_state(
        &mut self,
        statements: &str,
    ) -> sqlx::Result<BTreeSet<String>> {
        let select = Query::<Db>::new(Db::SESSION_STATE).text(statements);
        let rows = select.uncached().all(self.conn).await?;
        rows.iter()
            .filter_map(|row| row.optional_text(0).transpose())
            .collect()
    }
}

/// Returns an expression for the microseconds until `time`.
fn until<Db: Dialect>(time: &str) -> String {
    format!("-({})", age::<Db>(time))
}
