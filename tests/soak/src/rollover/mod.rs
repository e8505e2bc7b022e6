//! Races duplicates against the creation and the drop of partitions, and then accounts for every message.
//!
//! Time is real, but a partition covers one second, so each of the five consumers rolls over once a second.
//!
//! If the faults delay every copy of a message beyond the retention, it must have a `late` dead letter. The run forces
//! those replays, as an operator would after checking the ledger. Every message must then have exactly one effect.

mod processes;

use std::collections::{BTreeSet, HashMap};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use inbox_guarantees::clock::{self, JUMP};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{Sandbox, TestDatabase as _};
use inbox_runtime::admin::{Admin, Filter, Operator};
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Envelope, Inbox};
use sqlx::{PgPool, Postgres};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::processes::{CONSUMERS, KILLED_IN_A_DROP, Order, now};
pub(crate) use self::processes::{Role, maintain, register};
use crate::broker::Broker;
use crate::consume::Config;
use crate::consume::Role::Rollover;
use crate::counts::Counts;
use crate::database::Engine;
use crate::fleet::Fleet;
use crate::options::Options;
use crate::verdict::Verdict;

const RETENTION_SECS: u64 = 5;

/// Each of the five consumers gets four copies of a message.
const COPIES: u32 = 20;

/// How long the run may take to make progress.
const LIMIT: Duration = Duration::from_secs(90);

const POLL: Duration = Duration::from_millis(100);

/// Runs until `rollovers` partitions were created and dropped, and prints the result.
pub(crate) async fn run(options: &Options, rollovers: usize) -> ExitCode {
    let sandbox = Postgres::fresh(10).await;
    let (pool, queue) = (
        &sandbox.pool,
        Arc::new(TestQueue::new(QueueKind::Quorum).await),
    );
    let (admin, without_ddl) = set_up(&sandbox, &queue).await;
    let counts = Arc::<Counts>::default();
    let queues = vec![Broker::RabbitMq.queue(&queue.name)];
    let role = Rollover(Role::Consumer);
    let config = Config::new(Engine::Postgres, role, &without_ddl, queues, &options.log);
    let log_file = config.log_file.clone();
    let consumers = Fleet::new(config, Arc::clone(&counts), false);
    let mut owners = consumers.clone();
    (owners.config.role, owners.config.database) = (Rollover(Role::Owner), sandbox.url.clone());

    let (mut rng, mut verdict) = (Rng::with_seed(options.seed), Verdict::default());
    let (end, ended) = watch::channel(false);
    let mut processes = JoinSet::new();
    // One consumer stays alive, so that most copies are handled at the moment they were meant for.
    processes.spawn(consumers.clone().live(ended.clone()));
    for fleet in [&consumers, &consumers, &owners, &owners] {
        processes.spawn(fleet.clone().live_and_die(rng.fork(), ended.clone()));
    }
    let producer = tokio::spawn(produce(Arc::clone(&queue), options.rate, rng, ended));
    let dropped = roll_over(pool, rollovers, &mut verdict).await;
    end.send_replace(true);
    processes.join_all().await;

    let (end, ended) = watch::channel(false);
    let processes = JoinSet::from_iter([consumers, owners].map(|it| it.live(ended.clone())));
    let produced = producer.await.expect("the producer panicked");
    let forced = drain(pool, &admin, &queue, produced, &mut verdict).await;
    end.send_replace(true);
    processes.join_all().await;

    account(pool, produced, &mut verdict).await;
    let late = sandbox.dead_letters().await.len();
    let happened = counts.now().clone();
    verdict.wrong.extend(happened.violations);
    let log = std::fs::read_to_string(&log_file).expect("no log file");
    println!(
        "\n{dropped} partitions created and dropped, {} kills ({} aimed at a drop), {} freezes\n\
         {} duplicates seen, {} claims without a partition, {late} late dead letters ({forced} forced)\n\
         {produced} messages for each of {} consumers: {} lost, {} duplicated",
        happened.kills,
        log.matches(KILLED_IN_A_DROP).count(),
        happened.freezes,
        happened.tally.duplicates,
        log.lines()
            .filter(|line| line.contains("no partition"))
            .count(),
        CONSUMERS.len(),
        verdict.lost.len(),
        verdict.doubled.len(),
    );
    if verdict.is_good() {
        let _ = std::fs::remove_file(log_file);
        return ExitCode::SUCCESS;
    }
    verdict.print_violations("rollovers");
    eprintln!("  help: the processes' log is in {}", log_file.display());
    ExitCode::FAILURE
}

/// Records the consumers as partitioned. Also returns a database URL without DDL rights.
async fn set_up(
    sandbox: &Sandbox<Postgres>,
    queue: &TestQueue,
) -> (Admin<Postgres, Operator>, String) {
    clock::install(&sandbox.pool).await;
    let inbox = Inbox::builder(sandbox.pool.clone()).source("orders", queue.source());
    let admin = register(inbox)
        .build()
        .await
        .expect("no inbox")
        .admin()
        .as_operator("soak");
    let role = sandbox.role().await;
    // Without the trigger, every process that starts would raise the retention to the minimum of a minute.
    let sql = format!(
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role};
         CREATE INDEX ON ledger (msg_id);
         CREATE FUNCTION shorten() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             NEW.processed_retention_secs = {RETENTION_SECS}; RETURN NEW; END $$;
         CREATE TRIGGER shorten BEFORE UPDATE ON inbox_consumers
             FOR EACH ROW EXECUTE FUNCTION shorten();
         UPDATE inbox_consumers SET partition_secs = 1, partitioned_from = date_trunc('second', now())"
    );
    Postgres::run(&sandbox.pool, &sql).await;
    (admin, format!("{}&options[role]={role}", sandbox.url))
}

/// Gives the consumers `rate` copies a second until `end`. Returns the number of messages, which are numbered from 1.
async fn produce(
    queue: Arc<TestQueue>,
    rate: u32,
    mut rng: Rng,
    end: watch::Receiver<bool>,
) -> i64 {
    let (mut number, mut copies) = (0, JoinSet::new());
    while !*end.borrow() {
        number += 1;
        let at = now();
        let order = Envelope::json(&Order { number, at })
            .unwrap()
            .id(number.to_string());
        let expiry = (at / 1000 + 1 + RETENTION_SECS) * 1000;
        let around_the_drop = expiry - 200..expiry + 1200;
        // This copy waits in the database while the others run, so the drop must move their claim.
        let first = match number % 8 {
            0 => order
                .clone()
                .header("wait-until", rng.u64(around_the_drop.clone()).to_string()),
            _ => order.clone(),
        };
        let second = if number % 8 == 0 { at + 500 } else { at };
        for (copy, time) in [
            (first, at),
            (order.clone(), second),
            (order.clone(), rng.u64(at..expiry)),
            (order, rng.u64(around_the_drop)),
        ] {
            let queue = Arc::clone(&queue);
            copies.spawn(async move {
                sleep(Duration::from_millis(time - at)).await;
                queue.publish(copy).await;
            });
        }
        sleep(Duration::from_secs(1) * COPIES / rate).await;
    }
    copies.join_all().await;
    number
}

/// Watches the partitions and moves the clock until `rollovers` of them were dropped. Returns their number.
async fn roll_over(pool: &PgPool, rollovers: usize, verdict: &mut Verdict) -> usize {
    const PARTITIONS: &str = "SELECT relname::text, oid::bigint FROM pg_class WHERE relname ~ '^inbox_.*[0-9]$' AND relkind = 'r'";
    let (mut seen, mut dropped, mut time_limit) = (HashMap::new(), 0, TimeLimit::new(LIMIT));
    for poll in 0_u64.. {
        match poll % 300 {
            20 => clock::set(pool, -JUMP).await,
            55 => clock::set(pool, JUMP).await,
            35 | 70 => clock::set(pool, 0).await,
            _ => {}
        }
        let present: Vec<(String, i64)> = sqlx::query_as(PARTITIONS).fetch_all(pool).await.unwrap();
        for (name, oid) in &present {
            if seen.insert(name.clone(), *oid).is_some_and(|it| it != *oid) {
                verdict.wrong.push(format!("{name} was created again"));
            }
        }
        if seen.len() - present.len() > dropped {
            (dropped, time_limit) = (seen.len() - present.len(), TimeLimit::new(LIMIT));
        }
        if dropped >= rollovers {
            break;
        } else if !time_limit.has_time_left() {
            verdict
                .wrong
                .push(format!("the purge stalled after {dropped} drops"));
            break;
        } else if poll % 100 == 99 {
            eprintln!("{dropped} of {rollovers} partitions dropped");
        }
        sleep(POLL).await;
    }
    clock::set(pool, 0).await;
    dropped
}

/// Waits until no work is left. Forces the replay of late messages without an effect, and returns their number.
async fn drain(
    pool: &PgPool,
    admin: &Admin<Postgres, Operator>,
    queue: &TestQueue,
    produced: i64,
    verdict: &mut Verdict,
) -> usize {
    const MISSED: &str = "SELECT id FROM inbox_dead_letters WHERE reason = 'late' AND status = 'open' \
        AND NOT EXISTS (SELECT FROM ledger WHERE account = consumer_name AND msg_id = message_id)";
    let left = format!(
        "SELECT {produced} * {} - (SELECT count(DISTINCT (account, amount)) FROM ledger) \
         + (SELECT count(*) FROM inbox_messages WHERE status <> 'done')",
        CONSUMERS.len()
    );
    let (mut forced, mut time_limit) = (BTreeSet::new(), TimeLimit::new(LIMIT));
    while queue.seen().await.ready > 0 || Postgres::number(pool, &left).await > 0 {
        if !time_limit.has_time_left() {
            verdict
                .wrong
                .push("some messages never finished".to_owned());
            break;
        }
        // Delays that began while the clock was ahead would last for weeks. The next round repeats whatever fails.
        let _ = admin
            .messages()
            .retry_now(&Filter::new().all_consumers(), drop)
            .await;
        let missed: Vec<i64> = sqlx::query_scalar(MISSED).fetch_all(pool).await.unwrap();
        for id in missed {
            let _ = admin.dead_letters().force_replay(id).await;
            if forced.insert(id) {
                time_limit = TimeLimit::new(LIMIT);
            }
        }
        sleep(5 * POLL).await;
    }
    forced.len()
}

async fn account(pool: &PgPool, produced: i64, verdict: &mut Verdict) {
    let with_effects = |condition| {
        format!(
            "SELECT format('message %s has %s effects for %s', amount, count(id), account)
             FROM generate_series(1, {produced}) AS amount CROSS JOIN unnest('{{{}}}'::text[]) AS account
                 LEFT JOIN ledger USING (account, amount)
             GROUP BY amount, account HAVING count(id) {condition}",
            CONSUMERS.join(",")
        )
    };
    verdict.lost = Postgres::texts(pool, &with_effects("= 0")).await;
    verdict.doubled = Postgres::texts(pool, &with_effects("> 1")).await;
    // A watermark that followed the clock into the future would make every message late.
    let wrong = "
        SELECT format('message %s is a dead letter of %s: %s', message_id, consumer_name, failure)
        FROM inbox_dead_letters JOIN inbox_consumers USING (consumer_name)
        WHERE reason <> 'late' OR created_at >= watermark
        UNION ALL
        SELECT format('the watermark of %s is in the future', consumer_name) FROM inbox_consumers WHERE watermark > now()";
    verdict.wrong.extend(Postgres::texts(pool, wrong).await);
}
