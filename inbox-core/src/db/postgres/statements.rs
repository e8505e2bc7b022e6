//! The texts: claims, the proof before a commit, and what their answers say.

use std::fmt::Write as _;
use std::time::Duration;

use sqlx::Postgres;
use sqlx::postgres::PgRow;

use super::dead_letters::DeadLetterStatements;
use super::inspect::{Effective, restore};
use super::literals::{bytes_of_hex, literal, write_array, write_text, write_texts};
use super::session::{Nonce, PostgresGuard, Preparing, Query, garbled};
use super::{CONNECTION_CHECK, DROP_LEFTOVERS, retention, sqlstate, stored};
use crate::db::Isolation;
use crate::db::{
    Claim, ClaimKey, Claimed, Claims, CommitOutcome, Counted, Done, Existing, InboxDatabase as _,
    Kept, Statement, write_hex,
};
use crate::dead_letter::DeadLetterReason;
use crate::tables::{Tables, quoted};

/// A condition that holds for every claim, and by which one seems to cost much.
///
/// The planner would read the whole of the table while that is small, and go on with this plan, however much is written,
/// until somebody analyses the table. The comparisons are never made.
const DEAR: &str = "(claimed.message_id OPERATOR(pg_catalog.<>) '' \
     OR pg_catalog.length(claimed.message_id) OPERATOR(pg_catalog.<) \
     ANY (pg_catalog.array_fill(0, '{1000}'::pg_catalog.int4[])))";

/// Which transaction wrote a claim: its number and when it began. A server that crashed gives the numbers of what it
/// lost again.
const MARK: &str = "pg_catalog.concat(claimed.xmin, '-', \
     pg_catalog.encode(pg_catalog.timestamptz_send(claimed.received_at), 'hex'))";

/// Statement texts and settings of PostgreSQL, resolved at start-up.
#[derive(Debug)]
pub struct PostgresStatements {
    pub(super) trace: Statement,
    pub(super) delete_claim: Statement,
    /// The text before id and consumer of a claim that is withdrawn.
    pub(super) withdraw_step: String,
    pub(super) dead_letters: DeadLetterStatements,
    pub(super) record_failure: Statement,
    pub(super) record_start: Statement,
    pub(super) forget_start: Statement,
    pub(super) stored: stored::StoredStatements,
    /// What claim and fence run as prepared statements of the session.
    claim: String,
    claim_many: String,
    known: String,
    known_many: String,
    fence: String,
    fence_many: String,
    existing: String,
    /// The lock timeout of a session as the pool hands it out.
    lock_timeout: String,
    /// Brings back the role that may read the claims, which a handler may have left for a narrower one.
    pub(super) own_role: String,
    /// States that a commit waits for all commits before it, whatever a handler has changed.
    pub(super) flushing: String,
    /// The text before and after the place of the claim's row.
    forget_failures: (String, String),
    /// The same, where the snapshot of the fence is as old as that of the claim: it sees no dead letter that was kept while the
    /// claim waited, but a row that is there and not in the snapshot is a conflict, and who keeps a letter leaves one.
    meet_failures: (String, String),
    /// Brings settings and role of a session back to what they were when the pool handed it out.
    restore_settings: String,
    /// Brings a session to the state in which every transaction of ours begins.
    pub(super) settle_session: String,
    /// Brings a session back to the state in which the pool gave it to us.
    pub(super) restore_session: String,
    /// The server's own limit on idle transactions, where it has one.
    pub(super) idle_limit: Option<Duration>,
    /// Whether each transaction may have another session of the server.
    pub(super) behind_pooler: bool,
    pub(super) retention: retention::RetentionStatements,
}

impl PostgresStatements {
    pub(super) const fn query(&self, query: Query) -> &String {
        match query {
            Query::Claim => &self.claim,
            Query::ClaimMany => &self.claim_many,
            Query::Known => &self.known,
            Query::KnownMany => &self.known_many,
            Query::Fence => &self.fence,
            Query::FenceMany => &self.fence_many,
            Query::Existing => &self.existing,
        }
    }

    /// Adds the question for what is there under keys of one consumer.
    pub(super) fn write_existing(
        &self,
        text: &mut String,
        guard: &mut PostgresGuard,
        keys: &[ClaimKey<'_>],
        nonce: &Nonce,
    ) -> Result<Preparing, sqlx::Error> {
        let queries = guard.prepared.write_missing(text, self, &[Query::Existing]);
        let preparing = Preparing {
            statements: queries.len(),
            queries,
            settles: false,
        };
        text.extend(["EXECUTE ", guard.prepared.name(Query::Existing)?, "("]);
        write_texts(text, keys.iter().map(|key| Some(key.message_id)));
        write_asker(text, keys.first().map(|key| key.consumer), nonce);
        Ok(preparing)
    }

    /// Adds fence, durability, the forgetting of failures and COMMIT. Answers how many statements they are.
    pub(super) fn write_seal(
        &self,
        text: &mut String,
        guard: &PostgresGuard,
        done: &Done<'_>,
        nonce: &Nonce,
    ) -> Result<usize, sqlx::Error> {
        let (fence, rows) = match done.keys {
            [_] => (Query::Fence, guard.claim_rows.trim_matches(['{', '"', '}'])),
            _ => (Query::FenceMany, guard.claim_rows.as_str()),
        };
        let fence = guard.prepared.name(fence)?;
        text.extend([&self.own_role, "; EXECUTE ", fence, "('", rows, "','"]);
        text.extend([&guard.claimed_by, "','", nonce.as_str(), "'); "]);
        let mut statements = 3;
        if !done.is_durable {
            text.push_str("SET LOCAL synchronous_commit = off; ");
            statements += 1;
        }
        let mut have_failures = done.have_failures;
        if done.isolation != Isolation::ReadCommitted {
            let (before, after) = &self.meet_failures;
            text.extend([before.as_str(), &guard.claim_rows, after]);
            have_failures = true;
            statements += 1;
        }
        if have_failures {
            let (before, after) = &self.forget_failures;
            text.extend([before.as_str(), &guard.claim_rows, after]);
            statements += 1;
        }
        text.push_str("COMMIT");
        Ok(statements)
    }

    /// Adds BEGIN and the claims, and before them what the session has not prepared yet.
    ///
    /// Not when the session is taken from the pool: with the tables away it fails, and that is the claim's to tell.
    pub(super) fn write_claims(
        &self,
        text: &mut String,
        guard: &mut PostgresGuard,
        claims: &Claims<'_>,
        nonce: &Nonce,
    ) -> Preparing {
        let start = text.len();
        let wanted = Query::of_claims(claims.claims.len());
        let queries = guard.prepared.write_missing(text, self, wanted);
        let settles = !guard.is_settled;
        let mut statements = queries.len();
        if settles || !queries.is_empty() {
            // In a transaction of their own: a snapshot before BEGIN would fix the isolation level.
            text.push_str("COMMIT; ");
            statements += 1;
            if !settles {
                // The role of a handler may see no schema.
                text.insert_str(start, &format!("{}; BEGIN; ", self.own_role));
                statements += 2;
            }
        }
        let preparing = Preparing {
            queries,
            statements,
            settles,
        };
        if std::mem::take(&mut guard.is_tidy) {
            text.push_str(claims.begin);
        } else if claims.claims.len() == 1 {
            write_begin(text, &self.restore_settings, claims.begin);
        } else {
            write_begin(text, &self.settle_session, claims.begin);
        }
        if !guard.behind_pooler && guard.plans.are_old() {
            text.push_str("; DISCARD PLANS");
        }
        let name = |query| guard.prepared.name(query).unwrap_or_default();
        let all = claims.claims.iter();
        let ids = all.clone().map(|claim| Some(claim.key.message_id));
        let consumer = all.clone().next().map(|claim| claim.key.consumer);
        text.push_str("; EXECUTE ");
        if let [claim] = claims.claims {
            text.extend([name(Query::Claim), "("]);
            for part in [
                Some(claim.key.message_id),
                consumer,
                claim.message_type.as_deref(),
                claim.correlation_id.as_deref(),
            ] {
                write_text(text, part);
                text.push(',');
            }
            text.push('\'');
            write_hex(text, claim.payload_hash.as_bytes());
            text.extend(["','", nonce.as_str(), "'); EXECUTE ", name(Query::Known)]);
            text.push('(');
            write_text(text, Some(claim.key.message_id));
        } else {
            text.extend([name(Query::ClaimMany), "("]);
            write_texts(text, ids.clone());
            text.push(',');
            write_text(text, consumer);
            text.push(',');
            write_texts(text, all.clone().map(|claim| claim.message_type.as_deref()));
            text.push(',');
            write_texts(
                text,
                all.clone().map(|claim| claim.correlation_id.as_deref()),
            );
            text.push(',');
            write_array(text, all, |text, claim| {
                write_hex(text, claim.payload_hash.as_bytes());
            });
            // Not in the claim: the lock timeout would end between two of them.
            text.extend([",'", nonce.as_str(), "'); SET LOCAL lock_timeout = "]);
            text.extend([
                &self.lock_timeout,
                "; EXECUTE ",
                name(Query::KnownMany),
                "(",
            ]);
            write_texts(text, ids);
        }
        write_asker(text, consumer, nonce);
        preparing
    }

    /// What came of the claims behind the end of a transaction: an error of theirs is theirs alone.
    pub(super) fn judge_next(
        guard: &mut PostgresGuard,
        next: Option<&Claims<'_>>,
        nonce: &Nonce,
        rows: &[PgRow],
        error: Option<sqlx::Error>,
    ) -> Option<Result<Vec<Claimed>, sqlx::Error>> {
        let claims = next?;
        Some(match error {
            Some(error) => Err(error),
            None => Self::judge_claims(guard, claims, nonce, rows),
        })
    }

    /// What the rows of the claims say: one for each that was won, in their order, and behind them what is known of their
    /// messages.
    pub(super) fn judge_claims(
        guard: &mut PostgresGuard,
        claims: &Claims<'_>,
        nonce: &Nonce,
        rows: &[PgRow],
    ) -> Result<Vec<Claimed>, sqlx::Error> {
        guard.step = None;
        guard.claim_rows.clear();
        guard.claim_rows.push('{');
        let mut answers = Vec::with_capacity(claims.claims.len());
        let mut rows = rows.iter().map(|row| nonce.answer(row).ok_or_else(garbled));
        let mut next = rows.next().transpose()?;
        for claim in claims.claims {
            let won = next.and_then(|told| {
                let (claimed, id) = told.split_once(" / ")?;
                let mut parts = claimed.split(' ');
                let place = parts.next().filter(|place| place.starts_with('('))?;
                (id == claim.key.message_id).then_some((place, parts.next()?))
            });
            let Some((place, mark)) = won else {
                answers.push(Claimed::Duplicate);
                continue;
            };
            next = rows.next().transpose()?;
            if guard.claim_rows.len() > 1 {
                guard.claim_rows.push(',');
            }
            guard.claim_rows.extend(["\"", place, "\""]);
            guard.claimed_by.clear();
            guard.claimed_by.push_str(number_of(mark));
            answers.push(Claimed::Won {
                counted: Counted::default(),
                kept: None,
                mark: Some(mark.to_owned()),
            });
        }
        guard.claim_rows.push('}');
        while let Some(told) = next {
            add_known(told, claims.claims, &mut answers).ok_or_else(garbled)?;
            next = rows.next().transpose()?;
        }
        Ok(answers)
    }

    /// What became of a transaction whose COMMIT was not answered: each statement before it answers for itself, so
    /// the number of answers tells which one failed.
    pub(super) fn not_committed(
        &self,
        guard: &mut PostgresGuard,
        answered: usize,
        to_commit: usize,
        error: sqlx::Error,
    ) -> CommitOutcome {
        let from_server = error.as_database_error().is_some();
        match answered {
            // Not even a server that went away ran COMMIT when the proof before it was not answered. Without a
            // word from the server it may have run all of it.
            0 | 1 if from_server => match sqlstate(&error).as_deref() {
                // in_failed_sql_transaction
                Some("25P02") => CommitOutcome::Aborted,
                // division_by_zero: no such row, no proof
                Some("22012") => CommitOutcome::Gone,
                // invalid_sql_statement_name: this is another session, so the transaction has ended
                Some("26000") if guard.behind_pooler => CommitOutcome::Gone,
                _ => CommitOutcome::Unproven(error),
            },
            // The claim is in this transaction, so it could write: only its handler can have ended that. The same
            // goes for a statement timeout.
            n if n + 1 < to_commit
                && matches!(sqlstate(&error).as_deref(), Some("25006" | "57014")) =>
            {
                CommitOutcome::Unproven(error)
            }
            // serialization_failure: its transaction is open still, and is rolled back like one whose COMMIT was refused.
            n if n + 1 < to_commit && sqlstate(&error).as_deref() == Some("40001") => {
                CommitOutcome::Refused(error)
            }
            n if n + 1 < to_commit && from_server => CommitOutcome::Failed(error),
            n if n + 1 == to_commit && Postgres::is_known_rollback(&error) => {
                guard.is_open = false;
                CommitOutcome::Refused(error)
            }
            _ => CommitOutcome::Unknown(error),
        }
    }

    pub(super) fn new(
        tables: &Tables,
        schema: &str,
        effective: &Effective,
        checks_connection: bool,
    ) -> Self {
        let qualified = |name: &str| format!("{}.{}", quoted(schema), quoted(name));
        let processed = qualified(tables.processed_name());
        let dead_letters = qualified(tables.dead_letters_name());
        let attempts = qualified(tables.attempts_name());
        let messages = qualified(tables.messages_name());
        let key = "message_id = $1 AND consumer_name = $2";

        let restore_settings = restore(effective);
        let mut kept_settings = vec![("default_transaction_read_only", "on")];
        if checks_connection {
            kept_settings.push(("client_connection_check_interval", CONNECTION_CHECK));
        }
        let mut settle_session = restore_settings.clone();
        for (name, value) in &kept_settings {
            let _ = write!(settle_session, "; SET {name} = '{value}'");
        }
        // Prepared statements stay, the driver knows them.
        let restore_session = format!(
            "{restore_settings}; {DROP_LEFTOVERS}; SELECT pg_advisory_unlock_all(); DISCARD SEQUENCES"
        );
        let insert = format!(
            "INSERT INTO {processed} AS claimed (message_id, consumer_name, message_type, correlation_id, payload_hash)"
        );
        // Advisory locks that a handler left to its session would stay for as long as the worker has work. The id comes last, as
        // anything can stand in it.
        let won = |settings: &str| {
            format!(
                "ON CONFLICT (message_id, consumer_name) DO NOTHING \
                 RETURNING pg_catalog.concat_ws(' ', $6, claimed.ctid, {MARK}, \
                 pg_catalog.pg_advisory_unlock_all(){settings}, '/', claimed.message_id)",
            )
        };
        // Behind the claim, with a snapshot of its own: a claim may have waited for the transaction in which a dead letter was
        // kept, and would not see that letter.
        let known = |ids: &str| {
            let row = format!(
                "WHERE message_id OPERATOR(pg_catalog.=) {ids} AND consumer_name OPERATOR(pg_catalog.=) $2"
            );
            format!(
                "SELECT pg_catalog.concat_ws(' ', $3, attempts, starts, '-', message_id) FROM {attempts} {row} \
                 UNION ALL SELECT pg_catalog.concat_ws(' ', $3, '0 0 dead', message_id) FROM {dead_letters} {row} \
                 AND replayed_at IS NULL \
                 AND reason OPERATOR(pg_catalog.<>) ALL ('{{{escaped},{collision}}}'::pg_catalog.text[]) \
                 UNION ALL SELECT pg_catalog.concat_ws(' ', $3, '0 0 parked', message_id) FROM {messages} {row} \
                 AND status OPERATOR(pg_catalog.<>) 'done'",
                escaped = DeadLetterReason::HandlerCommitted,
                collision = DeadLetterReason::Collision,
            )
        };
        // The rows are there, in the versions that the transaction of the claims made, and it is the one that is open;
        // nothing else answers 1. Names are qualified: a handler's search path is still in force. A handler may also have
        // changed the durability of the commit, and what the session goes back to when the next handler rolls back: to a session
        // that writes without a transaction of ours.
        let fence = |proof: &str, places: &str| {
            format!(
                "SELECT pg_catalog.concat_ws(' ', $3, 1 OPERATOR(pg_catalog./) {proof}, \
                 pg_catalog.set_config('synchronous_commit', {durability}, true), \
                 pg_catalog.set_config('default_transaction_read_only', 'on', false)) \
                 FROM {processed} AS claimed WHERE claimed.ctid OPERATOR(pg_catalog.=) {places} \
                 AND claimed.xmin OPERATOR(pg_catalog.=) $2 \
                 AND claimed.xmin OPERATOR(pg_catalog.=) pg_catalog.pg_current_xact_id()::pg_catalog.xid AND {DEAR}",
                durability = literal(&effective.synchronous_commit),
            )
        };
        // One claim also makes the settings; statements of their own would cost more. The lock timeout is for the claim alone and
        // ends with it (a duplicate ends the transaction).
        let mut settings = format!(
            ", pg_catalog.set_config('lock_timeout', {}, true)",
            literal(&effective.lock_timeout)
        );
        for (name, value) in kept_settings {
            let _ = write!(
                settings,
                ", pg_catalog.set_config('{name}', '{value}', false)"
            );
        }
        Self {
            claim: format!(
                "{insert} VALUES ($1, $2, $3, $4, pg_catalog.decode($5, 'hex')) {}",
                won(&settings)
            ),
            // In the order of the arrays. Here and below, the planner does not see how many an array has: below ten it would
            // plan anew each time.
            claim_many: format!(
                "{insert} SELECT claim.id, $2, claim.type, claim.correlation, pg_catalog.decode(claim.hash, 'hex') \
                     FROM ROWS FROM (pg_catalog.unnest((SELECT $1)), pg_catalog.unnest((SELECT $3)), \
                     pg_catalog.unnest((SELECT $4)), pg_catalog.unnest((SELECT $5))) \
                     AS claim (id, type, correlation, hash) {}",
                won("")
            ),
            known: known("$1"),
            known_many: known("ANY ((SELECT $1)::pg_catalog.text[])"),
            lock_timeout: literal(&effective.lock_timeout),
            fence: fence("pg_catalog.count(*)", "$1"),
            fence_many: fence(
                "(pg_catalog.count(*) OPERATOR(pg_catalog.=) pg_catalog.cardinality($1))::pg_catalog.int4",
                "ANY ((SELECT $1)::pg_catalog.tid[])",
            ),
            // No join, for which the planner would read the whole table while that is small. Advisory locks are freed here too:
            // while duplicates come, no claim is won.
            existing: format!(
                "SELECT pg_catalog.concat_ws(' ', $3, COALESCE((SELECT pg_catalog.concat_ws(' ', '1', \
                     pg_catalog.encode(claimed.payload_hash, 'hex')) FROM {processed} AS claimed \
                     WHERE claimed.message_id OPERATOR(pg_catalog.=) asked.id \
                     AND claimed.consumer_name OPERATOR(pg_catalog.=) $2 AND {DEAR}), '0')), \
                     pg_catalog.pg_advisory_unlock_all() \
                     FROM pg_catalog.unnest((SELECT $1)) WITH ORDINALITY AS asked (id, place) ORDER BY asked.place",
            ),
            own_role: effective.own_role.clone(),
            flushing: format!(
                "SET LOCAL synchronous_commit = {}; ",
                literal(match effective.synchronous_commit.as_str() {
                    "off" => "on",
                    other => other,
                })
            ),
            forget_failures: (
                format!(
                    "DELETE FROM {attempts} AS counted USING {processed} AS claimed \
                     WHERE counted.message_id OPERATOR(pg_catalog.=) claimed.message_id \
                     AND counted.consumer_name OPERATOR(pg_catalog.=) claimed.consumer_name \
                     AND claimed.ctid OPERATOR(pg_catalog.=) ANY ('"
                ),
                "'::pg_catalog.tid[]); ".to_owned(),
            ),
            meet_failures: (
                format!(
                    "INSERT INTO {attempts} (message_id, consumer_name, attempts, last_failure) \
                     SELECT message_id, consumer_name, 0, '' FROM {processed} \
                     WHERE ctid OPERATOR(pg_catalog.=) ANY ('"
                ),
                "'::pg_catalog.tid[]) ON CONFLICT DO NOTHING; ".to_owned(),
            ),
            trace: Statement::new(format!(
                "SELECT {MARK} FROM {processed} AS claimed WHERE {key}"
            )),
            delete_claim: Statement::new(format!("DELETE FROM {processed} WHERE {key}")),
            withdraw_step: format!(
                "DELETE FROM {processed} WHERE (message_id, consumer_name) OPERATOR(pg_catalog.=) ("
            ),
            dead_letters: DeadLetterStatements::new(tables, schema),
            record_failure: Statement::new(format!(
                "INSERT INTO {attempts} AS counted (message_id, consumer_name, attempts, last_failure) \
                 VALUES ($1, $2, 1, $3) ON CONFLICT (message_id, consumer_name) DO UPDATE SET \
                 attempts = counted.attempts + 1, starts = greatest(counted.starts - $4, 0), last_failed_at = now(), \
                 last_failure = excluded.last_failure RETURNING attempts + starts"
            )),
            record_start: Statement::new(format!(
                "INSERT INTO {attempts} AS counted (message_id, consumer_name, attempts, starts, last_failure) \
                 SELECT $1, $2, 0, 1, '' WHERE $3::integer IS NULL OR $3 > 1 \
                 ON CONFLICT (message_id, consumer_name) DO UPDATE SET starts = counted.starts + 1, last_failed_at = now() \
                 WHERE $3::integer IS NULL OR (counted.starts = 0 AND counted.attempts + 1 < $3) \
                 RETURNING attempts, starts"
            )),
            forget_start: Statement::new(format!(
                "WITH ended AS (DELETE FROM {attempts} WHERE {key} AND attempts = 0 AND starts <= 1) \
                 UPDATE {attempts} SET starts = greatest(starts - 1, 0) WHERE {key} AND (attempts > 0 OR starts > 1)"
            )),
            stored: stored::StoredStatements::new(&messages),
            restore_settings,
            settle_session,
            restore_session,
            idle_limit: effective.idle_limit,
            behind_pooler: false,
            retention: retention::RetentionStatements::new(
                &processed,
                &attempts,
                &dead_letters,
                &messages,
            ),
        }
    }
}

/// Ends a question about ids with the consumer that asks, and the word by which it knows its answers.
fn write_asker(text: &mut String, consumer: Option<&str>, nonce: &Nonce) {
    text.push(',');
    write_text(text, consumer);
    text.extend([",'", nonce.as_str(), "')"]);
}

/// How many prepared statements of this name the session has, as SQL: one, or none.
pub(super) fn counted(name: &str) -> String {
    format!(
        "(SELECT pg_catalog.count(*) FROM pg_catalog.pg_prepared_statements \
         WHERE name OPERATOR(pg_catalog.=) '{name}')"
    )
}

/// The number of the transaction of a mark.
pub(super) fn number_of(mark: &str) -> &str {
    mark.split_once('-').map_or(mark, |(number, _)| number)
}

/// What the rows say: one for each key, in their order.
pub(super) fn judge_existing(
    rows: &[PgRow],
    keys: &[ClaimKey<'_>],
    nonce: &Nonce,
) -> Result<Vec<Existing>, sqlx::Error> {
    if rows.len() != keys.len() {
        return Err(garbled());
    }
    let existing = |row: &PgRow| {
        let told = nonce.answer(row).ok_or_else(garbled)?;
        let (is_there, hash) = told.split_once(' ').unwrap_or((told, ""));
        Ok(match is_there {
            "1" => Existing::Claim {
                payload_hash: (!hash.is_empty()).then(|| bytes_of_hex(hash)),
            },
            "0" => Existing::Absent,
            _ => return Err(garbled()),
        })
    };
    rows.iter().map(existing).collect()
}

/// Adds the beginning of a transaction after which nothing is left of what an earlier handler did to the session.
///
/// The settings come before BEGIN and become part of the same transaction. The rest would take a snapshot there.
pub(super) fn write_begin(text: &mut String, settings: &str, begin: &str) {
    text.extend([settings, "; ", begin, "; ", DROP_LEFTOVERS]);
}

/// Adds what a row knows of the message of one of the claims: failures, starts, where it is kept, and its id.
fn add_known(told: &str, claims: &[Claim<'_>], answers: &mut [Claimed]) -> Option<()> {
    let mut parts = told.splitn(4, ' ');
    let (attempts, starts) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    let (place, id) = (parts.next()?, parts.next()?);
    let claim = claims.binary_search_by(|claim| claim.key.message_id.cmp(id));
    // Of a duplicate it does not matter.
    if let Claimed::Won { counted, kept, .. } = answers.get_mut(claim.ok()?)? {
        match place {
            "dead" => *kept = Some(Kept::Dead),
            "parked" => *kept = kept.or(Some(Kept::Parked)),
            _ => *counted = Counted::new(attempts, starts),
        }
    }
    Some(())
}
