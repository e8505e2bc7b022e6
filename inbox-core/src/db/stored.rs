//! Messages that wait in the database: parked for their next attempt, or to be replayed.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use sqlx::Connection as _;

use super::claim::{BY_KEY, ClaimKey, KEY_COLUMNS};
use super::dialect::{Dialect, list};
use super::driver::{Query, Row};
use super::time::moment;
use crate::message::{Envelope, InvalidDocument};

/// The table of messages that wait in the database.
///
/// A row is pending until it is due, then leased to one worker, and deleted when the message is done. A lease is no
/// lock: whoever loses it may still be at work, and then the claim of the message decides.
pub trait MessageStore: Dialect {
    /// Parks a message for `delay`, in the open transaction. A row of its key that is pending or leased stays as it is.
    fn store_message(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        message: &WaitingMessage<'_>,
        delay: Duration,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            let values = format!("VALUES ($1, $2, $3, $4, $5, {})", Self::now_plus("$6"));
            message
                .key
                .query::<Self>(insert::<Self>(statements, &values))
                .text(message.source)
                .text(message.envelope.to_document().as_str())
                .bytes(&message.envelope.payload)
                .integer(delay.as_micros())
                .execute(conn)
                .await?;
            Ok(())
        }
    }

    /// The payload of the message that is pending or leased under a key.
    fn waiting_payload(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        key: ClaimKey<'_>,
    ) -> impl Future<Output = sqlx::Result<Option<Vec<u8>>>> + Send {
        async move {
            let messages = &Self::table_names(statements).messages;
            let select =
                format!("SELECT payload FROM {messages} WHERE {BY_KEY} AND status <> 'done'");
            let row = key.query::<Self>(select).optional(conn).await?;
            row.map(|row| row.bytes(0)).transpose()
        }
    }

    /// Leases messages whose lease has run out, then those that are due. Commits by itself.
    fn lease(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        terms: &LeaseTerms<'_>,
    ) -> impl Future<Output = sqlx::Result<Vec<LeasedMessage>>> + Send;

    /// The database's time, and how long until the next message of these consumers is due: zero if one is due now,
    /// `None` if none waits.
    fn next_due(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        consumers: &[&str],
    ) -> impl Future<Output = sqlx::Result<(SystemTime, Option<Duration>)>> + Send {
        async move {
            let select = Query::<Self>::new(format!(
                "SELECT {now}, (SELECT {due} FROM {messages} \
                 WHERE status = 'pending' AND {of_consumers} ORDER BY next_attempt_at LIMIT 1)",
                due = Self::epoch_microseconds("next_attempt_at"),
                now = Self::epoch_microseconds(Self::CURRENT_TIME),
                messages = Self::table_names(statements).messages,
                of_consumers = of_consumers(1, consumers),
            ));
            let select = consumers.iter().copied().fold(select, Query::id);
            let row = autocommit(conn, statements, select).await?.pop();
            let row = row.ok_or(sqlx::Error::RowNotFound)?;
            let (now, due) = (
                moment(row.integer(0)?),
                row.optional_integer(1)?.map(moment),
            );
            Ok((
                now,
                due.map(|due| due.duration_since(now).unwrap_or_default()),
            ))
        }
    }

    /// Moves to the present what was parked or leased more than `tolerance` in the future, by a clock that has been
    /// set back since: the message is due, the lease begins anew. Commits by itself.
    fn redate(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        tolerance: Duration,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            let messages = &Self::table_names(statements).messages;
            let (now, future) = (Self::CURRENT_TIME, Self::now_plus("$1"));
            let is_misdated = format!("stored_at > {future} OR claimed_at > {future}");
            let query = |text: String| Query::<Self>::new(text).integer(tolerance.as_micros());
            // Reads first, because on MySQL and SQLite an UPDATE takes locks even if it finds nothing.
            let any = query(format!(
                "SELECT 1 FROM {messages} WHERE {is_misdated} LIMIT 1"
            ));
            if autocommit(conn, statements, any).await?.is_empty() {
                return Ok(());
            }
            let update = query(format!(
                "UPDATE {messages} SET stored_at = {now}, next_attempt_at = {now}, \
                     claimed_at = CASE WHEN claimed_at IS NOT NULL THEN {now} END \
                 WHERE {is_misdated}"
            ));
            autocommit(conn, statements, update).await.map(drop)
        }
    }

    /// Makes a consumer's parked messages due now: those that are wakeable and last failed more than `age` ago. Takes
    /// a thousand at most, and returns whether there may be more. Commits by itself.
    fn wake(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        consumer: &str,
        age: Duration,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        const AT_ONCE: usize = 1000;
        async move {
            let (tables, now) = (Self::table_names(statements), Self::CURRENT_TIME);
            let (messages, attempts) = (&tables.messages, &tables.attempts);
            // Read first: an UPDATE with this join would lock what workers write.
            let select = Query::<Self>::new(format!(
                "SELECT waiting.id FROM {messages} AS waiting JOIN {attempts} AS failed USING ({KEY_COLUMNS}) \
                 WHERE consumer_name = $1 AND status = 'pending' AND next_attempt_at > {now} \
                 AND is_wakeable = 1 AND last_failed_at <= {} LIMIT {AT_ONCE}",
                Self::now_plus("-$2"),
            ));
            let select = select.id(consumer).integer(age.as_micros());
            let rows = autocommit(conn, statements, select).await?;
            let ids = rows.iter().map(|row| row.integer(0));
            let ids = ids.collect::<sqlx::Result<Vec<i64>>>()?;
            if !ids.is_empty() {
                let update = Query::<Self>::new(format!(
                    "UPDATE {messages} SET next_attempt_at = {now} WHERE id IN ({})",
                    list(&ids, i64::to_string)
                ));
                autocommit(conn, statements, update.uncached()).await?;
            }
            Ok(ids.len() == AT_ONCE)
        }
    }

    /// Deletes messages that are done, unless somebody else has taken over their lease. Commits by itself.
    fn remove(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        leases: &[Lease],
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            let messages = &Self::table_names(statements).messages;
            for lease in leases {
                let delete = Query::<Self>::new(format!(
                    "DELETE FROM {messages} WHERE id = $1 AND claim_token = $2"
                ));
                let delete = delete.integer(lease.row).text(&*lease.token);
                autocommit(conn, statements, delete).await?;
            }
            Ok(())
        }
    }

    /// Ends a lease: the message is due again after `delay`. Commits by itself.
    fn release(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        lease: &Lease,
        delay: Duration,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            let update = Query::<Self>::new(format!(
                "UPDATE {messages} SET status = 'pending', stored_at = {now}, next_attempt_at = {due}, \
                     claimed_at = NULL, claimed_by = NULL, claim_token = NULL \
                 WHERE id = $1 AND claim_token = $2",
                messages = Self::table_names(statements).messages,
                now = Self::CURRENT_TIME,
due = Self::now_plus("$3"),
            ))
            .integer(lease.row)
            .text(&*lease.token)
            .integer(delay.as_micros());
            autocommit(conn, statements, update).await.map(drop)
        }
    }
}

/// A message to park.
#[derive(Debug, Clone, Copy)]
pub struct WaitingMessage<'a> {
    /// Consumer and id.
    pub key: ClaimKey<'a>,
    /// The source that delivered it.
    pub source: &'a str,
    /// The message.
    pub envelope: &'a Envelope,
}

/// What is leased, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct LeaseTerms<'a> {
    /// The consumers whose messages are leased; `""` stands for those that go to whoever takes their type.
    pub consumers: &'a [&'a str],
    /// Who leases them, for people who look at the table.
    pub worker: &'a str,
    /// After what time a lease has run out.
    pub duration: Duration,
    /// How many at most.
    pub most: usize,
}

/// A lease of one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The row.
    pub row: i64,
    /// What no other lease of it has.
    pub token: String,
}

/// A message leased to one worker.
pub struct LeasedMessage {
    /// Its lease.
    pub lease: Lease,
    /// The consumer it is for; empty: whoever takes its type.
    pub consumer: String,
    /// The id under which that consumer claims it.
    pub message_id: String,
    /// The source that delivered it first.
    pub source: String,
    /// The message; an error when somebody changed what was stored.
    pub envelope: Result<Envelope, InvalidDocument>,
    /// Its payload as stored.
    pub payload: Bytes,
    /// Whether an earlier lease ran out, so that an attempt may have begun before.
    pub is_taken_over: bool,
    /// For how long it has been in the database.
    pub waited: Duration,
}

impl fmt::Debug for LeasedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeasedMessage")
            .field("lease", &self.lease)
            .field("consumer", &self.consumer)
            .field("message_id", &self.message_id)
            .field("source", &self.source)
            .field("envelope", &self.envelope)
            .field("is_taken_over", &self.is_taken_over)
            .finish_non_exhaustive()
    }
}

/// The parts from which each database makes its statement for [`MessageStore::lease`].
pub(super) struct Leasing<'a> {
    terms: &'a LeaseTerms<'a>,
    /// Selects the ids of messages whose lease has run out. Apart from `due`, because each has its own index.
    pub(super) expired: String,
    /// Selects the ids of messages that are due.
    pub(super) due: String,
    /// The assignments that lease a row.
    pub(super) set_leased: String,
    /// The columns that [`Leasing::read`] expects.
    pub(super) columns: String,
}

impl<'a> Leasing<'a> {
    pub(super) fn new<Db: Dialect>(messages: &str, terms: &'a LeaseTerms<'a>) -> Self {
        let now = Db::CURRENT_TIME;
        let of_consumers = of_consumers(5, terms.consumers);
        Self {
            terms,
            expired: format!(
                "SELECT id FROM {messages} WHERE status = 'processing' AND {} \
                 AND {of_consumers} ORDER BY claimed_at LIMIT $2",
                Db::has_come("claimed_at", &Db::now_plus("-$3")),
            ),
            due: format!(
                "SELECT id FROM {messages} WHERE status = 'pending' AND {} \
                 AND {of_consumers} ORDER BY next_attempt_at LIMIT $2",
                Db::has_come("next_attempt_at", now),
            ),
            columns: format!(
                "id, claim_token, consumer_name, message_id, source, headers, payload, ({}) - ({})",
                Db::epoch_microseconds(now),
                Db::epoch_microseconds("stored_at"),
            ),
            set_leased: format!(
                "status = 'processing', claimed_at = {now}, claimed_by = $4, claim_token = $1"
            ),
        }
    }

    pub(super) fn new_token() -> String {
        format!("{:032x}", fastrand::u128(..))
    }

    /// Binds a statement made of the parts: `$1` is the token, `$2` how many may join those `leased` so far.
    pub(super) fn query<Db: Dialect>(
        &self,
        text: String,
        token: &'a str,
        leased: usize,
    ) -> Query<'a, Db> {
        let query = Query::new(text)
            .text(token)
            .integer(self.terms.most.saturating_sub(leased))
            .integer(self.terms.duration.as_micros())
            .text(self.terms.worker);
        self.terms.consumers.iter().copied().fold(query, Query::id)
    }

    pub(super) fn read<Db: Dialect>(
        row: &Row<Db>,
        is_taken_over: bool,
    ) -> sqlx::Result<LeasedMessage> {
        let payload = Bytes::from(row.bytes(6)?);
        Ok(LeasedMessage {
            lease: Lease {
                row: row.integer(0)?,
                token: row.text(1)?,
            },
            consumer: row.text(2)?,
            message_id: row.text(3)?,
            source: row.text(4)?,
            envelope: Envelope::from_document(&row.text(5)?, payload.clone()),
            payload,
            is_taken_over,
            waited: Duration::from_micros(row.integer(7)?),
        })
    }
}

/// The statement that inserts `values` as a pending message. It replaces only a row that is done.
pub(super) fn insert<Db: Dialect>(statements: &Db::Statements, values: &str) -> String {
    let messages = &Db::table_names(statements).messages;
    let changes = [
        ("source", "excluded.source"),
        ("headers", "excluded.headers"),
        ("payload", "excluded.payload"),
        ("stored_at", Db::CURRENT_TIME),
        ("next_attempt_at", "excluded.next_attempt_at"),
        ("claimed_at", "NULL"),
        ("claimed_by", "NULL"),
        ("claim_token", "NULL"),
        ("status", "'pending'"),
    ];
    let is_done = format!("{messages}.status = 'done'");
    format!(
        "INSERT INTO {messages} ({KEY_COLUMNS}, source, headers, payload, next_attempt_at) {values} {}",
        Db::on_conflict(messages, KEY_COLUMNS, &changes, &is_done)
    )
}

/// Runs a statement by itself. Behind a pooler, only a transaction prepares and executes it on the same session.
pub(super) async fn autocommit<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    query: Query<'_, Db>,
) -> sqlx::Result<Vec<Row<Db>>> {
    if !Db::is_behind_pooler(statements) {
        return query.all(conn).await;
    }
    let mut tx = conn.begin().await?;
    let rows = query.all(&mut tx).await?;
    tx.commit().await?;
    Ok(rows)
}

/// The condition for consumers that are bound from parameter `first` on.
fn of_consumers(first: usize, consumers: &[&str]) -> String {
    let parameters = list(first..first + consumers.len(), |n| format!("${n}"));
    format!("consumer_name IN ({parameters})")
}
