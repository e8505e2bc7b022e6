//! Runs an inbox during a measurement, and explains its failures.

use std::time::{Duration, Instant};

use inbox_runtime::monitor::Monitor;
use inbox_runtime::{Inbox, InboxBuilder};
use sqlx::Pool;

use crate::Result;
use crate::ledger::Ledger;
use crate::results::in_time;

pub(crate) const SOURCE: &str = "orders";

/// The size of the inbox's pool, which is sqlx's default.
pub(crate) const POOL: u32 = 10;

const FAILURE: &str = "SELECT failure FROM inbox_dead_letters \
    UNION ALL SELECT last_failure FROM inbox_attempts WHERE attempts > 0 LIMIT 1";

pub(crate) fn builder<Db: Ledger>(pool: &Pool<Db>) -> InboxBuilder<Db> {
    Inbox::builder(pool.clone()).concurrency(Db::WORKERS)
}

/// Runs the inbox until `measuring` ends or a message fails. An error includes the inbox's counters and health.
pub(crate) async fn run<Db: Ledger, T>(
    inbox: Inbox<Db>,
    pool: &Pool<Db>,
    measuring: impl Future<Output = Result<T>>,
) -> Result<T> {
    run_with_retries(inbox, pool, false, measuring).await
}

/// Like [`run`], but if it `allows_retries`, only a dead letter counts as a failure.
pub(crate) async fn run_with_retries<Db: Ledger, T>(
    inbox: Inbox<Db>,
    pool: &Pool<Db>,
    allows_retries: bool,
    measuring: impl Future<Output = Result<T>>,
) -> Result<T> {
    let monitor = inbox.monitor();
    let mut result = Err("the inbox stopped early".to_owned());
    let watching = async {
        let ended = tokio::select! {
            measured = measuring => measured,
            () = first_failure(&monitor, allows_retries) => Err("a message failed".into()),
        };
        result = ended
            .map_err(|error| format!("{error}; {:?}; {:?}", monitor.total(), monitor.health()));
    };
    inbox.run_until(Box::pin(watching)).await;
    if let Err(error) = &mut result
        && let Ok(Some(failure)) =
            in_time(Duration::from_secs(5), Db::first_value(pool, FAILURE)).await
    {
        *error += &format!("; recorded failure: {failure}");
    }
    Ok(result?)
}

async fn first_failure(monitor: &Monitor, allows_retries: bool) {
    while monitor.total().dead_letters == 0 && (allows_retries || monitor.total().failures == 0) {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Waits until the condition holds.
pub(crate) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Returns when the condition began to hold, within about 0.1 ms. Polls on a thread, because tokio's timers have a
/// resolution of a millisecond, which is as long as a whole message takes.
pub(crate) async fn instant_when(condition: impl Fn() -> bool + Send + 'static) -> Result<Instant> {
    const LIMIT: Duration = Duration::from_secs(10);
    let started = Instant::now();
    if condition() {
        return Ok(started);
    }
    let polling = tokio::task::spawn_blocking(move || {
        while !condition() {
            if started.elapsed() > LIMIT {
                return Err(format!("not done after {LIMIT:?}").into());
            }
            std::thread::sleep(Duration::from_micros(50));
        }
        Ok(Instant::now())
    });
    polling.await?
}
