//! Claims on PostgreSQL. BEGIN, the insert and any history lookup share one round trip.
//!
//! A statement that chooses between the two tables of claims is expensive for a single message. A session therefore
//! remembers the consumer's `partitioned_from`, chooses the table itself, and reads that time again after the insert. It
//! never decreases, so if it is still the same, the table was the right one. Otherwise the claim is repeated.

use std::collections::HashMap;
use std::fmt::Display;

use inbox_core::__internal::Isolation;
use sqlx::{Postgres, Row as _};

use super::dialect::Statements;
use super::durability::{push_commit, record_server};
use super::literals::{bytes_of_hex, epoch_seconds, hex_of, plain_array, text, texts, times};
use super::pipeline::{Pipeline, State, str_at, transaction_of};
use super::prepared::Prepared;
use super::procedure::{Procedure, may_be_unusable};
use super::session::{begin_to_read, between_transactions, push_bare_begin, push_begin_unchecked};
use crate::db::database::{Backend, Claiming, Partitioning as _};
use crate::db::driver::dialect::time_literal;
use crate::db::driver::query::{Query, QueryResults, Row, check_depth, out_of_sync, run};
use crate::db::tables::claim::{
    AttemptCounts, Claim, ClaimKey, ClaimMark, ClaimOutcome, Claims, ExistingClaim, HistoryLookup,
    NextClaimed, StoredAs, Won, read_watermark, select,
};

/// The lock timeout of a shared transaction. The server takes a second to detect a deadlock.
const SHARED_LOCK_TIMEOUT: &str = "5ms";

/// Sleeps briefly and returns a row if a transaction is open. Ignores prepared transactions, which may never end.
const IS_STILL_OPEN: &str = "SELECT pg_sleep(0.02) FROM pg_locks \
     WHERE locktype = 'transactionid' AND transactionid = xid($1::text::xid8) \
     AND mode = 'ExclusiveLock' AND granted AND pid IS NOT NULL";

/// Waits for the end of a transaction that has made distributed claims, and returns no row.
const AWAIT_DISTRIBUTED: &str = "SELECT WHERE pg_advisory_xact_lock($1) IS NULL";

impl Claiming for Postgres {
    async fn claim(
        backend: &mut Backend<Self>,
        claims: &Claims<'_>,
    ) -> sqlx::Result<Vec<ClaimOutcome>> {
        // This repeats at most once, because the server then chooses the table, or the claim is sent as text.
        loop {
            let mut pipeline = between_transactions(backend)?;
            let procedure = procedure_for(pipeline.statements, claims);
            let sent = push_claims(&mut pipeline, claims);
            let results = pipeline.send().await;
            if let (Some(procedure), Some(error)) = (procedure, &results.error)
                && procedure.forget_if_unusable(error)
            {
                continue;
            }
            if let Some(outcomes) = sent.read(&mut backend.state, results) {
                return outcomes;
            }
        }
    }

    async fn adopt_claim(backend: &mut Backend<Self>) -> sqlx::Result<ClaimMark> {
        let mark = ClaimMark::random();
        // The claim has already identified the transaction if it inserted a row or is distributed.
        if backend.state.transaction == 0 {
            backend.state.set_interruptible(Some(mark.nonce));
            let mut pipeline = Pipeline::new(backend);
            let adopt = &pipeline.statements.sql.adopt_claim;
            let adopt = pipeline.push(adopt.fill(&[("nonce", &mark.nonce.to_string())]));
            pipeline.writable = Some(adopt);
            let results = pipeline.run().await?;
            let row = results.rows_of(adopt).first().ok_or_else(out_of_sync)?;
            backend.state.transaction = transaction_of(row)?;
        }
        Ok(ClaimMark {
            transaction: backend.state.transaction,
            ..mark
        })
    }

    async fn existing(
        backend: &mut Backend<Self>,
        keys: &[ClaimKey<'_>],
    ) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
        let mut pipeline = Pipeline::new(backend);
        let existing = push_existing(&mut pipeline, keys);
        read_existing(keys, pipeline.run().await?.rows_of(existing))
    }

    async fn skip(
        backend: &mut Backend<Self>,
        keys: &[ClaimKey<'_>],
        next: Option<&Claims<'_>>,
    ) -> sqlx::Result<(Vec<Option<ExistingClaim>>, NextClaimed)> {
        check_depth(&backend.tx)?;
        backend.state.set_interruptible(None);
        let mut pipeline = Pipeline::new(backend);
        let existing = push_existing(&mut pipeline, keys);
        pipeline.extend(
            pipeline
                .statements
                .distributed()
                .map(|citus| citus.barrier(keys)),
        );
        let commit = push_commit(&mut pipeline);
        let next = next.map(|next| push_claims(&mut pipeline, next));
        let results = pipeline.send().await;
        if results.completed() < commit {
            return Err(results.error.unwrap_or_else(out_of_sync));
        }
        let existing = read_existing(keys, results.rows_of(existing))?;
        backend.state.is_open = next.is_some();
        record_server(&mut backend.state, &results, commit);
        Ok((
            existing,
            next.and_then(|next| next.read(&mut backend.state, results)),
        ))
    }

    async fn committed_nonce(
        backend: &mut Backend<Self>,
        key: ClaimKey<'_>,
        awaited: Option<ClaimMark>,
    ) -> sqlx::Result<Option<i64>> {
        begin_to_read(backend).await?;
        let (conn, statements) = backend.parts();
        if let Some(mark) = awaited {
            let select = statements
                .distributed()
                .map_or(IS_STILL_OPEN, |_| AWAIT_DISTRIBUTED);
            let is_still_open = || Query::<Self>::new(select).integer(mark.transaction);
            while is_still_open().optional(conn).await?.is_some() {}
        }
        let row = select::<Self>(conn, &statements.tables, key, "claim_nonce").await?;
        run::<Self>(conn, "ROLLBACK").await?;
        backend.state.is_open = false;
        // A claim that was imported by hand has no nonce, and no transaction has the nonce 0.
        row.map(|row| Ok(row.optional_integer(0)?.unwrap_or(0)))
            .transpose()
    }
}

/// The claims in a pipeline, and the positions of their statements.
pub(super) struct SentClaims<'a> {
    group: Claims<'a>,
    mark: ClaimMark,
    insert: usize,
    history: Option<usize>,
    heads: Option<usize>,
    boundaries: Option<usize>,
    /// The statement that identifies the transaction. The statements for one claim do that themselves, except on
    /// Citus.
    claimed: Option<usize>,
    calls_procedure: bool,
}

/// Adds BEGIN, the claims and, if any of them needs it, their history.
pub(super) fn push_claims<'a>(pipeline: &mut Pipeline<'_>, group: &Claims<'a>) -> SentClaims<'a> {
    let (claims, mark) = (group.claims, ClaimMark::random());
    pipeline.state.set_interruptible(Some(mark.nonce));
    let procedure = procedure_for(pipeline.statements, group);
    match procedure {
        Some(_) => push_bare_begin(pipeline, group.begin),
        None => push_begin_unchecked(pipeline, group.begin),
    }
    let lock_timeout = text(group.fails_on_lock.then_some(SHARED_LOCK_TIMEOUT));
    if group.fails_on_lock {
        pipeline.push(format_args!("SET LOCAL lock_timeout = {lock_timeout}"));
    }
    let distributed = pipeline.statements.distributed();
    if let Some(citus) = &pipeline.statements.citus
        && (group.fails_on_lock || distributed.is_some())
    {
        pipeline.push(citus.sql.spread_lock_timeout.text());
    }
    let timed = group.timed();
    let single = push_one(pipeline, group, procedure, mark.nonce);
    let insert = single.unwrap_or_else(|| push_many(pipeline, claims, timed.is_some(), mark.nonce));
    if let Some(citus) = distributed {
        pipeline.extend(citus.lock_keys(claims));
        pipeline.extend(timed.map(|oldest| citus.lock_watermark(oldest)));
    }
    let ids = || {
        texts(
            claims
                .iter()
                .map(|claim| Some(claim.key.message_id.encoded())),
        )
    };
    let consumer = text(claims.first().map(|claim| claim.key.consumer));
    let history = group.reads_history().then(|| {
        let ids = ids();
        let parked = claims.iter().any(|it| it.lookup != HistoryLookup::Failures);
        pipeline.execute_by_index(Prepared::History, format_args!("{ids},{consumer},{parked}"))
    });
    let keys = group.kept_keys();
    let heads = (!keys.is_empty()).then(|| {
        let keys = texts(keys.iter().copied().map(Some));
        pipeline.execute_by_index(Prepared::Head, format_args!("{consumer},{keys}"))
    });
    // Prepare the fence before the handler runs. If the handler drops the prepared statements, its own fence then fails
    // instead of the next claim.
    pipeline.prepare(Prepared::Fence);
    if claims.iter().any(|claim| claim.is_leased) {
        pipeline.prepare(Prepared::FenceForLeases);
    }
    let claimed = (single.is_none() || distributed.is_some()).then(|| {
        let ids: &dyn Display = if history.is_some() { &"NULL" } else { &ids() };
        pipeline.execute(
            Prepared::Claimed,
            format_args!("{lock_timeout},{ids},{consumer}"),
        )
    });
    // A single duplicate is not checked. It writes nothing, unless a rerun adopts its claim.
    pipeline.writable = Some(claimed.unwrap_or(insert));
    // This comes last, so that it sees any purge that has deleted a claim or a discarded dead letter.
    let boundaries = timed.map(|_| pipeline.execute(Prepared::Boundaries, consumer));
    SentClaims {
        group: *group,
        boundaries,
        mark,
        insert,
        history,
        heads,
        claimed,
        calls_procedure: procedure.is_some(),
    }
}

/// Returns the procedure if it can make the settings and the claim of this group.
fn procedure_for<'s>(statements: &'s Statements, group: &Claims<'_>) -> Option<&'s Procedure> {
    let fits =
        matches!(group.claims, [claim] if !claim.key.has_created_at()) && !group.fails_on_lock;
    statements
        .procedure
        .as_ref()
        .filter(|it| fits && it.is_usable())
}

/// Adds the insert of a single claim, unless the group needs [`push_many`].
fn push_one(
    pipeline: &mut Pipeline<'_>,
    group: &Claims<'_>,
    procedure: Option<&Procedure>,
    nonce: i64,
) -> Option<usize> {
    let [claim] = group.claims else { return None };
    let id = text(claim.key.message_id.encoded());
    let consumer = text(claim.key.consumer);
    let kind = text(claim.message_type.as_deref());
    let correlation = text(claim.correlation_id.as_deref());
    let hash = hex_of(&claim.payload_hash);
    let values = format_args!(r"{id},{consumer},{kind},{correlation},E'\\x{hash}',{nonce}");
    let Some(created_at) = claim.key.created_at else {
        let Some(procedure) = procedure else {
            return Some(pipeline.execute(Prepared::Claim, values));
        };
        let call = procedure.call(values, pipeline.statements.timeouts_of(group.begin));
        return call.fold(None, |_, statement| Some(pipeline.push(statement)));
    };
    // Only `claim_timed` protects an old snapshot from the purge, and finds the shard of a distributed claim.
    if group.begin.isolation != Isolation::ReadCommitted
        || pipeline.statements.distributed().is_some()
    {
        return None;
    }
    let statement = match *pipeline.state.partitioned_from.get(claim.key.consumer)? {
        Some(from) if created_at >= from => Prepared::ClaimPartitioned,
        _ => Prepared::ClaimUnpartitioned,
    };
    let time = epoch_seconds(created_at);
    Some(pipeline.execute(statement, format_args!("{values},{time}")))
}

fn push_many(
    pipeline: &mut Pipeline<'_>,
    claims: &[Claim<'_>],
    has_created_at: bool,
    nonce: i64,
) -> usize {
    let consumer = text(claims.first().map(|claim| claim.key.consumer));
    let ids = texts(
        claims
            .iter()
            .map(|claim| Some(claim.key.message_id.encoded())),
    );
    let kinds = texts(claims.iter().map(|claim| claim.message_type.as_deref()));
    let correlations = texts(claims.iter().map(|claim| claim.correlation_id.as_deref()));
    let hashes = plain_array(claims.iter().map(|it| hex_of(&it.payload_hash)));
    let values = format_args!("{ids},{consumer},{kinds},{correlations},{hashes},'{nonce}'");
    if has_created_at {
        let times = times(claims.iter().map(|claim| claim.key.created_at));
        // Without a forced generic plan, the server plans this statement again for every small group.
        pipeline.execute_on_claims(Prepared::ClaimTimed, format_args!("{values},{times}"))
    } else {
        pipeline.execute(Prepared::ClaimMany, values)
    }
}

impl SentClaims<'_> {
    /// Returns the outcomes in the order of the claims, and notes the new transaction in `state`. Returns `None` if
    /// the claims must be repeated in another transaction.
    pub(super) fn read(self, state: &mut State, results: QueryResults<Postgres>) -> NextClaimed {
        if self.calls_procedure && results.error.as_ref().is_some_and(may_be_unusable) {
            return None;
        }
        match self.has_moved(state, &results) {
            Ok(true) => None,
            Ok(false) => Some(self.outcomes(state, results)),
            Err(error) => Some(Err(error)),
        }
    }

    /// Returns `true` if the session's `partitioned_from` may be outdated, and forgets it. Notes it if there is none.
    fn has_moved(&self, state: &mut State, results: &QueryResults<Postgres>) -> sqlx::Result<bool> {
        let (Some(at), Some(key)) = (self.boundaries, self.group.timed()) else {
            return Ok(false);
        };
        let known = &mut state.partitioned_from;
        let row = results.rows_of(at).first();
        let current = row.map_or(Ok(None), |row| row.optional_time(1))?;
        let has_moved = match (known.get(key.consumer), &results.error) {
            (Some(from), None) => *from != current,
            (Some(_), Some(error)) => Postgres::is_missing_partition(error),
            (None, None) => {
                known.insert(key.consumer.to_owned(), current);
                false
            }
            (None, Some(_)) => false,
        };
        if has_moved {
            known.remove(key.consumer);
        }
        Ok(has_moved)
    }

    fn outcomes(
        mut self,
        state: &mut State,
        results: QueryResults<Postgres>,
    ) -> sqlx::Result<Vec<ClaimOutcome>> {
        let results = results.checked()?;
        let identity = results.rows_of(self.claimed.unwrap_or(self.insert));
        let mut has_dead_letter = false;
        match identity {
            [row] => {
                self.mark.transaction = transaction_of(row)?;
                has_dead_letter =
                    self.history.is_none() && row.0.try_get::<Option<bool>, _>(1)? == Some(true);
            }
            [] if self.claimed.is_none() => {}
            _ => return Err(out_of_sync()),
        }
        state.transaction = self.mark.transaction;
        state.has_read_history = self.history.is_some();

        let won = ClaimOutcome::without_history(self.mark, has_dead_letter);
        let mut outcomes = vec![ClaimOutcome::Duplicate; self.group.claims.len()];
        for row in results.rows_of(self.insert) {
            match &mut outcomes[..] {
                // A procedure also returns a row for a duplicate.
                [_] if self.claimed.is_none() && self.mark.transaction == 0 => {}
                [only] => *only = won,
                all => *self.outcome_of(row, all)? = won,
            }
        }
        for row in self.history.map_or(&[][..], |at| results.rows_of(at)) {
            if let ClaimOutcome::Won(Won { counted, kept, .. }) =
                self.outcome_of(row, &mut outcomes)?
            {
                match str_at(row, 1)? {
                    "dead" => *kept = Some(StoredAs::Dead),
                    "parked" => *kept = kept.or(Some(StoredAs::Parked)),
                    _ => *counted = AttemptCounts::new(row.integer(2)?, row.integer(3)?),
                }
            }
        }
        if let Some(at) = self.heads {
            self.group.apply_heads(results.rows_of(at), &mut outcomes)?;
        }
        if let Some(at) = self.boundaries {
            let watermark = read_watermark(results.rows_of(at))?;
            self.group.apply_watermark(watermark, &mut outcomes);
        }
        Ok(outcomes)
    }

    /// Returns the outcome of the message whose id is in the row's first column.
    fn outcome_of<'o>(
        &self,
        row: &Row<Postgres>,
        outcomes: &'o mut [ClaimOutcome],
    ) -> sqlx::Result<&'o mut ClaimOutcome> {
        let id = str_at(row, 0)?;
        let position = self
            .group
            .claims
            .binary_search_by_key(&id, |it| it.key.message_id.encoded());
        let outcome = position.ok().and_then(|at| outcomes.get_mut(at));
        outcome.ok_or_else(out_of_sync)
    }
}

fn push_existing(pipeline: &mut Pipeline<'_>, keys: &[ClaimKey<'_>]) -> usize {
    if let Some(select) = select_existing(pipeline.statements, keys) {
        return pipeline.push(select);
    }
    let ids = texts(keys.iter().map(|key| Some(key.message_id.encoded())));
    let consumer = text(keys.first().map(|key| key.consumer));
    pipeline.execute_by_index(Prepared::Existing, format_args!("{ids},{consumer}"))
}

/// Returns a SELECT of the existing claims under these keys, if any may be in a partition or on another node.
pub(super) fn select_existing(statements: &Statements, keys: &[ClaimKey<'_>]) -> Option<String> {
    match statements.distributed() {
        Some(citus) => Some(citus.find_claims(&statements.tables, keys)),
        None => keys
            .iter()
            .any(ClaimKey::has_created_at)
            .then(|| select_timed(statements, keys)),
    }
}

fn select_timed(statements: &Statements, keys: &[ClaimKey<'_>]) -> String {
    let ids = texts(keys.iter().map(|key| Some(key.message_id.encoded())));
    let consumer = text(keys.first().map(|key| key.consumer));
    let created = || keys.iter().map(|key| key.created_at);
    statements.sql.existing_timed.fill(&[
        ("ids", &ids.to_string()),
        ("consumer", &consumer.to_string()),
        ("times", &times(created())),
        (
            "first",
            &time_literal::<Postgres>(created().flatten().min()),
        ),
        ("last", &time_literal::<Postgres>(created().flatten().max())),
    ])
}

pub(super) fn read_existing(
    keys: &[ClaimKey<'_>],
    rows: &[Row<Postgres>],
) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
    let mut found = HashMap::with_capacity(rows.len());
    for row in rows {
        let hash = str_at(row, 1)?;
        let claim = ExistingClaim {
            payload_hash: (!hash.is_empty()).then(|| bytes_of_hex(hash)).transpose()?,
            message_type: row.optional_text(3)?,
            age: row.optional_age(2)?.unwrap_or_default(),
        };
        found.insert(str_at(row, 0)?, claim);
    }
    let existing = |key: &ClaimKey<'_>| found.remove(key.message_id.encoded());
    Ok(keys.iter().map(existing).collect())
}
