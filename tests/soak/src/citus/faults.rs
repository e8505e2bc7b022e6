//! Kills nodes at known points of a commit, and moves shards.
//!
//! A node that waits for a synchronous standby writes each COMMIT or PREPARE to disk, but does not respond. Naming a
//! standby that does not exist therefore holds transactions at that point, and `pg_stat_activity` shows them there.

use std::time::Duration;

use fastrand::Rng;
use inbox_guarantees::TestDatabase as _;
use inbox_runtime::testing::TimeLimit;
use sqlx::{Connection as _, Executor as _, PgConnection, PgPool, Postgres};
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::node::Node;

const STANDBYS: &str = "synchronous_standby_names";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    Random,
    /// The worker has committed in one phase, but has not responded.
    Committed,
    /// The worker has prepared, but has not responded.
    Prepared,
    /// The worker has prepared and the coordinator has committed, but has not sent COMMIT PREPARED.
    Decided,
    /// The worker has run COMMIT PREPARED, but has not responded.
    CommittedPrepared,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    KillWorker(Moment),
    KillCoordinator(Moment),
    MoveShard,
}

impl Fault {
    /// Returns the faults that can occur, given whether any transaction commits on a worker in one phase.
    pub(super) fn all(has_one_phase: bool) -> Vec<Self> {
        let moments = [
            Moment::Random,
            Moment::Prepared,
            Moment::Decided,
            Moment::CommittedPrepared,
        ];
        let moments = moments
            .into_iter()
            .chain(has_one_phase.then_some(Moment::Committed));
        let kills = moments.flat_map(|it| [Self::KillWorker(it), Self::KillCoordinator(it)]);
        kills.chain([Self::MoveShard]).collect()
    }

    pub(super) fn describe(self) -> String {
        let (victim, moment) = match self {
            Self::KillWorker(moment) => ("worker", moment),
            Self::KillCoordinator(moment) => ("coordinator", moment),
            Self::MoveShard => return "shard moved".to_owned(),
        };
        let moment = match moment {
            Moment::Random => "at random",
            Moment::Committed => "between the worker's one-phase COMMIT and its response",
            Moment::Prepared => "between PREPARE and its response",
            Moment::Decided => "between the coordinator's commit and COMMIT PREPARED",
            Moment::CommittedPrepared => "between COMMIT PREPARED and its response",
        };
        format!("{victim} killed {moment}")
    }

    /// Injects the fault, and restarts its victim. Returns `false` if no transaction reached the moment.
    pub(super) async fn inject(self, nodes: &[Node], pool: &PgPool, rng: &mut Rng) -> bool {
        let (coordinator, worker) = (&nodes[0], &nodes[rng.usize(1..nodes.len())]);
        let (victim, survivor, moment) = match self {
            Self::KillWorker(moment) => (worker, coordinator, moment),
            Self::KillCoordinator(moment) => (coordinator, worker, moment),
            Self::MoveShard => return move_shard(pool).await,
        };
        sleep(Duration::from_millis(rng.u64(..200))).await;
        let is_reached = moment.hold(coordinator, worker).await;
        if is_reached {
            victim.set_at_restart(STANDBYS, "").await;
            block_in_place(|| victim.server.crash());
        } else {
            victim.set(STANDBYS, "").await;
        }
        survivor.set(STANDBYS, "").await;
        block_in_place(|| victim.server.again());
        is_reached
    }
}

impl Moment {
    /// Returns whether a transaction is now held at this moment.
    async fn hold(self, coordinator: &Node, worker: &Node) -> bool {
        match self {
            Self::Random => true,
            Self::Committed => hold_at(worker, "COMMIT").await,
            Self::Prepared => hold_at(worker, "PREPARE TRANSACTION %").await,
            Self::Decided => hold_decision(coordinator, worker).await,
            Self::CommittedPrepared => {
                hold_decision(coordinator, worker).await;
                worker.set(STANDBYS, "nobody").await;
                coordinator.set(STANDBYS, "").await;
                hold_at(worker, "COMMIT PREPARED %").await
            }
        }
    }
}

async fn hold_at(worker: &Node, statement: &str) -> bool {
    worker.set(STANDBYS, "nobody").await;
    soon(async || !held(worker, statement).await.is_empty()).await
}

async fn hold_decision(coordinator: &Node, worker: &Node) -> bool {
    // Citus names a prepared transaction after the coordinator's process.
    const PREPARED_BY: &str = "SELECT split_part(gid, '_', 3) FROM pg_prepared_xacts";
    coordinator.set(STANDBYS, "nobody").await;
    soon(async || {
        let committed = held(coordinator, "%").await;
        let prepared = Postgres::texts(&worker.admin, PREPARED_BY).await;
        committed.iter().any(|pid| prepared.contains(pid))
    })
    .await
}

/// Returns the process ids of the application's sessions that wait for the standby in a statement like `pattern`.
async fn held(node: &Node, pattern: &str) -> Vec<String> {
    let sql = format!(
        "SELECT pid::text FROM pg_stat_activity
         WHERE usename = 'inbox' AND wait_event = 'SyncRep' AND query LIKE '{pattern}'"
    );
    Postgres::texts(&node.admin, &sql).await
}

async fn soon(condition: impl AsyncFn() -> bool) -> bool {
    let mut time_limit = TimeLimit::new(Duration::from_millis(300));
    while time_limit.has_time_left() {
        sleep(Duration::from_millis(20)).await;
        if condition().await {
            return true;
        }
    }
    false
}

/// Moves a shard of the ledger and its colocated shards from the fullest worker to another, without blocking writes.
async fn move_shard(pool: &PgPool) -> bool {
    const MOVE: &str = "
        SELECT citus_move_shard_placement(shardid, source, target, 'auto') FROM (
            SELECT shardid, source.nodeid AS source, target.nodeid AS target
            FROM pg_dist_shard JOIN pg_dist_placement USING (shardid) JOIN pg_dist_node source USING (groupid)
                JOIN pg_dist_node target ON target.groupid NOT IN (0, source.groupid)
            WHERE logicalrelid = 'ledger'::regclass
            ORDER BY count(*) OVER (PARTITION BY source.nodeid) DESC, random() LIMIT 1
        ) AS chosen";
    let superuser = pool.connect_options().as_ref().clone().username("postgres");
    let mut conn = PgConnection::connect_with(&superuser).await.unwrap();
    let moved = conn.execute(MOVE).await;
    moved
        .inspect_err(|error| eprintln!("a shard did not move: {error}"))
        .is_ok()
}
