//! The statements in `sql/citus`.

use std::collections::VecDeque;

use parking_lot::Mutex;
use sqlx::Postgres;

use crate::db::driver::dialect::{list, time_literal};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{SqlFiles, templates};
use crate::db::postgres::errors::sqlstate;
use crate::db::postgres::literals::{text, texts};
use crate::db::tables::claim::{Claim, ClaimKey};

pub(in crate::db) const CLUSTER_SQL: &str = include_str!("../../../../sql/citus/cluster.sql");
pub(in crate::db) const DISTRIBUTED_SQL: &str = include_str!("../../../../sql/citus/claim.sql");

/// A setting that `fence` and `guard` restore. With another value, Citus would forward a whole pipeline for each SET.
pub(in crate::db) const GUARD: (&str, &str) = ("citus.propagate_set_commands", "none");

/// How many failed commits are remembered. A message that was forgotten only fails once more.
const MAX_UNEXPLAINED: usize = 256;

templates! {
    /// The statements that are specific to Citus.
    CitusSql {
        spread_lock_timeout, force_two_phase, sequential_ddl, find_claims, barrier, lock_watermark, lock_keys, size,
    }
}

#[derive(Debug)]
pub(in crate::db) struct Citus {
    pub(in crate::db) sql: CitusSql,
    /// The ids of the latest messages whose commit failed on a worker node. After a one-phase commit, Citus reports the
    /// same error for a lost connection as for a violated constraint, so their next commit has two phases.
    unexplained: Mutex<VecDeque<String>>,
}

impl Citus {
    pub(in crate::db) fn load(files: &SqlFiles<'_>) -> sqlx::Result<Self> {
        Ok(Self {
            sql: CitusSql::load(files)?,
            unexplained: Mutex::default(),
        })
    }

    /// Returns `true` if the cluster may have committed these claims although COMMIT returned `error`.
    pub(in crate::db) fn record_failed_commit(
        &self,
        keys: &[ClaimKey<'_>],
        error: &sqlx::Error,
    ) -> bool {
        // An internal error, a lost connection, or a cancel while the coordinator was waiting.
        let class = sqlstate(error).and_then(|code| code.get(..2));
        let is_in_doubt = matches!(class, Some("XX" | "08" | "57"));
        if is_in_doubt {
            let mut ids = self.unexplained.lock();
            keys.iter()
                .for_each(|key| ids.push_front(key.message_id.encoded().to_owned()));
            ids.truncate(MAX_UNEXPLAINED);
        }
        is_in_doubt
    }

    /// Returns the statement that forces two-phase commit, if this message has had an unexplained failure.
    pub(in crate::db) fn explain_commit(&self, keys: &[ClaimKey<'_>]) -> Option<String> {
        let [key] = keys else { return None };
        let has_failed = self
            .unexplained
            .lock()
            .iter()
            .any(|id| id == key.message_id.encoded());
        has_failed.then(|| self.sql.force_two_phase.text())
    }

    /// Returns a SELECT of the existing claims under these keys of one consumer. It reads only their tenants' shards.
    pub(in crate::db) fn find_claims(&self, tables: &TableNames, keys: &[ClaimKey<'_>]) -> String {
        let tenant = tables.tenant.as_deref().unwrap_or_default();
        let tenants = list(keys, |key| {
            format!("{tenant}({})", text(key.message_id.encoded()))
        });
        let consumer = text(keys.first().map(|key| key.consumer)).to_string();
        let select = |table: &str, condition: String| {
            self.sql.find_claims.fill(&[
                ("table", table),
                ("tenants", &tenants),
                ("consumer", &consumer),
                ("condition", &condition),
            ])
        };
        let unpartitioned = select(
            &tables.processed,
            format!("message_id = ANY ({})", ids(keys)),
        );
        if !keys.iter().any(ClaimKey::has_created_at) {
            return unpartitioned;
        }
        let pairs = list(keys, |key| {
            format!(
                "({}, {})",
                time_literal::<Postgres>(key.created_at),
                text(key.message_id.encoded())
            )
        });
        // Each half may get its own snapshot, so read in the direction in which a dropped partition's claims move.
        let partitioned = select(
            &tables.partitioned,
            format!("(created_at, message_id) IN ({pairs})"),
        );
        format!("{partitioned} UNION ALL {unpartitioned}")
    }

    pub(in crate::db) fn barrier(&self, keys: &[ClaimKey<'_>]) -> String {
        self.sql.barrier.fill(&[("ids", &ids(keys))])
    }

    /// Returns the `lock_watermark` statement for the oldest message of a group.
    pub(in crate::db) fn lock_watermark(&self, oldest: ClaimKey<'_>) -> String {
        self.sql.lock_watermark.fill(&[
            ("consumer", &text(oldest.consumer).to_string()),
            ("first", &time_literal::<Postgres>(oldest.created_at)),
        ])
    }

    /// Returns the `lock_keys` statement, if any of these claims of one tenant has an ordering key.
    pub(in crate::db) fn lock_keys(&self, claims: &[Claim<'_>]) -> Option<String> {
        let ordered = claims.iter().filter(|claim| claim.ordering_key.is_some());
        let first = ordered.clone().next()?.key;
        Some(self.sql.lock_keys.fill(&[
            ("consumer", &text(first.consumer).to_string()),
            ("id", &text(first.message_id.encoded()).to_string()),
            (
                "keys",
                &texts(ordered.map(|claim| claim.ordering_key)).to_string(),
            ),
        ]))
    }

    /// Returns a SELECT of the estimated rows and the bytes of a distributed table, given its quoted name.
    pub(in crate::db) fn size_of(&self, table: &str) -> String {
        self.sql.size.fill(&[("table", &text(table).to_string())])
    }
}

fn ids(keys: &[ClaimKey<'_>]) -> String {
    texts(keys.iter().map(|key| Some(key.message_id.encoded()))).to_string()
}
