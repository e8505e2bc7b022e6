//! Generates deploys of the consumers of local messages. No order of them may run a message twice, or out of order.
//! That includes a rename that crashes just after a commit, and is rolled back.
//!
//! It ends as the guide says: the last release keeps a handler under each old name, until those have no messages left.
//!
//! Unlike the main model, this one lets its steps overlap, because a rolling deploy is a race.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use fastrand::Rng;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, eventually, on_each_database,
};
use inbox_runtime::__internal::{CallError, Handler, HandlerFuture, HandlerSpec, Hooks, Mode};
use inbox_runtime::admin::{Admin, Operator};
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{HandlerError, Inbox, InboxBuilder, Place, SourceConfig, Tx};

use crate::process::{Process, Script};
use crate::setting;

const CONSUMERS: [&str; 3] = ["mail", "receipts", "refunds"];
const TYPES: [&[&str]; 2] = [&["Paid"], &["Refunded"]];

/// The steps of one sequence. Each start takes as long as several steps of the main model.
const STEPS: usize = 60;

mod slow {
    use super::*;

    on_each_database!(
        #[tokio::test(flavor = "multi_thread")]
        async fn no_order_of_deploys_runs_a_local_message_twice_or_out_of_order() {
            let first = setting("INBOX_MODEL_SEED", 0);
            for seed in first..first + setting("INBOX_MODEL_STEPS", 500).div_ceil(250) {
                eprintln!("seed {seed}");
                Fleet::<Db>::explore(Rng::with_seed(seed as u64)).await;
            }
        }
    );
}

/// A version of the service. The difference between two of them is a rename, a split, a merge or a change of options.
#[derive(Debug, Clone, Copy)]
struct Release {
    /// The consumer of each type.
    consumers: [&'static str; 2],
    mode: Mode,
    has_order_by: bool,
}

impl Release {
    fn any(rng: &mut Rng) -> Self {
        Self {
            consumers: [(); 2].map(|()| CONSUMERS[rng.usize(..CONSUMERS.len())]),
            mode: if rng.bool() {
                Mode::Stored
            } else {
                Mode::Inline
            },
            has_order_by: rng.bool(),
        }
    }
}

#[derive(Debug)]
struct Published {
    destination: &'static str,
    /// The index of its type.
    kind: usize,
    key: Option<u8>,
}

struct Fleet<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    admin: Admin<Db, Operator>,
    running: Vec<(Release, Running)>,
    /// Each message's id is its position.
    published: Vec<Published>,
    failed: Arc<Mutex<HashSet<usize>>>,
}

impl<Db: TestDatabase> Fleet<Db> {
    async fn explore(mut rng: Rng) {
        let sandbox = Db::fresh(4).await;
        let mut fleet = Self {
            admin: sandbox.admin().await,
            sandbox,
            running: Vec::new(),
            published: Vec::new(),
            failed: Arc::default(),
        };
        let mut releases = vec![Release::any(&mut rng)];
        for _ in 0..STEPS {
            // An earlier release is a rollback, or another instance.
            let release = releases[rng.usize(..releases.len())];
            let other = Release::any(&mut rng);
            match rng.u8(..12) {
                0 | 1 if fleet.running.len() < 3 => fleet.start(release).await,
                2 if fleet.running.len() < 3 => {
                    releases.push(other);
                    fleet.start(other).await;
                }
                3 => {
                    eprintln!("a failed start of {other:?}");
                    fleet.builder(other).build().await.unwrap();
                }
                4 | 5 if !fleet.running.is_empty() => {
                    fleet.stop(rng.usize(..fleet.running.len())).await
                }
                6 => fleet.until_settled().await,
                7 if !fleet.running.is_empty() => fleet.crash_a_rename(other, &mut rng).await,
                _ => fleet.publish(&mut rng).await,
            }
        }
        fleet.finish(Release::any(&mut rng)).await;
        fleet.check().await;
    }

    fn builder(&self, release: Release) -> InboxBuilder<Db> {
        self.with_handlers(
            release,
            &Vec::from_iter(release.consumers.into_iter().zip(TYPES)),
        )
    }

    /// Returns a release that also runs the messages that were published to other consumers.
    fn with_old_names(&self, release: Release) -> InboxBuilder<Db> {
        let all = CONSUMERS.map(|consumer| TYPES.map(|types| (consumer, types)));
        self.with_handlers(release, all.as_flattened())
    }

    fn with_handlers(
        &self,
        release: Release,
        handlers: &[(&'static str, &'static [&'static str])],
    ) -> InboxBuilder<Db> {
        let mut builder = Inbox::builder(self.sandbox.lazy_pool(8))
            .fast_polls()
            .fast_retries();
        for consumer in BTreeSet::from_iter(handlers.iter().map(|it| it.0)) {
            builder = builder.source(consumer, SourceConfig::local());
        }
        for &(consumer, types) in handlers {
            let mut spec = HandlerSpec::new(consumer, types[0])
                .on(types)
                .mode(release.mode);
            if release.has_order_by {
                spec = spec.order_by(const { &Place::KeyProperty });
            }
            builder = builder.register(Booking::<Db> {
                spec,
                failed: Arc::clone(&self.failed),
                database: PhantomData,
            });
        }
        builder
    }

    async fn start(&mut self, release: Release) {
        eprintln!("start {release:?}");
        let running = self.builder(release).start().await;
        self.running.push((release, running));
    }

    async fn stop(&mut self, position: usize) {
        let (release, running) = self.running.remove(position);
        eprintln!("stop {release:?}");
        running.stop().await;
    }

    /// Publishes a few messages as each running release does.
    async fn publish(&mut self, rng: &mut Rng) {
        for (release, _) in &self.running {
            let mut tx = self.sandbox.pool.begin().await.unwrap();
            for _ in 0..4 {
                let (number, kind, key) = (
                    self.published.len(),
                    rng.usize(..2),
                    rng.u8(..4).checked_sub(1),
                );
                let destination = release.consumers[kind];
                let mut message = tx
                    .publish(destination, &number)
                    .local()
                    .message_type(TYPES[kind][0]);
                if let Some(key) = key {
                    message = message.key(key.to_string());
                }
                message.await.unwrap();
                self.published.push(Published {
                    destination,
                    kind,
                    key,
                });
            }
            tx.commit().await.unwrap();
        }
    }

    /// Returns the messages that have run, in order.
    async fn ledger(&self) -> Vec<usize> {
        let ids = self.sandbox.ledger().await;
        ids.iter().map(|id| id.parse().unwrap()).collect()
    }

    /// Waits for each message that has a running handler, unless one with its key has none.
    async fn until_settled(&self) {
        let can_run = |it: &Published| {
            let mut releases = self.running.iter();
            releases.any(|(release, _)| release.consumers[it.kind] == it.destination)
        };
        eventually("the messages that can run", || async {
            let ledger = self.ledger().await;
            let waiting = self
                .published
                .iter()
                .enumerate()
                .filter(|(number, _)| !ledger.contains(number));
            let (able, unable): (Vec<_>, Vec<_>) =
                waiting.map(|(_, it)| it).partition(|it| can_run(it));
            able.iter()
                .all(|it| it.key.is_some() && unable.iter().any(|other| other.key == it.key))
        })
        .await;
    }

    /// Starts `release` with a handler under each old name, kills it after its first commit, and rolls back.
    async fn crash_a_rename(&mut self, release: Release, rng: &mut Rng) {
        eprintln!("a crash of {release:?}");
        let previous = self.running[0].0;
        self.builder(release).build().await.unwrap();
        for consumer in previous.consumers {
            self.admin.pause(consumer).await.unwrap();
        }
        self.publish(rng).await;
        self.sandbox.until_count(0, "inbox_outbox").await;
        while !self.running.is_empty() {
            self.stop(0).await;
        }
        for consumer in previous.consumers {
            self.admin.resume(consumer).await.unwrap();
        }

        let script = Arc::new(Mutex::new(Script::default()));
        script.lock().unwrap().crash = Some((FailPoint::AfterCommit, None));
        let process = Process::start(self.with_old_names(release), Arc::clone(&script)).await;
        eventually("the crash", || async {
            let unfinished = self.sandbox.count("inbox_messages WHERE status <> 'done'");
            unfinished.await == 0 || script.lock().unwrap().crash.is_none()
        })
        .await;
        drop(process);
        // This is what the reaper does once the leases have expired.
        let reap = format!(
            "UPDATE inbox_messages SET next_attempt_at = {} WHERE claimed_at IS NOT NULL; \
             UPDATE inbox_messages SET status = 'pending', claimed_at = NULL, claimed_by = NULL, claim_token = NULL, \
             lost_leases = lost_leases + 1 WHERE status = 'processing'",
            Db::in_seconds(0),
        );
        self.sandbox.run(&reap).await;
        self.start(previous).await;
    }

    /// Ends with one release, which runs all remaining messages.
    async fn finish(&mut self, last: Release) {
        let running = self.with_old_names(last).start().await;
        self.running.push((last, running));
        while self.running.len() > 1 {
            self.stop(0).await;
        }
        self.sandbox.until_count(0, "inbox_outbox").await;
        self.sandbox
            .until_count(0, "inbox_messages WHERE status <> 'done'")
            .await;
        self.stop(0).await;
    }

    async fn check(&self) {
        let ledger = self.ledger().await;
        let mut sorted = ledger.clone();
        sorted.sort_unstable();
        assert_eq!(
            sorted,
            Vec::from_iter(0..self.published.len()),
            "each runs once"
        );
        assert_eq!(self.sandbox.dead_letters().await, [""; 0]);

        let mut last = HashMap::new();
        for number in ledger {
            let message = &self.published[number];
            if let Some(key) = message.key {
                let previous = last.insert((message.destination, key), number);
                assert!(
                    previous < Some(number),
                    "{previous:?} overtook {number}: {message:?}"
                );
            }
        }
    }
}

/// Writes a message's number to the ledger. Some messages fail once, so that an unordered one would overtake them.
struct Booking<Db> {
    spec: HandlerSpec,
    failed: Arc<Mutex<HashSet<usize>>>,
    database: PhantomData<fn() -> Db>,
}

impl<Db: TestDatabase> Booking<Db> {
    async fn handle(&self, message: &Incoming<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        let number: usize = serde_json::from_slice(&message.envelope().payload)?;
        if number.is_multiple_of(7) && self.failed.lock().unwrap().insert(number) {
            return Err(HandlerError::new("not yet"));
        }
        let order = OrderPlaced {
            account: self.spec.consumer.to_owned(),
            amount: 1,
        };
        Ok(Db::bill(tx, &order, &number.to_string()).await?)
    }
}

impl<Db: TestDatabase> Handler for Booking<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.spec
    }

    fn requirements(&self, _: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, batch: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Box::pin(async { self.handle(&batch[0], tx).await.map_err(CallError::Handler) })
    }
}
