//! Did the network break a connection, or the message? A second connection, open during the same run, can tell.

use sqlx::{ConnectOptions as _, Connection as _};

use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::InboxDatabase;
use crate::model::Job;
use crate::process::worker::Worker;

/// The first loss has no witness, and a second may be bad luck.
const LOSSES_TO_BLAME: u32 = 3;

/// Opens the witness for the coming run. Not from the pool: workers that each want a second connection deadlock.
pub(super) async fn call<Db: InboxDatabase>(worker: &mut Worker<'_, Db>) {
    let options = worker.cx.pool.connect_options();
    let witness = limited(STATEMENT_LIMIT, "connecting", options.connect()).await;
    worker.witness = witness.ok().map(Box::new);
}

/// Notes that a job's connection has failed. Returns whether that keeps happening to it alone.
pub(super) async fn blames<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    job: &mut Job<Db>,
) -> bool {
    let witness = worker.witness.take();
    let asking = async {
        let mut witness = witness?;
        witness.ping().await.ok()?;
        witness.close().await.ok()
    };
    let has_survived = tokio::time::timeout(STATEMENT_LIMIT, asking).await == Ok(Some(()));
    job.lost_connections = if has_survived {
        job.lost_connections + 1
    } else {
        1
    };
    job.lost_connections >= LOSSES_TO_BLAME
}
