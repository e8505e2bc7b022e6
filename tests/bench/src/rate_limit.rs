//! Measures a rate limit that three replicas share, against a service that enforces it.

mod provider;
mod replica;

use std::time::{Duration, Instant};

use sqlx::PgPool;
use tokio::time::sleep;

use self::provider::{Provider, Quota};
pub(crate) use self::replica::{JOB, work};
use self::replica::{Job, Replica};
use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::{Result, ledger};

const ABOUT: &str = "\
Three processes with the default settings share one limit, on PostgreSQL on loopback. Their messages call a mock
service, which refuses any call above the limit in a sliding window of its period. A run has four phases of 8 seconds.
The first begins with the backlog's arrival, the second with a deploy of one process, the third with a kill and a
restart, and the fourth is undisturbed. Finally, the service answers with a `Retry-After` of 3 seconds.

The quota and the refusals cover the four phases. The transactions are those of the fourth, including rollbacks, polls
and reports. The last column counts the calls that arrived between the first `Retry-After` and the end of that wait.
The steps and the parking of a backlog can use up a small machine: compare the row `calls-1000`. On two cores, that
limits the rows with 100 calls a second or more. Each row is a single run, so it has no spread.";

const PHASE: Duration = Duration::from_secs(8);

/// The number of messages that the replicas can park in one phase, at least.
const MAX_PARKED: usize = 10_000;

const TRANSACTIONS: &str =
    "SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = current_database()";

pub(crate) fn part(database: &Database) -> Part<'_> {
    let row = |name, description, per_second, messages, calls| {
        Row::new(
            name,
            description,
            measure(
                database,
                Quota {
                    calls: per_second,
                    seconds: 1,
                    keys: 0,
                },
                messages,
                calls,
            ),
        )
    };
    let by_key = Quota {
        calls: 1,
        seconds: 8,
        keys: 1_000,
    };
    Part {
        name: "limits",
        title: "A shared rate limit",
        about: ABOUT,
        columns: "limit and backlog | quota used | calls refused | transactions per call | calls after `Retry-After`"
            .to_owned(),
        rows: vec![
            row("limit-10-short", "10 calls a second, 1,000 messages", 10, 1_000, 1),
            row("limit-10", "10 calls a second, 10,000 messages", 10, 10_000, 1),
            row("limit-100", "100 calls a second, 10,000 messages", 100, 10_000, 1),
            row("limit-1000", "1,000 calls a second, 150,000 messages", 1_000, 150_000, 1),
            row("limit-1000-steps", "1,000 calls a second, 15,000 messages with 20 calls each", 1_000, 15_000, 20),
            Row::new("limit-keys", "1,000 keys with a call every 8 seconds each, 6,000 messages", measure(database, by_key, 6_000, 1)),
        ],
    }
}

async fn measure(database: &Database, quota: Quota, messages: usize, calls: u32) -> Result<String> {
    database.empty().await?;
    let pool = database.pool(Path::Direct, 1).await?;
    let provider = Provider::start(quota).await?;
    let start = async |messages| {
        let provider = provider.address();
        Replica::start(&Job {
            provider,
            quota,
            messages,
            calls,
        })
        .await
    };
    let share = messages.div_ceil(3);
    let (mut old, mut killed, mut third) = (
        start(share).await?,
        start(share).await?,
        start(share).await?,
    );
    // A short backlog is in the database after the first phase. Of a long one, a broker would still have some.
    let left = if messages > MAX_PARKED { share } else { 0 };
    let (mut new, mut restarted) = (start(left).await?, start(left).await?);

    let began = Instant::now();
    for replica in [&mut old, &mut killed, &mut third] {
        replica.run().await?;
    }
    sleep(PHASE).await;
    new.run().await?;
    old.stop().await?;
    sleep((2 * PHASE).saturating_sub(began.elapsed())).await;
    killed.kill().await?;
    restarted.run().await?;
    sleep(PHASE).await;
    let (calls_before, transactions_before) = (provider.counts(), transactions(&pool).await?);
    sleep(PHASE).await;
    let (calls, transactions) = (provider.counts(), transactions(&pool).await?);
    let allowed = quota.per_second() * began.elapsed().as_secs_f64();

    let ignored = match quota.keys {
        0 => provider.ask_for_a_wait().await?.to_string(),
        _ => "–".to_owned(),
    };
    for replica in [third, new, restarted] {
        replica.stop().await?;
    }
    let booked: i64 = sqlx::query_scalar("SELECT count(*) FROM ledger")
        .fetch_one(&pool)
        .await?;
    ledger::check(&pool, booked.try_into()?, booked.try_into()?).await?;
    let per_call = (transactions - transactions_before) as f64
        / f64::from(calls.allowed - calls_before.allowed);
    Ok(format!(
        "{:.1}% | {:.2}% | {per_call:.1} | {ignored}",
        100.0 * f64::from(calls.allowed) / allowed,
        100.0 * f64::from(calls.refused) / f64::from(calls.allowed + calls.refused),
    ))
}

async fn transactions(pool: &PgPool) -> Result<i64> {
    Ok(sqlx::query_scalar(TRANSACTIONS).fetch_one(pool).await?)
}
