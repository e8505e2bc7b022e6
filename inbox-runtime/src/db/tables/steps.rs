//! The results of external calls. A row without a result is a lease, which stops other copies from making the call.

use std::time::Duration;

use inbox_core::__private::StepResult;
use inbox_core::PayloadHash;

use super::claim::{BY_KEY, ClaimKey, KEY_COLUMNS};
use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Query;

/// The lease under which one attempt makes its external calls.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StepLease {
    token: u64,
    duration: Duration,
}

impl StepLease {
    /// Creates a unique lease that expires after `duration` unless it is renewed.
    pub(crate) fn new(duration: Duration) -> Self {
        let token = fastrand::u64(..);
        Self { token, duration }
    }

    fn token(self) -> String {
        format!("'{:016x}'", self.token)
    }

    fn until<Db: Dialect>(self) -> String {
        Db::now_plus(&self.duration.as_micros().to_string())
    }
}

/// The state in which an attempt finds a step.
#[derive(Debug)]
pub(crate) enum StepState {
    /// An earlier attempt made the call.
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

    /// Returns a step's stored result, if it has one.
    async fn result(&mut self, step: &str) -> sqlx::Result<Option<StepResult>> {
        Ok(match self.state(step).await? {
            StepState::Completed { result, .. } => Some(result),
            _ => None,
        })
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

    /// Returns the state of a step that this attempt has not leased.
    async fn state(&mut self, step: &str) -> sqlx::Result<StepState> {
        let select = format!(
            "SELECT result, payload_hash FROM {} WHERE {BY_KEY} AND step = $3 AND result IS NOT NULL",
            self.table
        );
        let Some(row) = self.query(select).id(step).optional(self.conn).await? else {
            return Ok(StepState::Busy);
        };
        let json = row.bytes("result")?;
        Ok(StepState::Completed {
            result: StepResult { json },
            payload_hash: row.optional_bytes("payload_hash")?,
        })
    }

    /// Leases a step, unless it has a result or another attempt holds its lease.
    pub(crate) async fn lease(&mut self, step: &str, lease: StepLease) -> sqlx::Result<StepState> {
        self.lock(step, lease).await?;
        let (now, until, token) = (Db::CURRENT_TIME, lease.until::<Db>(), lease.token());
        let is_free = format!(
            "leased_by = {token} OR {}",
            is_expired::<Db>(lease.duration)
        );
        let update = format!(
            "UPDATE {} SET leased_by = {token}, leased_until = {until}, written_at = {now} \
             WHERE {BY_KEY} AND step = $3 AND result IS NULL AND ({is_free})",
            self.table
        );
        if self.query(update).id(step).execute(self.conn).await? > 0 {
            return Ok(StepState::Leased);
        }
        self.state(step).await
    }

    /// Stores a result, even if the lease was lost. The first stored result wins, and is returned.
    pub(crate) async fn store(
        &mut self,
        step: &str,
        lease: StepLease,
        result: &StepResult,
        payload_hash: &PayloadHash,
    ) -> sqlx::Result<StepResult> {
        self.lock(step, lease).await?;
        let update = format!(
            "UPDATE {} SET result = $4, payload_hash = $5, written_at = {} \
             WHERE {BY_KEY} AND step = $3 AND result IS NULL",
            self.table,
            Db::CURRENT_TIME
        );
        let update = self
            .query(update)
            .id(step)
            .bytes(&result.json)
            .bytes(payload_hash.as_bytes());
        if update.execute(self.conn).await? > 0 {
            return Ok(result.clone());
        }
        self.result(step).await?.ok_or(sqlx::Error::RowNotFound)
    }

    /// Extends the lease of the steps that have no result yet.
    pub(crate) async fn renew(&mut self, lease: StepLease) -> sqlx::Result<()> {
        let update = format!(
            "UPDATE {} SET leased_until = {}, written_at = {} WHERE {}",
            self.table,
            lease.until::<Db>(),
            Db::CURRENT_TIME,
            are_incomplete(lease)
        );
        self.query(update).execute(self.conn).await.map(drop)
    }

    /// Releases the lease, so that the next attempt need not wait.
    pub(crate) async fn release(&mut self, lease: StepLease) -> sqlx::Result<()> {
        let delete = format!("DELETE FROM {} WHERE {}", self.table, are_incomplete(lease));
        self.query(delete).execute(self.conn).await.map(drop)
    }

    /// Locks a step's row, and creates it under this lease if it is missing.
    async fn lock(&mut self, step: &str, lease: StepLease) -> sqlx::Result<()> {
        let key = format!("{KEY_COLUMNS}, step");
        let upsert = format!(
            "INSERT INTO {} ({key}, leased_by, leased_until, written_at) VALUES ($1, $2, $3, {}, {}, {}) {}",
            self.table,
            lease.token(),
            lease.until::<Db>(),
            Db::CURRENT_TIME,
            Db::on_conflict(self.table, &key, &[("step", "excluded.step")], "FALSE"),
        );
        self.query(upsert)
            .id(step)
            .execute(self.conn)
            .await
            .map(drop)
    }

    /// Not cached, because a plan made for the empty table would become slow as it grows.
    fn query(&self, text: String) -> Query<'c, Db> {
        self.key.query(text).uncached()
    }
}

/// A lease that was written in the future counts as expired, because the clock has since been set back.
fn is_expired<Db: Dialect>(max_lease: Duration) -> String {
    let future = Db::now_plus(&max_lease.as_micros().to_string());
    let is_over = Db::is_reached("leased_until", Db::CURRENT_TIME);
    format!("{is_over} OR written_at > {future}")
}

fn are_incomplete(lease: StepLease) -> String {
    format!(
        "{BY_KEY} AND result IS NULL AND leased_by = {}",
        lease.token()
    )
}
