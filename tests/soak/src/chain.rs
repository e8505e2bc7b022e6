//! Three chained services, each a process with its own database, which are killed like the other consumers.
//!
//! ```text
//! orders ─► outbox, broker, inbox ─► billing ─► outbox, broker, inbox ─► receipts
//! ```
//!
//! Every order must have exactly one charge and one receipt, with matching ids, and in order within its account.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use inbox_guarantees::Sandbox;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::testing::TimeLimit;
use lapin::types::AMQPValue;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::consume::{Config, Role};
use crate::counts::Counts;
use crate::database::SoakDatabase;
use crate::fleet::Fleet;
use crate::services::{ACCOUNTS, Service};
use crate::verdict::{Verdict, WAS_KILLED};

const SERVICES: [Service; 3] = [Service::Orders, Service::Billing, Service::Receipts];

/// How long to wait for a new row before giving up on the missing ones.
const LIMIT: Duration = Duration::from_secs(60);

pub(crate) struct Chain<Db: SoakDatabase> {
    sandboxes: Vec<Sandbox<Db>>,
    fleets: Vec<Fleet>,
    pub(crate) counts: Arc<Counts>,
}

impl<Db: SoakDatabase> Chain<Db> {
    /// Sets up the services, which use the same log file as `others`.
    pub(crate) async fn prepare(others: &Config) -> Self {
        let in_order = [
            // Otherwise a new process could overtake messages that the broker has not yet requeued from a dead one.
            ("x-single-active-consumer", AMQPValue::Boolean(true)),
            // Without a delivery limit, RabbitMQ requeues nacked messages at the back of the queue.
            ("x-delivery-limit", AMQPValue::LongInt(i32::MAX)),
        ];
        let queue = async || {
            let queue = TestQueue::on(&Broker::RabbitMq.url(), QueueKind::Quorum, &in_order).await;
            Broker::RabbitMq.queue(&queue.name)
        };
        let queues = vec![queue().await, queue().await];
        let (mut sandboxes, mut fleets, counts) =
            (Vec::new(), Vec::new(), Arc::<Counts>::default());
        for service in SERVICES {
            let sandbox = Db::fresh(2).await;
            Db::install_clock(&sandbox.pool).await;
            let config = Config {
                role: Role::Chain(service),
                database: sandbox.url.clone(),
                queues: queues.clone(),
                ..others.clone()
            };
            sandboxes.push(sandbox);
            fleets.push(Fleet::new(config, Arc::clone(&counts), false));
        }
        Self {
            sandboxes,
            fleets,
            counts,
        }
    }

    /// Repeatedly starts and kills a process for each service, until `end`.
    pub(crate) async fn live_and_die(&self, seed: u64, end: watch::Receiver<bool>) {
        let mut rng = Rng::with_seed(seed.wrapping_add(1));
        let lives = self
            .fleets
            .iter()
            .map(|fleet| fleet.clone().live_and_die(rng.fork(), end.clone()));
        join_all(lives).await;
    }

    /// Runs the services until every order has a receipt.
    pub(crate) async fn drain(&mut self) {
        self.fleets[0].config.role = Role::Chain(Service::LastOrders);
        let (over, end) = watch::channel(false);
        let lives = join_all(
            self.fleets
                .iter()
                .map(|fleet| fleet.clone().live(end.clone())),
        );
        tokio::join!(lives, async {
            self.until_done().await;
            over.send_replace(true);
        });
    }

    /// Adds any violations to `verdict`.
    pub(crate) async fn judge(mut self, verdict: &mut Verdict) {
        // The messages of a service that cannot start are not lost. Errors of an outage say nothing if all arrived.
        let errors = Vec::from_iter(self.fleets.iter().filter_map(Fleet::build_error));
        let rows = join_all(self.sandboxes.iter().map(Sandbox::ledger_total)).await;
        if !errors.is_empty() && rows[2] < rows[0].max(1) {
            return verdict.wrong.extend(errors);
        }
        for account in ACCOUNTS {
            let [orders, charges, receipts] = [
                self.ledger(0, account).await,
                self.ledger(1, account).await,
                self.ledger(2, account).await,
            ];
            let charged = Vec::from_iter(
                charges
                    .iter()
                    .filter_map(|row| Some(row.rsplit_once(' ')?.0.to_owned())),
            );
            compare(&format!("charges of {account}"), &orders, &charged, verdict);
            compare(
                &format!("receipts of {account}"),
                &charges,
                &receipts,
                verdict,
            );
            verdict.chained += orders.len();
        }
        // These rows block their ordering keys, and explain why the later orders of an account are missing.
        for (service, sandbox) in SERVICES.iter().zip(&self.sandboxes) {
            let stuck = "SELECT concat('a dead letter: ', failure) FROM inbox_dead_letters WHERE status = 'open' \
                UNION ALL SELECT concat('an unsent message: ', failure) FROM inbox_outbox \
                WHERE status <> 'sent' AND failure IS NOT NULL";
            // The first unfinished row of each key. A `stopped` one also has a dead letter.
            let heads = "SELECT concat('a ', status, ' message at the head of the key ', COALESCE(ordering_key, ''), \
                ': ', COALESCE(message_id, ''), ', due at ', next_attempt_at, \
                ', last error: ', COALESCE(last_error, 'none')) \
                FROM inbox_messages WHERE id IN (SELECT min(id) FROM inbox_messages \
                WHERE status NOT IN ('done', 'dead') GROUP BY ordering_key)";
            for row in [sandbox.texts(stuck).await, sandbox.texts(heads).await].concat() {
                verdict.wrong.push(format!("{service:?} has {row}"));
            }
        }
        if verdict.chained == 0 {
            verdict
                .wrong
                .push("the chain placed no orders, so it proves nothing".to_owned());
        }
        verdict.wrong.append(&mut self.counts.now().violations);
        if !verdict.is_good() {
            self.sandboxes.iter_mut().for_each(Sandbox::keep);
        }
    }

    async fn until_done(&self) {
        let (mut last, mut time_limit) = (Vec::new(), TimeLimit::new(LIMIT));
        while time_limit.has_time_left() {
            self.replay_killed().await;
            let rows = join_all(self.sandboxes.iter().map(Sandbox::ledger_total)).await;
            // Messages that were sent but not recorded are sent again, and must have no effect.
            let unsent = "SELECT count(*) FROM inbox_outbox WHERE status <> 'sent'";
            let unsent = join_all(
                self.sandboxes
                    .iter()
                    .map(|sandbox| Db::number(&sandbox.pool, unsent)),
            )
            .await;
            if rows[2] >= rows[0] && unsent == [0; 3] {
                return;
            }
            if rows != last {
                (last, time_limit) = (rows, TimeLimit::new(LIMIT));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Replays each message that was in flight during so many kills that it was dead-lettered, and blocks its key.
    async fn replay_killed(&self) {
        let killed = format!(
            "SELECT concat(id, '') FROM inbox_dead_letters WHERE status = 'open' AND {WAS_KILLED}"
        );
        for (service, sandbox) in SERVICES.iter().zip(&self.sandboxes) {
            for id in sandbox.texts(&killed).await {
                eprintln!(
                    "{service:?}: replaying the dead letter {id}, which was killed too often"
                );
                let id: i64 = id.parse().expect("no number");
                let letters = sandbox.admin().await.dead_letters();
                letters.force_replay(id).await.expect("no replay");
            }
        }
    }

    /// Returns a service's ledger rows for `account`, in insertion order.
    async fn ledger(&self, service: usize, account: &str) -> Vec<String> {
        let rows = format!(
            "SELECT concat(amount, ' ', msg_id) FROM ledger WHERE account = '{account}' ORDER BY id"
        );
        Db::texts(&self.sandboxes[service].pool, &rows).await
    }
}

fn compare(what: &str, expected: &[String], found: &[String], verdict: &mut Verdict) {
    let faults = |verdict: &Verdict| verdict.lost.len() + verdict.doubled.len();
    let before = faults(verdict);
    for row in expected {
        match found.iter().filter(|other| *other == row).count() {
            0 => verdict
                .lost
                .push(format!("the chain's {what} are missing {row}")),
            1 => {}
            times => verdict
                .doubled
                .push(format!("the chain's {what} have {row} {times} times")),
        }
    }
    if faults(verdict) == before && found != expected {
        let same = expected
            .iter()
            .zip(found)
            .take_while(|(one, other)| one == other)
            .count();
        verdict.wrong.push(format!(
            "the chain's {what} are out of order, starting at {:?}",
            found.get(same)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_fault_is_found() {
        for (found, faults) in [
            ("a b", [0, 0, 0]),
            ("a", [1, 0, 0]),
            ("a b b", [0, 1, 0]),
            ("b a", [0, 0, 1]),
            ("a b c", [0, 0, 1]),
        ] {
            let (rows, mut verdict) = (
                |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned)),
                Verdict::default(),
            );
            compare("rows", &rows("a b"), &rows(found), &mut verdict);
            assert_eq!(
                [
                    verdict.lost.len(),
                    verdict.doubled.len(),
                    verdict.wrong.len()
                ],
                faults,
                "{found}"
            );
        }
    }
}
