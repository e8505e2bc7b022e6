//! The dispatch modes. A test must pass in every mode unless it selects one.
//!
//! `INBOX_TEST_DISPATCH` selects the mode for a test run:
//!
//! - `shared`: queued messages share a transaction.
//! - `batch`: every handler takes batches.

use std::ops::RangeInclusive;
use std::slice;
use std::time::Duration;

use inbox_runtime::__internal::{
    BatchLimits, CallError, Handler, HandlerFuture, HandlerSpec, Hooks,
};
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::{Envelope, InboxBuilder, InboxDatabase, Steps, Tx};

/// How many messages may share a transaction.
const SHARING: usize = 16;

/// The maximum batch size. It must not exceed the smallest prefetch of any test.
const BATCH: usize = 4;

/// How long a batch waits to fill up. This is long enough to collect messages that a test publishes together.
const LINGER: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dispatch {
    AsBuilt,
    Shared,
    Batch,
}

impl Dispatch {
    fn of_this_run() -> Self {
        match std::env::var("INBOX_TEST_DISPATCH").as_deref() {
            Err(_) => Self::AsBuilt,
            Ok("shared") => Self::Shared,
            Ok("batch") => Self::Batch,
            Ok(other) => {
                panic!("INBOX_TEST_DISPATCH={other} is neither shared nor batch")
            }
        }
    }

    /// Returns how often a message can fail in a group before it runs alone.
    const fn failures_beside_others(self) -> usize {
        match self {
            Self::AsBuilt => 0,
            Self::Shared => 1,
            // A failed batch is halved until one message remains.
            Self::Batch => BATCH.ilog2() as usize,
        }
    }
}

/// Returns how many messages a worker can have in one transaction.
#[must_use]
pub fn in_one_transaction() -> RangeInclusive<usize> {
    match Dispatch::of_this_run() {
        Dispatch::AsBuilt => 1..=1,
        Dispatch::Shared => 1..=SHARING,
        Dispatch::Batch => 1..=BATCH,
    }
}

/// Returns `true` if queued messages share a transaction in this run.
#[must_use]
pub fn is_shared() -> bool {
    in_one_transaction() != (1..=1)
}

/// Returns an order for a test that holds several handlers and counts their runs.
///
/// A shared transaction runs again if it meets a lock, so in that mode each order has its own account.
#[must_use]
pub fn held_order(id: &str) -> Envelope {
    let mut order = crate::order(id);
    if Dispatch::of_this_run() == Dispatch::Shared {
        order.payload = format!(r#"{{"account":"{id}","amount":100}}"#).into();
    }
    order
}

/// Returns how often a handler may run for a message that would run `alone` times in its own transaction.
///
/// Each time a failed group is split, the message may run again without using an attempt.
#[must_use]
pub fn runs(alone: usize) -> RangeInclusive<usize> {
    alone..=alone + Dispatch::of_this_run().failures_beside_others()
}

/// Asserts that `ran` is within the range that [`runs`] allows.
#[track_caller]
pub fn assert_runs(ran: usize, alone: usize, why: &str) {
    let may = runs(alone);
    assert!(may.contains(&ran), "{ran} runs, not {may:?}: {why}");
}

/// Registers handlers for the current dispatch mode.
pub trait Serve<Db: InboxDatabase> {
    /// Like `register`, but also applies the current dispatch mode.
    #[must_use]
    fn serve<H: Handler<Db = Db>>(self, handler: H) -> Self;
}

impl<Db: InboxDatabase> Serve<Db> for InboxBuilder<Db> {
    fn serve<H: Handler<Db = Db>>(self, handler: H) -> Self {
        match Dispatch::of_this_run() {
            Dispatch::Shared => self.register(Shared(handler)),
            Dispatch::Batch => self.register(InBatches(handler)),
            Dispatch::AsBuilt => self.register(handler),
        }
    }
}

/// Makes a handler share transactions, unless it cannot or has chosen their size itself.
#[derive(Debug)]
pub struct Shared<H>(pub H);

impl<H: Handler> Handler for Shared<H> {
    type Db = H::Db;

    fn spec(&self) -> HandlerSpec {
        let mut spec = self.0.spec();
        if spec.batch.is_none() && !spec.has_steps {
            spec.messages_per_transaction.get_or_insert(SHARING);
        }
        spec
    }

    fn requirements(&self, needs: &mut Requirements) {
        self.0.requirements(needs);
    }

    fn hooks(&self) -> Hooks<Self::Db> {
        self.0.hooks()
    }

    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<H::Db>,
    ) -> HandlerFuture<'a> {
        self.0.call(incoming, tx)
    }

    fn call_with_steps(
        &self,
        incoming: &[Incoming<'_>],
        steps: Steps<H::Db>,
    ) -> HandlerFuture<'static> {
        self.0.call_with_steps(incoming, steps)
    }
}

/// Turns a handler of single messages into a batch handler that runs them in order and stops at the first error.
#[derive(Debug)]
pub struct InBatches<H>(pub H);

impl<H: Handler> Handler for InBatches<H> {
    type Db = H::Db;

    fn spec(&self) -> HandlerSpec {
        let limits = BatchLimits::new(BATCH).linger(LINGER);
        let mut spec = self.0.spec();
        spec.messages_per_transaction = None;
        spec.batch(limits)
    }

    fn requirements(&self, needs: &mut Requirements) {
        self.0.requirements(needs);
    }

    fn hooks(&self) -> Hooks<Self::Db> {
        self.0.hooks()
    }

    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<H::Db>,
    ) -> HandlerFuture<'a> {
        Box::pin(async move {
            for (position, one) in incoming.iter().enumerate() {
                match self.0.call(slice::from_ref(one), tx).await {
                    Err(CallError::Decode(_)) if incoming.len() > 1 => {
                        return Err(CallError::DecodeBatch(vec![position]));
                    }
                    answer => answer?,
                }
            }
            Ok(())
        })
    }
}
