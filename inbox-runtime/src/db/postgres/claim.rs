//! Claims on PostgreSQL: BEGIN, the insert and the messages' history in one round trip.

use std::time::{Duration, Instant};

use sqlx::{PgConnection, Postgres};

use super::dialect::Statements;
use super::literals::{bytes_of_hex, plain_array, text, texts};
use super::pipeline::{Pipeline, State, text_of};
use super::prepared::Prepared;
use super::session::{BEGIN_TO_READ, between_transactions, push_begin};
use crate::db::claim::{
    AttemptCounts, Claim, ClaimKey, ClaimOutcome, Claiming, Claims, ExistingClaim, NextClaimed,
    StoredAs,
};
use crate::db::dialect::Hex;
use crate::db::driver::{Query, QueryResults, Row, check_depth, garbled, run};
use crate::db::session::Sessions as _;

/// How long a busy session keeps its plans. The failure tables are usually empty, so the plans scan them. After an
/// outage has filled them, every claim would be slow until the next ANALYZE.
const PLAN_LIFETIME: Duration = Duration::from_secs(10);

/// The minimum number of claims between replans, because planning costs as much as several messages.
const CLAIMS_PER_PLAN: u32 = 100;

/// Sleeps briefly and returns a row if a transaction is open. Ignores prepared transactions, which may never end.
const IS_STILL_OPEN: &str = "SELECT pg_sleep(0.02) FROM pg_locks \
     WHERE locktype = 'transactionid' AND transactionid::text = split_part($1, '-', 1) \
     AND mode = 'ExclusiveLock' AND granted AND pid IS NOT NULL";

impl Claiming for Postgres {
    async fn claim(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        claims: &Claims<'_>,
    ) -> sqlx::Result<Vec<ClaimOutcome>> {
        let mut pipeline = between_transactions(conn, statements, state)?;
        push_claims(&mut pipeline, claims);
        let rows = pipeline.run(conn).await?;
        read_claims(state, claims, &rows).ok_or_else(garbled)
    }

    async fn existing(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        keys: &[ClaimKey<'_>],
    ) -> sqlx::Result<Vec<ExistingClaim>> {
        let mut pipeline = Pipeline::new(statements, state);
        push_existing(&mut pipeline, keys);
        read_existing(keys, &pipeline.run(conn).await?).ok_or_else(garbled)
    }

    async fn skip(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        keys: &[ClaimKey<'_>],
        next: Option<&Claims<'_>>,
    ) -> sqlx::Result<(Vec<ExistingClaim>, NextClaimed)> {
        check_depth::<Self>(conn)?;
        let mut pipeline = Pipeline::new(statements, state);
        push_existing(&mut pipeline, keys);
        let rollback = pipeline.push("ROLLBACK");
        if let Some(next) = next {
            push_claims(&mut pipeline, next);
        }
        let results = pipeline.send(conn).await;
        if results.completed < rollback {
            return Err(results.error.unwrap_or_else(garbled));
        }
        let existing = read_existing(keys, &results.rows).ok_or_else(garbled)?;
        Ok((existing, read_next(state, next, results, keys.len())))
    }

    async fn committed_mark(
        conn: &mut PgConnection,
        statements: &Statements,
        state: &mut State,
        key: ClaimKey<'_>,
        awaited: Option<&str>,
    ) -> sqlx::Result<Option<String>> {
        Self::begin(conn, statements, state, BEGIN_TO_READ).await?;
        if let Some(mark) = awaited {
            let is_still_open = || Query::<Self>::new(IS_STILL_OPEN).text(mark);
            while is_still_open().optional(conn).await?.is_some() {}
        }
        let select = statements.sql.committed_mark.text();
        let row = key.query::<Self>(select).optional(conn).await?;
        run::<Self>(conn, "ROLLBACK").await?;
        state.is_open = false;
        row.map(|row| row.text(0)).transpose()
    }
}

/// Adds BEGIN, the claims and their history.
pub(super) fn push_claims(pipeline: &mut Pipeline<'_>, claims: &Claims<'_>) {
    match claims.claims {
        [claim] => {
            push_begin(pipeline, claims.begin, &[]);
            push_one(pipeline, claim);
        }
        many => {
            push_begin(pipeline, claims.begin, pipeline.statements.worker_settings);
            push_many(pipeline, many);
            pipeline.prepare(Prepared::FenceMany);
        }
    }
    // Prepare the fence before the handler runs. If the handler drops the prepared statements, its own fence then fails
    // instead of the next claim.
    pipeline.prepare(Prepared::Fence);
    discard_old_plans(pipeline);
}

fn push_one(pipeline: &mut Pipeline<'_>, claim: &Claim<'_>) {
    let id = text(claim.key.message_id);
    let consumer = text(claim.key.consumer);
    let kind = text(claim.message_type.as_deref());
    let correlation = text(claim.correlation_id.as_deref());
    let hash = Hex(claim.payload_hash.as_bytes());
    pipeline.execute(
        Prepared::Claim,
        format_args!("{id},{consumer},{kind},{correlation},'{hash}'"),
    );
    let history = if claim.is_leased {
        Prepared::LeasedHistory
    } else {
        Prepared::History
    };
    pipeline.execute(history, format_args!("{id},{consumer}"));
}

fn push_many(pipeline: &mut Pipeline<'_>, claims: &[Claim<'_>]) {
    let ids = texts(claims.iter().map(|claim| Some(claim.key.message_id)));
    let consumer = text(claims.first().map(|claim| claim.key.consumer));
    let kinds = texts(claims.iter().map(|claim| claim.message_type.as_deref()));
    let correlations = texts(claims.iter().map(|claim| claim.correlation_id.as_deref()));
    let hashes = plain_array(
        claims
            .iter()
            .map(|claim| Hex(claim.payload_hash.as_bytes())),
    );
    pipeline.execute(
        Prepared::ClaimMany,
        format_args!("{ids},{consumer},{kinds},{correlations},{hashes}"),
    );
    // The claim timeout applies only to the claims.
    let lock_timeout = text(&*pipeline.statements.lock_timeout);
    pipeline.push(format_args!("SET LOCAL lock_timeout = {lock_timeout}"));
    let history = if claims.iter().all(|claim| claim.is_leased) {
        Prepared::LeasedHistoryMany
    } else {
        Prepared::HistoryMany
    };
    pipeline.execute(history, format_args!("{ids},{consumer}"));
}

fn discard_old_plans(pipeline: &mut Pipeline<'_>) {
    let state = &mut *pipeline.state;
    state.claims_since_planned += 1;
    if state.claims_since_planned > CLAIMS_PER_PLAN && state.planned_at.elapsed() > PLAN_LIFETIME {
        state.claims_since_planned = 0;
        state.planned_at = Instant::now();
        pipeline.push("DISCARD PLANS");
    }
}

/// Reads the next claims from a pipeline whose first transaction has ended and returned `rows_before` rows.
pub(super) fn read_next(
    state: &mut State,
    next: Option<&Claims<'_>>,
    results: QueryResults<Postgres>,
    rows_before: usize,
) -> NextClaimed {
    state.is_open = next.is_some();
    let claims = next?;
    Some(results.into_rows().and_then(|rows| {
        let rows = rows.get(rows_before..).unwrap_or_default();
        read_claims(state, claims, rows).ok_or_else(garbled)
    }))
}

/// Reads the claim and history rows. Returns `None` if a row is unexpected.
fn read_claims(
    state: &mut State,
    claims: &Claims<'_>,
    rows: &[Row<Postgres>],
) -> Option<Vec<ClaimOutcome>> {
    state.ctids.clear();
    let mut results = vec![ClaimOutcome::Duplicate; claims.claims.len()];
    for row in rows {
        let (words, id) = text_of(row).split_once("/ ")?;
        let mut words = words.split(' ');
        let position = claims
            .claims
            .binary_search_by_key(&id, |claim| claim.key.message_id);
        match (words.next()?, results.get_mut(position.ok()?)?) {
            ("won", response) => {
                state.ctids.extend([words.next()?, " "]);
                let mark = words.next()?;
                state.set_interruptible(Some(mark));
                *response = ClaimOutcome::Won {
                    counted: AttemptCounts::default(),
                    kept: None,
                    mark: Some(mark.to_owned()),
                };
            }
            ("counted", ClaimOutcome::Won { counted, .. }) => {
                *counted =
                    AttemptCounts::new(words.next()?.parse().ok()?, words.next()?.parse().ok()?);
            }
            ("dead", ClaimOutcome::Won { kept, .. }) => *kept = Some(StoredAs::Dead),
            ("parked", ClaimOutcome::Won { kept, .. }) => *kept = kept.or(Some(StoredAs::Parked)),
            ("counted" | "dead" | "parked", ClaimOutcome::Duplicate) => {}
            _ => return None,
        }
    }
    Some(results)
}

fn push_existing(pipeline: &mut Pipeline<'_>, keys: &[ClaimKey<'_>]) {
    let ids = texts(keys.iter().map(|key| Some(key.message_id)));
    let consumer = text(keys.first().map(|key| key.consumer));
    pipeline.execute(Prepared::Existing, format_args!("{ids},{consumer}"));
}

/// Reads one row for each key. Returns `None` if a row is missing or unexpected.
fn read_existing(keys: &[ClaimKey<'_>], rows: &[Row<Postgres>]) -> Option<Vec<ExistingClaim>> {
    let read = |row| match text_of(row) {
        "absent" => Some(ExistingClaim::Absent),
        other => {
            let (seconds, hash) = other.strip_prefix("exists ")?.split_once(' ')?;
            Some(ExistingClaim::Claim {
                payload_hash: (!hash.is_empty()).then(|| bytes_of_hex(hash)),
                age: Duration::try_from_secs_f64(seconds.parse().unwrap_or(0.0))
                    .unwrap_or_default(),
            })
        }
    };
    rows.get(..keys.len())?.iter().map(read).collect()
}
