//! Claims on MariaDB and MySQL. They use literals instead of parameters, so that they share a round trip with XA START,
//! and with the end of the transaction before it.

use std::{iter, slice};

use sqlx::{MySql, MySqlConnection};

use super::dialect::{Statements, binary, seconds};
use super::duplicates;
use super::early_reads::{self, EarlyReads};
use super::errors::{ER_DUP_ENTRY, number};
use super::prepared::inline;
use super::session::{Next, State, Xid};
use super::settings::table_wait;
use crate::db::database::{Backend, Claiming};
use crate::db::driver::begin::MAX_LOCK_WAIT;
use crate::db::driver::dialect::{Dialect as _, list};
use crate::db::driver::query::{QueryResults, Row, all_rows, check_depth, out_of_sync, run};
use crate::db::driver::time::microseconds;
use crate::db::tables::claim::{
    AttemptCounts, Claim, ClaimKey, ClaimMark, ClaimOutcome, Claims, ExistingClaim, HistoryLookup,
    NextClaimed, Won, read_history, read_watermark,
};

/// How many seconds reading a claim waits for the transaction that holds it.
const FIND_WAIT: u64 = 5;

/// Keeps a query well below the smallest usual `max_allowed_packet`.
const LOOKUPS_PER_QUERY: usize = 256;

impl Claiming for MySql {
    async fn claim(
        backend: &mut Backend<Self>,
        claims: &Claims<'_>,
    ) -> sqlx::Result<Vec<ClaimOutcome>> {
        check_depth(&backend.tx)?;
        let mut group = SentClaims::new(backend, claims, false);
        backend.state.record_start(Xid(group.mark.nonce));
        if group.is_early && !group.fits_query() {
            group.early_rows = look_up(backend.tx.conn(), &group.lookups).await?;
        }
        let Next { options, sql, .. } = group.statements(backend, table_wait(claims.begin));
        let set = backend
            .state
            .prepared
            .call(&format!("SET SESSION {options}"), &[]);
        let (conn, text) = (backend.tx.conn(), format!("{set}; {sql}"));
        let results = QueryResults::to(conn, text).await;
        group.read(backend, results).await
    }

    fn known_counts(state: &State) -> Option<AttemptCounts> {
        state.early_reads.as_ref()?.rerun_counts
    }

    async fn adopt_claim(backend: &mut Backend<Self>) -> sqlx::Result<ClaimMark> {
        let conn = backend.tx.conn();
        run::<Self>(conn, set_lock_wait(&backend.state.settings.lock_wait)).await?;
        let Xid(nonce) = backend.state.transaction.ok_or_else(out_of_sync)?;
        Ok(ClaimMark {
            nonce,
            transaction: 0,
        })
    }

    async fn existing(
        backend: &mut Backend<Self>,
        keys: &[ClaimKey<'_>],
    ) -> sqlx::Result<Vec<Option<ExistingClaim>>> {
        let (conn, statements) = backend.parts();
        let rows = look_up(conn, &duplicates::selects(statements, keys)).await?;
        duplicates::read(keys, &rows)
    }

    /// Reading the claims shares a round trip with the rollback and the next claims.
    async fn skip(
        backend: &mut Backend<Self>,
        keys: &[ClaimKey<'_>],
        next: Option<&Claims<'_>>,
    ) -> sqlx::Result<(Vec<Option<ExistingClaim>>, NextClaimed)> {
        check_depth(&backend.tx)?;
        let xid = backend.state.transaction.ok_or_else(out_of_sync)?;
        let mut selects = duplicates::selects(&backend.statements, keys);
        let mut last = selects.split_off(selects.len().saturating_sub(LOOKUPS_PER_QUERY));
        let mut rows = look_up(backend.tx.conn(), &selects).await?;
        last.push(format!("XA END {xid}; XA ROLLBACK {xid}"));
        let (group, next) = next
            .and_then(|next| SentClaims::ahead(backend, next))
            .unzip();
        let ended = backend.end(&last.join("; "), next).await;
        let ended = ended.map_err(|(_, error)| error)?;
        rows.extend(ended.rows);
        let claimed = match group {
            Some(group) => Some(group.read(backend, ended.next).await),
            None => None,
        };
        Ok((duplicates::read(keys, &rows)?, claimed))
    }

    async fn committed_nonce(
        backend: &mut Backend<Self>,
        key: ClaimKey<'_>,
        _awaited: Option<ClaimMark>,
    ) -> sqlx::Result<Option<i64>> {
        let (conn, statements) = backend.parts();
        let wait = set_lock_wait(&FIND_WAIT.to_string());
        run::<Self>(conn, format!("{wait}, lock_wait_timeout = {FIND_WAIT}")).await?;
        let select = key.query::<Self>(statements.sql.committed_nonce.text());
        let row = select.optional(conn).await?;
        run::<Self>(backend.tx.conn(), &backend.state.settings.restore).await?;
        // A claim that was imported by hand has no nonce, and no transaction has the nonce 0.
        row.map(|row| Ok(row.optional_integer(0)?.unwrap_or(0)))
            .transpose()
    }
}

/// The claims of one transaction, between building their SQL and reading its results.
pub(super) struct SentClaims<'a> {
    claims: Claims<'a>,
    mark: ClaimMark,
    lookups: Vec<String>,
    /// Whether the lookups precede the transaction.
    is_early: bool,
    /// Their rows, if they needed queries of their own.
    early_rows: Vec<Row<MySql>>,
    /// The assignments that replace the claims' timeouts with the handler's.
    handler_waits: String,
    /// Whether the first statement returns the echo, and whether any of the messages has a dead letter.
    has_echo: bool,
}

impl<'a> SentClaims<'a> {
    fn new(backend: &Backend<MySql>, claims: &Claims<'a>, is_ahead: bool) -> Self {
        let (statements, settings) = (&backend.statements, &backend.state.settings);
        Self {
            claims: *claims,
            mark: ClaimMark::random(),
            lookups: select_lookups(statements, claims, &vec![true; claims.claims.len()]),
            is_early: early_reads::applies(statements.flavor, claims.begin.isolation),
            early_rows: Vec::new(),
            handler_waits: settings.waits(&settings.lock_wait, table_wait(claims.begin)),
            has_echo: is_ahead || !claims.reads_history(),
        }
    }

    /// Returns the claims with their SQL, if they can share the round trip that ends a transaction.
    pub(super) fn ahead(backend: &mut Backend<MySql>, claims: &Claims<'a>) -> Option<(Self, Next)> {
        // A rerun may adopt a claim, and so not get the handler's timeouts.
        let has_rerun = claims.claims.iter().any(|claim| claim.rerun.is_some());
        if has_rerun || claims.claims.len() >= LOOKUPS_PER_QUERY {
            return None;
        }
        let group = Self::new(backend, claims, true);
        // A commit is never killed, so the server must soon end a wait that follows it.
        let next = group.statements(backend, seconds(MAX_LOCK_WAIT));
        Some((group, next))
    }

    const fn fits_query(&self) -> bool {
        self.lookups.len() <= LOOKUPS_PER_QUERY
    }

    /// Returns the transaction's options, and the statements that follow them. Those wait for a table for `table_wait`
    /// seconds.
    fn statements(&self, backend: &mut Backend<MySql>, table_wait: u64) -> Next {
        let (statements, claims) = (&*backend.statements, &self.claims);
        let State {
            settings, prepared, ..
        } = &mut backend.state;
        let own_waits = settings.own_waits(claims.begin, table_wait);
        // MariaDB can give these to single statements, which saves the SET after the insert. After a duplicate, a group
        // and a rerun still wait for locks, so they need them for the session.
        let is_plain = matches!(claims.claims, [claim] if claim.rerun.is_none());
        let (waits, limit, end_waits) = match statements.flavor.is_mariadb && is_plain {
            true => (
                &self.handler_waits,
                format!("SET STATEMENT {own_waits} FOR "),
                None,
            ),
            false => (
                &own_waits,
                String::new(),
                Some(format!("SET SESSION {}", self.handler_waits)),
            ),
        };
        let mut send = |(sql, values): Statement| match is_plain {
            true => prepared.call(&format!("{limit}{sql}"), &values),
            false => inline(&sql, &values),
        };
        let lookups = if self.fits_query() {
            &*self.lookups
        } else {
            &[]
        };
        // Otherwise they follow all inserts. An earlier snapshot would miss a transaction that one of them waited for.
        let (early, late) = lookups.split_at(if self.is_early { lookups.len() } else { 0 });
        let heads = select_heads(statements, claims);

        let mut all = Vec::from_iter(
            self.has_echo
                .then(|| send(select_echo(statements, claims, self.mark))),
        );
        all.extend(
            heads
                .iter()
                .chain(early)
                .map(|select| format!("{limit}{select}")),
        );
        all.push(format!("XA START {}", Xid(self.mark.nonce)));
        all.push(send(insert(statements, claims.claims, self.mark)));
        all.extend(end_waits.into_iter().chain(late.iter().cloned()));
        Next {
            options: settings.options(claims.begin, waits),
            sql: all.join("; "),
            echo: self.mark.nonce,
        }
    }

    /// Returns the outcomes in the order of the claims. After a duplicate, that can take more statements.
    pub(super) async fn read(
        self,
        backend: &mut Backend<MySql>,
        mut sent: QueryResults<MySql>,
    ) -> sqlx::Result<Vec<ClaimOutcome>> {
        let fits_query = self.fits_query();
        let Self {
            claims,
            mark,
            mut lookups,
            is_early,
            mut early_rows,
            handler_waits,
            has_echo,
        } = self;
        let (claims, count) = (&claims, claims.claims.len());
        let reads_history = claims.reads_history();
        backend.state.record_start(Xid(mark.nonce));
        let (conn, statements) = backend.parts();
        let mut rows = std::mem::take(&mut sent.rows);
        rows.append(&mut early_rows);
        let are_all_won = is_inserted(sent, count)?;
        let mut are_won = vec![are_all_won; count];
        // A duplicate fails the whole statement, so find out which messages are new.
        if !are_all_won && count > 1 {
            // The rows that it has undone leave locks on the ends of the indexes, which would block every other claim.
            let xid = Xid(mark.nonce);
            run::<MySql>(
                conn,
                format!("XA END {xid}; XA ROLLBACK {xid}; XA START {xid}"),
            )
            .await?;
            are_won = insert_new(conn, statements, claims.claims, mark).await?;
            run::<MySql>(conn, format!("SET SESSION {handler_waits}")).await?;
        }
        // The server runs nothing after a failed statement.
        if !(is_early || are_all_won && fits_query) {
            lookups = select_lookups(statements, claims, &are_won);
            rows.extend(look_up(conn, &lookups).await?);
        }
        let count_before = rows.len().checked_sub(lookups.len());
        let (before, found) = rows.split_at(count_before.ok_or_else(out_of_sync)?);
        let (has_dead_letter, heads) = match before {
            [echo, heads @ ..] if has_echo => (echo.flag(1)?, heads),
            heads => (false, heads),
        };
        let mut found = found.iter();
        let mut results = Vec::with_capacity(count);
        let mut rerun_counts = None;
        for is_won in are_won {
            let outcome = match reads_history && (is_won || is_early) {
                true => read_history(found.next().ok_or_else(out_of_sync)?, mark)?,
                false => ClaimOutcome::without_history(mark, has_dead_letter),
            };
            if let ClaimOutcome::Won(Won { counted, .. }) = outcome {
                rerun_counts = Some(counted);
            }
            results.push(if is_won {
                outcome
            } else {
                ClaimOutcome::Duplicate
            });
        }
        let watermark = read_watermark(found.as_slice())?;
        claims.apply_watermark(watermark, &mut results);
        claims.apply_heads(heads, &mut results)?;
        backend.state.early_reads = is_early.then(|| EarlyReads {
            check: early_reads::check(&backend.statements, claims, &results),
            rerun_counts,
        });
        backend
            .state
            .prepared
            .prepare_frequent(backend.tx.conn())
            .await?;
        Ok(results)
    }
}

/// SQL with the parameters `$1`, `$2`, ..., and their values as literals.
type Statement = (String, Vec<String>);

/// Adds a value, and returns its parameter.
fn parameter(values: &mut Vec<String>, value: String) -> String {
    values.push(value);
    format!("${}", values.len())
}

/// Returns the statement that inserts these claims.
fn insert(statements: &Statements, claims: &[Claim<'_>], mark: ClaimMark) -> Statement {
    let text = |text: Option<&str>| match text {
        Some(text) => format!("_utf8mb4 {}", binary(text)),
        None => "NULL".to_owned(),
    };
    let mut values = Vec::new();
    let rows = list(claims, |claim| {
        let columns = [
            binary(claim.key.message_id.encoded()),
            binary(claim.key.consumer),
            text(claim.message_type.as_deref()),
            text(claim.correlation_id.as_deref()),
            binary(claim.payload_hash.as_bytes()),
            mark.nonce.to_string(),
        ];
        let columns = list(columns, |value| parameter(&mut values, value));
        let Some(time) = claim.key.created_at else {
            return format!("({columns}, UTC_TIMESTAMP(6))");
        };
        let time = MySql::from_epoch(&parameter(&mut values, microseconds(time).to_string()));
        format!("({columns}, GREATEST(UTC_TIMESTAMP(6), {time}))")
    });
    (statements.sql.claim.fill(&[("rows", &rows)]), values)
}

/// Inserts each claim with a statement of its own, and returns which were inserted.
///
/// The server skips the rest of a query after a duplicate. So a query starts with one claim, and doubles while all are new.
async fn insert_new(
    conn: &mut MySqlConnection,
    statements: &Statements,
    claims: &[Claim<'_>],
    mark: ClaimMark,
) -> sqlx::Result<Vec<bool>> {
    let (mut are_won, mut size) = (Vec::with_capacity(claims.len()), 1);
    while are_won.len() < claims.len() {
        let next = claims.iter().skip(are_won.len()).take(size);
        let inserts = next.map(|claim| insert(statements, slice::from_ref(claim), mark));
        let inserts = Vec::from_iter(inserts.map(|(sql, values)| inline(&sql, &values)));
        let results = QueryResults::<MySql>::to(conn, inserts.join("; ")).await;
        are_won.extend(iter::repeat_n(true, results.completed()));
        if is_inserted(results, inserts.len())? {
            size = LOOKUPS_PER_QUERY.min(2 * size);
        } else {
            are_won.push(false);
            size = 1;
        }
    }
    Ok(are_won)
}

/// Returns the statement that returns the nonce as the echo, and looks for dead letters unless the history does.
fn select_echo(statements: &Statements, claims: &Claims<'_>, mark: ClaimMark) -> Statement {
    let mut values = Vec::new();
    let echo = parameter(&mut values, format!("'{}'", mark.nonce));
    if claims.reads_history() {
        return (format!("SELECT {echo}, 0"), values);
    }
    let consumer = binary(claims.claims.first().map_or("", |it| it.key.consumer));
    let consumer = parameter(&mut values, consumer);
    let id = |claim: &Claim<'_>| parameter(&mut values, binary(claim.key.message_id.encoded()));
    let ids = list(claims.claims, id);
    let select = &statements.sql.any_dead_letter;
    (
        select.fill(&[("echo", &echo), ("ids", &ids), ("consumer", &consumer)]),
        values,
    )
}

/// Returns the lookups for the heads of the messages' ordering keys. Each returns a row only if it finds one.
fn select_heads(statements: &Statements, claims: &Claims<'_>) -> Vec<String> {
    let head = |key| {
        let consumer = binary(claims.claims.first().map_or("", |it| it.key.consumer));
        statements
            .sql
            .head
            .fill(&[("key", &binary(key)), ("consumer", &consumer)])
    };
    claims.kept_keys().into_iter().map(head).collect()
}

/// Checks the results of SQL that inserts `count` claims. Returns `false` if it inserted none, because one exists.
fn is_inserted(results: QueryResults<MySql>, count: usize) -> sqlx::Result<bool> {
    match results.checked() {
        Ok(results) if results.rows_affected() == count as u64 => Ok(true),
        Ok(_) => Err(out_of_sync()),
        // A failed statement does not abort the transaction.
        Err(error) if number(&error) == Some(ER_DUP_ENTRY) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the statements that read the history of each claim that was won, and then the watermark, if the group needs
/// them. Each returns exactly one row.
fn select_lookups(statements: &Statements, claims: &Claims<'_>, are_won: &[bool]) -> Vec<String> {
    let sql = &statements.sql;
    let mut lookups = Vec::new();
    if claims.reads_history() {
        let precedes_claim = match early_reads::applies(statements.flavor, claims.begin.isolation) {
            true => "TRUE",
            false => "FALSE",
        };
        let won = claims
            .claims
            .iter()
            .zip(are_won)
            .filter(|(_, is_won)| **is_won);
        lookups.extend(won.map(|(claim, _)| {
            let history = match claim.lookup {
                HistoryLookup::Failures => &sql.leased_history,
                HistoryLookup::AnyDeadLetter | HistoryLookup::All => &sql.history,
            };
            let (id, consumer) = (claim.key.message_id.encoded(), claim.key.consumer);
            history.fill(&[
                ("id", &binary(id)),
                ("consumer", &binary(consumer)),
                ("precedes_claim", precedes_claim),
            ])
        }));
    }
    if let Some(key) = claims.timed() {
        lookups.push(
            sql.claim_watermark
                .fill(&[("consumer", &binary(key.consumer))]),
        );
    }
    lookups
}

async fn look_up(conn: &mut MySqlConnection, lookups: &[String]) -> sqlx::Result<Vec<Row<MySql>>> {
    let mut rows = Vec::with_capacity(lookups.len());
    for lookups in lookups.chunks(LOOKUPS_PER_QUERY) {
        rows.extend(all_rows::<MySql>(conn, lookups.join("; ")).await?);
    }
    Ok(rows)
}

fn set_lock_wait(seconds: &str) -> String {
    format!("SET SESSION innodb_lock_wait_timeout = {seconds}")
}
