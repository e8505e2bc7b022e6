//! A service whose inline handler must keep the order of each key through injected failures. It has its own database.
//!
//! Its two processes are dynamic members of a Kafka group, so each kill, stop and long freeze causes a rebalance.
//! [`deploys`](crate::deploys) uses the same messages, handler and check.

use std::collections::HashMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase as _, kafka, on_each_database, workers};
use inbox_runtime::extract::Attempt;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Envelope, HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use serde_json::json;
use sqlx::Executor as _;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::broker::Broker;
use crate::consume::{Config, Role};
use crate::counts::{Counts, Happened};
use crate::database::SoakDatabase;
use crate::fleet::Fleet;
use crate::pair::compare;
use crate::producer::publish_until_confirmed;
use crate::run::until;
use crate::verdict::{Verdict, waiting};

/// Orders are numbered from 1, and take turns at this many keys.
pub(crate) const KEYS: i64 = 10;

/// The average time between two orders of a key.
const PAUSE: Duration = Duration::from_millis(400);

/// The producer waits while it is this many orders ahead, so that it does not swamp a slow machine.
const MAX_LEAD: u64 = 200;

/// Longer than a message may wait in memory.
const PARKING_DELAY: Duration = Duration::from_millis(600);

/// A short run continues until this many kills have hit a process at work.
const MIN_KILLS: usize = 4;

/// How long the last orders may go without progress.
const LIMIT: Duration = Duration::from_secs(60);

/// What happens after the handler has written an order's ledger row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The first two attempts fail, and their retries wait in memory.
    Error,
    /// The first attempt asks for a delay that parks the message.
    Delay,
    /// Like `Delay`, but the next attempt rejects the message, which must end the wait of its key.
    DelayAndReject,
    /// Half of the runs meet one of [`SoakDatabase::FAULTS`]. Those do not count as attempts.
    Database,
}

impl Fault {
    fn of(number: i64) -> Option<Self> {
        match Rng::with_seed(number.unsigned_abs()).u32(..100) {
            0..5 => Some(Self::Error),
            5..8 => Some(Self::Delay),
            8 => Some(Self::DelayAndReject),
            9..15 => Some(Self::Database),
            _ => None,
        }
    }
}

/// The handler on one database.
pub(crate) trait Failing: SoakDatabase {
    /// Registers the handler. It shares transactions in the processes of every other `slot`.
    fn register_failing(inbox: InboxBuilder<Self>, slot: usize) -> InboxBuilder<Self>;
}

on_each_database!(
    // Kills must not use up the attempts, because a dead letter lets later messages pass.
    #[inbox_handler(consumer = "billing", order_by = "payload:/account", max_attempts = 100, after_dead_letter = "continue")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        // Leaves time for another process to overtake.
        sleep(Duration::from_millis(fastrand::u64(..10))).await;
        Db::bill(tx, &order, id.as_str()).await?;
        match (Fault::of(order.amount), attempt.0) {
            (Some(Fault::Error), ..=2) => Err("fails at first".into()),
            (Some(Fault::Delay | Fault::DelayAndReject), 1) => {
                Err(HandlerError::retry_after(PARKING_DELAY, "not yet"))
            }
            (Some(Fault::DelayAndReject), _) => Err(HandlerError::reject("not for us")),
            (Some(Fault::Database), _) if fastrand::bool() => match fastrand::choice(Db::FAULTS) {
                Some(statement) => Ok(tx.execute(*statement).await.map(drop)?),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }

    impl Failing for Db {
        fn register_failing(inbox: InboxBuilder<Self>, slot: usize) -> InboxBuilder<Self> {
            let messages = if slot.is_multiple_of(2) { 1 } else { 8 };
            inbox
                .register(charge::handler().messages_per_transaction(messages))
                .concurrency(workers::<Self>(3))
        }
    }
);

/// Adds the service's source and handler.
pub(crate) fn configure<Db: Failing>(inbox: InboxBuilder<Db>, config: &Config) -> InboxBuilder<Db> {
    let queue = &config.queues[0];
    // After each kill, the group waits for the session to expire.
    let topic = kafka::quick(&queue.url, &queue.name, &queue.name)
        .set("session.timeout.ms", "2000")
        .set("heartbeat.interval.ms", "200");
    Db::register_failing(inbox.source("orders", topic), config.slot)
}

pub(crate) struct Ordered<Db: Failing> {
    sandbox: Sandbox<Db>,
    fleet: Fleet,
    counts: Arc<Counts>,
}

impl<Db: Failing> Ordered<Db> {
    /// Sets up the service, which uses the same log file as `others`.
    pub(crate) async fn prepare(others: &Config) -> Self {
        let (sandbox, counts) = (Db::fresh(2).await, Arc::<Counts>::default());
        Db::install_clock(&sandbox.pool).await;
        let config = Config {
            role: Role::Ordered,
            database: sandbox.url.clone(),
            queues: vec![Box::pin(Broker::Kafka.create_queue()).await],
            ..others.clone()
        };
        Self {
            sandbox,
            fleet: Fleet::new(config, Arc::clone(&counts), false),
            counts,
        }
    }

    fn processes(&self) -> impl Iterator<Item = Fleet> {
        self.fleet.slots(Role::Ordered, 2)
    }

    /// Publishes orders and kills processes until `end`, and then lets the remaining orders finish.
    pub(crate) async fn run(&self, seed: u64, mut end: watch::Receiver<bool>) {
        let mut rng = Rng::with_seed(seed.wrapping_add(2));
        let (over, own_end) = watch::channel(false);
        let lives = self.processes();
        let lives = join_all(lives.map(|fleet| fleet.live_and_die(rng.fork(), own_end.clone())));
        tokio::join!(lives, self.produce(rng, own_end.clone()), async {
            let _ = end.wait_for(|end| *end).await;
            let kills = || self.counts.now().kills_at_work;
            until(kills, || ready(kills() >= MIN_KILLS)).await;
            over.send_replace(true);
        });

        let (over, end) = watch::channel(false);
        let lives = join_all(self.processes().map(|fleet| fleet.live(end.clone())));
        tokio::join!(lives, async {
            self.until_finished().await;
            over.send_replace(true);
        });
    }

    /// Publishes bursts of orders, each after the previous one of its key was confirmed.
    async fn produce(&self, mut rng: Rng, end: watch::Receiver<bool>) {
        let queue = &self.fleet.config.queues[0];
        let publisher = queue.publisher();
        let publish = |number| publish_until_confirmed(&*publisher, &queue.name, order(number));
        while !*end.borrow() {
            let rounds = rng.u32(1..=4);
            for _ in 0..rounds {
                let Happened {
                    produced, tally, ..
                } = *self.counts.now();
                // Rejected orders and the last ones of a killed process are missing from the tally.
                if produced as u64 > tally.processed * 3 / 2 + MAX_LEAD {
                    break;
                }
                let last = produced as i64;
                join_all((last + 1..=last + KEYS).map(publish)).await;
                self.counts.now().produced += KEYS as usize;
                // A producer's retry, which may arrive while the original is parked.
                publish(rng.i64((last - 3 * KEYS).max(1)..=last + KEYS)).await;
            }
            sleep(PAUSE * rounds).await;
        }
    }

    async fn until_finished(&self) {
        let published = self.counts.now().produced as i64;
        let (mut last, mut time_limit) = (0, TimeLimit::new(LIMIT));
        while time_limit.has_time_left() {
            let now = finished(&self.sandbox).await;
            if now >= published
                && self.fleet.config.queues[0].backlog().await == 0
                && waiting(&self.sandbox).await == 0
            {
                return;
            }
            if now != last {
                (last, time_limit) = (now, TimeLimit::new(LIMIT));
            }
            sleep(Duration::from_millis(250)).await;
        }
    }

    /// Adds any violations to `verdict`, and returns the service's counts.
    pub(crate) async fn judge(mut self, verdict: &mut Verdict) -> Happened {
        let mut happened = self.counts.now().clone();
        let mut own = judge(&self.sandbox, happened.produced as i64, true).await;
        own.wrong.append(&mut happened.violations);
        if happened.kills_at_work < MIN_KILLS || happened.tally.leases == 0 {
            own.wrong
                .extend(self.processes().filter_map(|it| it.build_error()));
            own.wrong
                .push("too few kills or no parked message, so the run proves nothing".to_owned());
        }
        if !own.is_good() {
            self.sandbox.keep();
        }
        for (all, own) in [
            (&mut verdict.lost, own.lost),
            (&mut verdict.doubled, own.doubled),
            (&mut verdict.overtaken, own.overtaken),
            (&mut verdict.wrong, own.wrong),
        ] {
            all.extend(own.iter().map(|it| format!("the ordered service: {it}")));
        }
        happened
    }
}

fn id(number: i64) -> String {
    format!("m-{number}")
}

pub(crate) fn order(number: i64) -> Envelope {
    let account = format!("key-{}", number % KEYS);
    let payload = json!({ "account": account, "amount": number }).to_string();
    Envelope::new(payload).id(id(number)).key(account)
}

/// Counts the orders that have a ledger row or a dead letter.
pub(crate) async fn finished<Db: SoakDatabase>(sandbox: &Sandbox<Db>) -> i64 {
    let sql = "SELECT (SELECT count(DISTINCT amount) FROM ledger) + (SELECT count(*) FROM inbox_dead_letters)";
    sandbox.number(sql).await
}

/// Checks that each order was charged once, in the order of its key. If the handler `is_failing`, those that it rejects
/// must have one dead letter instead.
pub(crate) async fn judge<Db: SoakDatabase>(
    sandbox: &Sandbox<Db>,
    published: i64,
    is_failing: bool,
) -> Verdict {
    let charges = sandbox
        .texts("SELECT concat(amount, '') FROM ledger ORDER BY id")
        .await;
    let charges: Vec<i64> = charges
        .iter()
        .map(|it| it.parse().expect("no number"))
        .collect();
    let letters = "SELECT concat(message_id, ' (', reason, ')') FROM inbox_dead_letters";
    let mut found = sandbox.texts(letters).await;
    found.extend(charges.iter().copied().map(id));
    let expected = (1..=published).map(|number| match Fault::of(number) {
        Some(Fault::DelayAndReject) if is_failing => id(number) + " (rejected)",
        _ => id(number),
    });
    let mut verdict = compare(&Vec::from_iter(expected), &found);
    verdict.overtaken = overtaken(&charges);
    let waiting = waiting(sandbox).await;
    if waiting > 0 {
        let stuck = format!("{waiting} messages are still waiting in the database");
        verdict.wrong.push(stuck);
    }
    verdict
}

/// Names each order that took effect after a later one with its key.
fn overtaken(charges: &[i64]) -> Vec<String> {
    let (mut newest, mut overtaken) = (HashMap::new(), Vec::new());
    for &number in charges {
        let newest = newest.entry(number % KEYS).or_insert(number);
        if number < *newest {
            overtaken.push(format!("{} ran after {}", id(number), id(*newest)));
        }
        *newest = number.max(*newest);
    }
    overtaken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_order_behind_a_later_one_with_its_key_is_overtaken() {
        assert_eq!(overtaken(&[2, 1, 11, 12]), [""; 0]);
        let found = overtaken(&[21, 2, 1, 11, 31]);
        assert_eq!(found, ["m-1 ran after m-21", "m-11 ran after m-21"]);
    }
}
