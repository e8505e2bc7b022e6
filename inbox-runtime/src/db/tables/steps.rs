//! The results of external calls. A row without a result is a lease, which stops other copies from making the call.
//!
//! Such a row stays after its lease has ended, because a call that failed may still have had its effect. A message with
//! any row here has *begun*, and must keep its consumer and id, from which its idempotency keys are derived.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use inbox_core::__internal::{PayloadHash, StepResult, StoredId};

use super::claim::{BY_KEY, ClaimKey, KEY_COLUMNS};
use crate::db::database::{Backend, Connecting};
use crate::db::driver::begin::Begin;
use crate::db::driver::dialect::{Dialect, list};
use crate::db::driver::query::{Driver, Query, Row, all_rows};
use crate::db::values::user_data::read_step_result;

/// The condition for a step that is leased with the token `$3`.
const IS_OURS: &str = "result IS NULL AND leased_by = $3";

/// The lease under which one attempt makes its external calls.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StepLease {
    token: u64,
    pub(in crate::db) duration: Duration,
}

impl StepLease {
    /// Creates a unique lease that expires after `duration` unless it is renewed.
    pub(crate) fn new(duration: Duration) -> Self {
        let token = fastrand::u64(..);
        Self { token, duration }
    }

    pub(in crate::db) fn token(self) -> String {
        format!("{:016x}", self.token)
    }

    /// Returns the state of a step that has no result, and is leased with this token.
    pub(in crate::db) fn state_if_held_by(self, token: &str) -> StepState {
        match token == self.token() {
            true => StepState::Leased,
            false => StepState::Busy,
        }
    }

    pub(in crate::db) fn until<Db: Dialect>(self) -> String {
        Db::now_plus(&self.duration.as_micros().to_string())
    }
}

/// A request to lease a step, or to store its result.
#[derive(Debug)]
pub(crate) struct StepWrite {
    pub(crate) key: StepKey,
    pub(crate) lease: StepLease,
    /// The result to store, with the hash of the message's payload.
    pub(crate) result: Option<(StepResult, PayloadHash)>,
}

impl StepWrite {
    pub(crate) fn result_size(&self) -> usize {
        self.result
            .as_ref()
            .map_or(0, |(result, _)| result.json.len())
    }
}

/// The writes that share a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StepGroup<'a> {
    pub(crate) begin: &'a Begin,
    pub(crate) writes: &'a [&'a StepWrite],
    /// Whether to fail at a lock as soon as the database can, even if it would round the timeout up.
    pub(crate) fails_on_lock: bool,
}

impl StepGroup<'_> {
    pub(in crate::db) fn has_results(&self) -> bool {
        self.writes.iter().any(|it| it.result.is_some())
    }
}

/// Commits a group with statements of their own for each write.
pub(in crate::db) async fn write_rowwise<Db: Connecting>(
    backend: &mut Backend<Db>,
    group: &StepGroup<'_>,
) -> sqlx::Result<Vec<StepState>> {
    Db::begin(backend, group.begin).await?;
    let ((conn, statements), mut states) = (backend.parts(), Vec::new());
    for write in group.writes {
        let mut rows = StepRows::<Db>::new(conn, statements, write.key.message());
        states.push(rows.write(write).await?);
    }
    Db::commit(backend).await.and(Ok(states))
}

/// The state of a step after a [`StepWrite`].
#[derive(Debug)]
pub(crate) enum StepState {
    /// An attempt has made the call. The first stored result wins.
    Completed {
        result: StepResult,
        /// The hash of that attempt's payload, which differs if the id was reused.
        payload_hash: Option<Vec<u8>>,
    },
    /// This attempt holds the lease and may make the call.
    Leased,
    /// Another attempt is making the call.
    Busy,
}

impl StepState {
    /// Reads a row that starts with the columns `result`, `payload_hash` and `leased_by`.
    pub(in crate::db) fn read<Db: Driver>(row: &Row<Db>, lease: StepLease) -> sqlx::Result<Self> {
        Ok(match row.optional_bytes(0)?.map(read_step_result) {
            Some(result) => Self::Completed {
                result,
                payload_hash: row.optional_bytes(1)?,
            },
            None => lease.state_if_held_by(&row.text(2)?),
        })
    }
}

/// The steps of one message, in the open transaction.
pub(crate) struct StepRows<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    table: &'c str,
    key: ClaimKey<'c>,
}

impl<'c, Db: Dialect> StepRows<'c, Db> {
    pub(crate) fn new(
        conn: &'c mut Db::Connection,
        statements: &'c Db::Statements,
        key: ClaimKey<'c>,
    ) -> Self {
        let table = &Db::table_names(statements).steps;
        Self { conn, table, key }
    }

    /// Returns `true` if an external call for this message is in progress.
    pub(crate) async fn is_leased(&mut self, max_lease: Duration) -> sqlx::Result<bool> {
        let select = format!(
            "SELECT 1 FROM {} WHERE {BY_KEY} AND result IS NULL AND NOT ({}) LIMIT 1",
            self.table,
            is_expired::<Db>(max_lease)
        );
        Ok(self.query(select).optional(self.conn).await?.is_some())
    }

    /// Leases a step, unless it has a result or another attempt holds its lease. Stores a result even without the lease.
    async fn write(&mut self, write: &StepWrite) -> sqlx::Result<StepState> {
        let (step, lease) = (&*write.key.step, write.lease);
        let Some((result, hash)) = &write.result else {
            return self.lease(step, lease).await;
        };
        if let Some(stored) = self.store(step, result, hash).await? {
            return Ok(stored);
        }
        // Another attempt was first, or the row is gone. This finds that attempt's result, or else creates the row.
        let state = self.lease(step, lease).await?;
        Ok(self.store(step, result, hash).await?.unwrap_or(state))
    }

    async fn lease(&mut self, step: &str, lease: StepLease) -> sqlx::Result<StepState> {
        let (token, mut rows) = (lease.token(), Vec::new());
        for sql in lease_sql::<Db>(self.table, lease, ["$1", "$2", "$3", "$4"]) {
            rows = self
                .query(sql)
                .id(step)
                .text(&*token)
                .all(self.conn)
                .await?;
        }
        StepState::read(rows.first().ok_or(sqlx::Error::RowNotFound)?, lease)
    }

    /// Stores a result with one UPDATE. Returns `None` if the row has a result, or is gone.
    async fn store(
        &mut self,
        step: &str,
        result: &StepResult,
        payload_hash: &PayloadHash,
    ) -> sqlx::Result<Option<StepState>> {
        let update = format!(
            "UPDATE {} SET result = $4, payload_hash = $5, written_at = {} \
             WHERE {BY_KEY} AND step = $3 AND result IS NULL",
            self.table,
            Db::CURRENT_TIME
        );
        let hash = payload_hash.as_bytes();
        let update = self.query(update).id(step).step_result(result).bytes(hash);
        let is_first = update.execute(self.conn).await? > 0;
        Ok(is_first.then(|| StepState::Completed {
            result: result.clone(),
            payload_hash: Some(hash.to_vec()),
        }))
    }

    /// Extends the lease of the steps that have no result yet.
    pub(crate) async fn renew(&mut self, lease: StepLease) -> sqlx::Result<()> {
        let update = format!(
            "UPDATE {} SET leased_until = {}, written_at = {} WHERE {BY_KEY} AND {IS_OURS}",
            self.table,
            lease.until::<Db>(),
            Db::CURRENT_TIME,
        );
        let token = lease.token();
        let update = self.query(update).text(&*token);
        update.execute(self.conn).await.map(drop)
    }

    /// Ends the lease, so that the next attempt need not wait.
    pub(crate) async fn release(&mut self, lease: StepLease) -> sqlx::Result<()> {
        let (table, long_ago) = (self.table, Db::from_epoch("0"));
        let update =
            format!("UPDATE {table} SET leased_until = {long_ago} WHERE {BY_KEY} AND {IS_OURS}");
        let token = lease.token();
        let update = self.query(update).text(&*token);
        update.execute(self.conn).await.map(drop)
    }

    fn query(&self, text: String) -> Query<'c, Db> {
        let query = self.key.query(text);
        if Db::KEEPS_PLANS {
            query.uncached()
        } else {
            query
        }
    }
}

/// Returns the names of the steps that each of these messages has begun, sorted.
pub(in crate::db) async fn begun_steps<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    keys: &[ClaimKey<'_>],
) -> sqlx::Result<Vec<Vec<String>>> {
    let ids = list(keys, |key| Db::text_literal(key.message_id.encoded()));
    let table = &Db::table_names(statements).steps;
    let select = format!(
        "SELECT {KEY_COLUMNS}, step FROM {table} WHERE message_id IN ({ids}) ORDER BY step"
    );
    let mut begun = vec![Vec::new(); keys.len()];
    for row in all_rows::<Db>(conn, select).await? {
        let (id, consumer) = (row.text(0)?, row.text(1)?);
        let is_own =
            |key: &ClaimKey<'_>| key.message_id.encoded() == id && key.consumer == consumer;
        if let Some(names) = keys
            .iter()
            .position(is_own)
            .and_then(|at| begun.get_mut(at))
        {
            names.push(row.text(2)?);
        }
    }
    Ok(begun)
}

/// Names one step of one message.
#[derive(Debug)]
pub(crate) struct StepKey {
    message_id: String,
    consumer: String,
    step: String,
}

impl StepKey {
    pub(crate) fn new(key: ClaimKey<'_>, step: &str) -> Self {
        Self {
            message_id: key.message_id.encoded().to_owned(),
            consumer: key.consumer.to_owned(),
            step: step.to_owned(),
        }
    }

    /// Returns the message id, the consumer and the step.
    pub(in crate::db) fn parts(&self) -> [&str; 3] {
        [&self.message_id, &self.consumer, &self.step]
    }

    fn message(&self) -> ClaimKey<'_> {
        ClaimKey::new(&self.consumer, StoredId::from_encoded(&self.message_id))
    }
}

/// Returns the numbers of the `steps` that have a result or are leased, so that they would make no call.
pub(in crate::db) async fn without_call<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    steps: &[(usize, &StepKey)],
    max_lease: Duration,
) -> sqlx::Result<Vec<usize>> {
    let (table, is_expired) = (
        &Db::table_names(statements).steps,
        is_expired::<Db>(max_lease),
    );
    // Planning costs more than running, so steps share a SELECT. The server looks up each combination of its lists.
    let selects = Vec::from_iter(steps.chunks(16).map(|steps| {
        let [ids, consumers, names] = [0, 1, 2].map(|part| {
            let values = BTreeSet::from_iter(steps.iter().map(|(_, key)| key.parts()[part]));
            list(values, Db::text_literal)
        });
        format!(
            "SELECT {KEY_COLUMNS}, step FROM {table} WHERE message_id IN ({ids}) AND consumer_name IN ({consumers}) \
             AND step IN ({names}) AND (result IS NOT NULL OR NOT ({is_expired}))"
        )
    }));
    if selects.is_empty() {
        return Ok(Vec::new());
    }
    let mut found = BTreeSet::new();
    for row in all_rows::<Db>(conn, selects.join("; ")).await? {
        found.insert([row.text(0)?, row.text(1)?, row.text(2)?]);
    }
    let steps = steps
        .iter()
        .filter(|(_, key)| found.contains(&key.parts().map(str::to_owned)));
    Ok(steps.map(|(number, _)| *number).collect())
}

/// Returns an upsert that locks a step's row and leases it if possible, and a SELECT for [`StepState::read`].
///
/// The last argument has SQL expressions for the message id, the consumer, the step and the lease's token.
pub(in crate::db) fn lease_sql<Db: Dialect>(
    table: &str,
    lease: StepLease,
    [id, consumer, step, token]: [impl Display; 4],
) -> [String; 2] {
    let (key, now, until) = (
        format!("{KEY_COLUMNS}, step"),
        Db::CURRENT_TIME,
        lease.until::<Db>(),
    );
    let is_free = format!(
        "result IS NULL AND (leased_by = {token} OR {})",
        is_expired::<Db>(lease.duration)
    );
    // MySQL checks the condition again for each change. It stays true, because the token changes first.
    let changes = [
        ("leased_by", "excluded.leased_by"),
        ("leased_until", "excluded.leased_until"),
        ("written_at", "excluded.written_at"),
    ];
    [
        format!(
            "INSERT INTO {table} ({key}, leased_by, leased_until, written_at) \
             VALUES ({id}, {consumer}, {step}, {token}, {until}, {now}) {}",
            Db::on_conflict(table, &key, &changes, &is_free),
        ),
        format!(
            "SELECT result, payload_hash, leased_by FROM {table} WHERE message_id = {id} \
             AND consumer_name = {consumer} AND step = {step}"
        ),
    ]
}

/// A lease that was written in the future counts as expired, because the clock has since been set back.
pub(in crate::db) fn is_expired<Db: Dialect>(max_lease: Duration) -> String {
    let future = Db::now_plus(&max_lease.as_micros().to_string());
    let is_over = Db::is_reached("leased_until", Db::CURRENT_TIME);
    format!("{is_over} OR written_at > {future}")
}
