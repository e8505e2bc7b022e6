//! The handler of these tests. It writes to the ledger, and a test can observe it, block it and make it fail.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use inbox_guarantees::{OrderPlaced, TestDatabase, eventually};
use inbox_runtime::__internal::{CallError, Handler, HandlerFuture, HandlerSpec, Hooks};
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::{Envelope, HandlerError, Tx};
use tokio::sync::watch;

/// One run of the handler for one message.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) consumer: &'static str,
    pub(crate) id: String,
    pub(crate) attempt: u32,
    pub(crate) envelope: Envelope,
    /// The number of messages in the same call.
    pub(crate) batch: usize,
    pub(crate) at: Instant,
}

type Rule<T> = Box<dyn Fn(&Run) -> T + Send>;

/// Controls a test's handlers and records their runs.
#[derive(Clone, Default)]
pub(crate) struct Clerk(Arc<Mutex<Notes>>);

#[derive(Default)]
struct Notes {
    runs: Vec<Run>,
    holds: Vec<(Rule<bool>, watch::Receiver<()>)>,
    failure: Option<Rule<Option<HandlerError>>>,
}

/// Blocks runs before their ledger write, until it is dropped.
pub(crate) struct Hold(watch::Sender<()>);

impl Hold {
    pub(crate) async fn until_it_has(&self, runs: usize) {
        // One receiver is the clerk's own.
        eventually(&format!("{runs} runs are held"), || async {
            self.0.receiver_count() > runs
        })
        .await;
    }
}

impl Clerk {
    pub(crate) fn handler<Db: TestDatabase>(&self, spec: HandlerSpec) -> Booking<Db> {
        Booking {
            spec,
            clerk: self.clone(),
            database: PhantomData,
        }
    }

    pub(crate) fn hold(&self, which: impl Fn(&Run) -> bool + Send + 'static) -> Hold {
        let (hold, held) = watch::channel(());
        self.0.lock().unwrap().holds.push((Box::new(which), held));
        Hold(hold)
    }

    /// Makes matching runs fail after their ledger write.
    pub(crate) fn fail(&self, how: impl Fn(&Run) -> Option<HandlerError> + Send + 'static) {
        self.0.lock().unwrap().failure = Some(Box::new(how));
    }

    pub(crate) fn reject(&self, id: &'static str) {
        self.fail(move |run| (run.id == id).then(|| HandlerError::reject("not for us")));
    }

    pub(crate) fn repair(&self) {
        self.fail(|_| None);
    }

    pub(crate) fn runs(&self) -> Vec<Run> {
        self.0.lock().unwrap().runs.clone()
    }

    pub(crate) fn runs_of(&self, id: &str) -> Vec<Run> {
        self.runs().into_iter().filter(|run| run.id == id).collect()
    }

    /// Returns the `Attempt` of each run of a message.
    pub(crate) fn attempts(&self, id: &str) -> Vec<u32> {
        self.runs_of(id).iter().map(|run| run.attempt).collect()
    }

    async fn enter(&self, run: Run) -> Result<(), HandlerError> {
        let (holds, failure) = {
            let mut notes = self.0.lock().unwrap();
            let holds = notes.holds.iter().filter(|(which, _)| which(&run));
            let holds: Vec<_> = holds.map(|(_, held)| held.clone()).collect();
            let failure = notes.failure.as_ref().and_then(|how| how(&run));
            notes.runs.push(run);
            (holds, failure)
        };
        for mut held in holds {
            let _dropped = held.changed().await;
        }
        failure.map_or(Ok(()), Err)
    }
}

/// Bills an account named after the consumer. That account has no row, so no row lock can impose an order.
///
/// A handler named `refund` books a negative amount.
pub(crate) struct Booking<Db> {
    spec: HandlerSpec,
    clerk: Clerk,
    database: PhantomData<fn() -> Db>,
}

impl<Db: TestDatabase> Booking<Db> {
    async fn book(&self, batch: &[Incoming<'_>], tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        let order = OrderPlaced {
            account: self.spec.consumer.to_owned(),
            amount: if self.spec.name == "refund" { -1 } else { 1 },
        };
        for message in batch {
            let run = Run {
                consumer: self.spec.consumer,
                id: message.id().as_str().to_owned(),
                attempt: message.attempt(),
                envelope: message.envelope().clone(),
                batch: batch.len(),
                at: Instant::now(),
            };
            let outcome = self.clerk.enter(run).await;
            Db::bill(tx, &order, message.id().as_str()).await?;
            outcome?;
        }
        Ok(())
    }
}

impl<Db: TestDatabase> Handler for Booking<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.spec
    }

    fn requirements(&self, _: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Self::Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, batch: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Box::pin(async { self.book(batch, tx).await.map_err(CallError::Handler) })
    }
}
