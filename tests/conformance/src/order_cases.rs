//! Cases in which an inline handler's keys must keep their order while a message waits for a retry.

use std::borrow::Cow;
use std::num::NonZeroUsize;
use std::slice;
use std::time::Duration;

use inbox_runtime::__internal::{CallError, Handler, HandlerFuture, HandlerSpec, Hooks};
use inbox_runtime::adapter::{ConsumerLimits, Source as _};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::{BoxError, Envelope, HandlerError, Place, Tx};
use sqlx::Sqlite;

use crate::ensure::{Checked, ensure_eq};
use crate::fixture::Fixture;
use crate::handlers::{Probe, Running, bill, failed, numbered, without_handlers};
use crate::queue::Queue;
use crate::recorded::Record;
use crate::rig::{Rig, Setup};

/// The longest delay that a message spends in memory.
const IN_MEMORY: Duration = Duration::from_millis(200);
const PARKED: Duration = Duration::from_millis(300);

/// A case fills less than half of this prefetch, so a short delay is not parked.
const ROOMY: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// The messages of each key. The second one fails.
const PER_KEY: usize = 4;

/// Each key is named after its failure. The numbers are the failed runs, and how many of them count as attempts.
const RETRIES: [(&str, usize, u32); 5] = [
    ("error", 2, 2),
    ("delayed", 2, 2),
    ("postponed", 1, 0),
    // More than `max_conflict_runs`, so the last retry has a delay.
    ("conflict", 6, 0),
    ("disconnected", 2, 0),
];

/// Bills a message. Then `KEY-0` waits for the probe, and `KEY-1` fails as its key says, `failures(KEY)` times.
#[derive(Debug)]
struct BillInOrder {
    probe: Probe,
    failures: fn(&str) -> usize,
}

impl Handler for BillInOrder {
    type Db = Sqlite;

    fn spec(&self) -> HandlerSpec {
        static ACCOUNT: Place = Place::Payload(Cow::Borrowed("/account"));
        HandlerSpec::new("billing", "conformance::bill_in_order").order_by(&ACCOUNT)
    }

    fn requirements(&self, _needs: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Self::Db> {
        Hooks::default()
    }

    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<Sqlite>,
    ) -> HandlerFuture<'a> {
        Box::pin(async move {
            for one in incoming {
                let id = one.id().as_str();
                self.probe.enter(one);
                bill("billing", slice::from_ref(one), tx).await?;
                if id.ends_with("-0") {
                    self.probe.wait().await?;
                } else if let Some(key) = id.strip_suffix("-1")
                    && self.probe.entered(id) <= (self.failures)(key)
                {
                    fail(key, tx).await?;
                }
            }
            Ok(())
        })
    }
}

async fn fail(key: &str, tx: &mut Tx<Sqlite>) -> Result<(), CallError> {
    let error = match key {
        "delayed" => HandlerError::retry_after(PARKED, "not yet"),
        "postponed" => HandlerError::postpone(PARKED, "not yet"),
        "conflict" => {
            // Inside a transaction, this fails with SQLITE_LOCKED.
            let checkpoint = sqlx::query("PRAGMA wal_checkpoint").execute(tx).await;
            return checkpoint.map(drop).map_err(failed);
        }
        // SQLite has no connection to cut. The driver returns this error once it has lost a connection's thread.
        "disconnected" => sqlx::Error::WorkerCrashed.into(),
        _ => HandlerError::new("not yet"),
    };
    Err(CallError::Handler(error))
}

fn message(key: &str, number: usize) -> Envelope {
    Envelope::new(format!(r#"{{"account":"{key}","amount":100}}"#))
        .id(format!("{key}-{number}"))
        .message_type("OrderPlaced")
}

fn messages(key: &str) -> Vec<Envelope> {
    (0..PER_KEY).map(|number| message(key, number)).collect()
}

/// Returns a prefetch with which the source redelivers in order, if there is one. Some brokers need it to be 1.
async fn ordered_prefetch<R: Rig>(queue: &Queue<R>) -> Result<Option<NonZeroUsize>, BoxError> {
    for prefetch in [ROOMY, NonZeroUsize::MIN] {
        let limits = ConsumerLimits::new(prefetch, Duration::ZERO, 1);
        let info = queue.rig.source().inspect(&limits).await?;
        if info.capabilities.redelivers_in_order && (info.problems.is_empty() || prefetch < ROOMY) {
            return Ok(Some(prefetch));
        }
    }
    Ok(None)
}

const UNORDERED: &str = "its source does not declare that it redelivers in order";

pub(crate) async fn lacks_order<R: Rig>() -> Result<Option<String>, BoxError> {
    let prefetch = ordered_prefetch(&Queue::<R>::new(Setup::Ordered).await?).await?;
    Ok(prefetch.is_none().then(|| UNORDERED.to_owned()))
}

async fn start<R: Rig>(
    app: &Fixture<R>,
    failures: fn(&str) -> usize,
) -> Result<(Running, Record), BoxError> {
    let prefetch = ordered_prefetch(&app.queue).await?.ok_or(UNORDERED)?;
    let retry = RetryPolicy::default()
        .first_delay(IN_MEMORY / 4)
        .max_delay(IN_MEMORY / 2)
        .max_delay_in_memory(IN_MEMORY);
    let (probe, (source, record)) = (app.probe.clone(), app.recorded());
    let inbox = without_handlers(&app.ledger.pool, source)
        .register(BillInOrder { probe, failures })
        .prefetch(prefetch.get())
        .poll_interval(Duration::from_millis(50))
        .retry(retry);
    Ok((Running::start(inbox).await?, record))
}

/// Waits for `per_key` messages of each key, stops the inbox, and checks that they were billed once and in order.
async fn finish<R: Rig>(
    app: &Fixture<R>,
    (running, record): (Running, Record),
    keys: &[&str],
    per_key: usize,
) -> Checked {
    let ids = Vec::from_iter(keys.iter().flat_map(|key| numbered(key, per_key)));
    app.until_billed(ids.len()).await?;
    let last = Vec::from_iter(keys.iter().map(|key| format!("{key}-{}", per_key - 1)));
    app.until_each_acked(&record, &last).await?;
    app.stop(running).await?;
    for key in keys {
        let billed = app.ledger.ids_in_order(key).await?;
        ensure_eq!(billed, numbered(key, per_key), "the order of the rows");
    }
    ensure_eq!(record.nacks(), 0, "nacks of messages that wait for a retry");
    app.ensure_billed_once(ids).await
}

pub(crate) async fn retries<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Ordered).await?;
    let keys = RETRIES.map(|(key, ..)| key);
    let failures = |key: &str| RETRIES.iter().find(|it| it.0 == key).map_or(0, |it| it.1);
    let inbox = start(&app, failures).await?;
    // Other keys would keep the worker busy until a short delay is over, and nothing could overtake.
    for (earlier, key) in keys.into_iter().enumerate() {
        app.queue.rig.publish(&messages(key)).await?;
        app.probe.pass(1);
        app.until_billed((earlier + 1) * PER_KEY).await?;
    }
    finish(&app, inbox, &keys, PER_KEY).await?;
    for (key, failures, attempts) in RETRIES {
        let id = format!("{key}-1");
        ensure_eq!(
            (app.probe.entered(&id), app.probe.last_attempt(&id)),
            (failures + 1, Some(attempts + 1)),
            "the runs and the last attempt of `{id}`"
        );
    }
    Ok(())
}

pub(crate) async fn handover<R: Rig>() -> Checked {
    let app = Fixture::<R>::new(Setup::Ordered).await?;
    // The parked key comes first, because a broker may deliver nothing behind a message that waits in memory.
    let keys = ["postponed", "error"];
    app.queue.rig.publish(&keys.map(messages).concat()).await?;
    app.probe.pass(keys.len());
    let (old, _) = start(&app, |_| usize::MAX).await?;
    let has_waited = |key| app.probe.entered(&format!("{key}-1")) >= 2;
    let both = async || Ok(keys.into_iter().all(has_waited));
    app.queue.eventually("a retry of each key", both).await?;
    app.stop(old).await?;

    let later = keys.map(|key| message(key, PER_KEY));
    app.queue.rig.publish(&later).await?;
    finish(&app, start(&app, |_| 0).await?, &keys, PER_KEY + 1).await
}
