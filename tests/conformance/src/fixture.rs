//! An application around a case's queue: inbox, handlers and ledger.

use inbox_runtime::BoxError;
use inbox_runtime::adapter::{Disposition, Peer};
use inbox_runtime::testing::TimeLimit;

use crate::ensure::Checked;
use crate::handlers::{Probe, Running, inbox, orders};
use crate::impaired::HidesWindow;
use crate::ledger::Ledger;
use crate::queue::{QUIET, Queue};
use crate::recorded::{Event, Record, Recorded};
use crate::rig::{Ability, Rig, Setup};

pub(crate) struct Fixture<R> {
    pub(crate) queue: Queue<R>,
    pub(crate) ledger: Ledger,
    pub(crate) probe: Probe,
}

impl<R: Rig> Fixture<R> {
    pub(crate) async fn new(setup: Setup) -> Result<Self, BoxError> {
        Ok(Self {
            queue: Queue::new(setup).await?,
            ledger: Ledger::new().await?,
            probe: Probe::new(),
        })
    }

    pub(crate) fn recorded(&self) -> (Recorded<R::Source>, Record) {
        Recorded::new(self.queue.rig.source())
    }

    /// Starts an inbox that records its events.
    pub(crate) async fn run(&self) -> Result<(Running, Record), BoxError> {
        let (source, record) = self.recorded();
        let inbox =
            inbox(&self.ledger.pool, source, &self.probe).on_fail_point(record.fail_point_hook());
        Ok((Running::start(inbox).await?, record))
    }

    pub(crate) async fn until_acked(&self, record: &Record, messages: usize) -> Checked {
        let what = format!("{messages} acks");
        let acked = async || Ok(record.acks().len() >= messages);
        let all = self.queue.eventually(&what, acked).await;
        all.map_err(|error| format!("{error}; found {}", record.acks().len()).into())
    }

    /// Runs normal inboxes until these messages are billed and the queue is empty.
    pub(crate) async fn finish(&self, ids: &[&str]) -> Checked {
        let mut deadline = TimeLimit::new(self.queue.timeout());
        loop {
            let (source, record) = self.recorded();
            // A short settle window would fail the startup checks.
            let inbox = inbox(&self.ledger.pool, HidesWindow(source), &self.probe);
            let running = Running::start(inbox).await?;
            self.until_billed(ids.len()).await?;
            // A billed message may still be redelivered.
            tokio::time::sleep(QUIET).await;
            let each = async || Ok(is_all_settled(&record));
            self.queue
                .eventually("every delivery to be settled", each)
                .await?;
            self.stop(running).await?;
            let is_done = R::lacks(Ability::Count).is_some() || self.queue.rig.left().await? == 0;
            if is_done || !deadline.has_time_left() {
                break;
            }
        }
        self.ensure_billed_once(ids.iter().copied()).await
    }

    /// Ends a case that counts acks. Under load, a lease can expire and cause more deliveries than messages.
    pub(crate) async fn end_load(&self, ids: &[String]) -> Checked {
        let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
        match self.queue.capabilities().lease {
            Some(_) => self.finish(&ids).await,
            None => self.ensure_billed_once(ids).await,
        }
    }

    /// Checks that the queue is empty, and that exactly these messages were billed, once each.
    pub(crate) async fn ensure_billed_once(
        &self,
        ids: impl IntoIterator<Item: Into<String>>,
    ) -> Checked {
        self.queue.ensure_empty().await?;
        self.ledger.ensure_billed_by("billing", ids).await
    }

    pub(crate) async fn publish(&self, ids: impl IntoIterator<Item: Into<String>>) -> Checked {
        self.queue.rig.publish(&orders(ids)).await
    }

    /// Waits until the latest delivery of each message is acked.
    pub(crate) async fn until_each_acked(
        &self,
        record: &Record,
        ids: &[impl AsRef<str>],
    ) -> Checked {
        if self.queue.capabilities().peer != Peer::Broker {
            // An ack counts only if the sender was still connected to receive it.
            return self.queue.ensure_empty().await;
        }
        let acked = async || {
            let events = record.events();
            Ok(ids.iter().all(|id| is_last_acked(&events, id.as_ref())))
        };
        self.queue
            .eventually("an ack of every message", acked)
            .await
    }

    pub(crate) async fn until_billed(&self, messages: usize) -> Checked {
        let messages = i64::try_from(messages)?;
        let what = format!("{messages} rows");
        let billed = async || Ok(self.ledger.rows().await? >= messages);
        self.queue.eventually(&what, billed).await
    }

    pub(crate) async fn until_entered(&self, id: &str) -> Checked {
        let entered = async || Ok(self.probe.entered(id) > 0);
        self.queue
            .eventually(&format!("the handler to start on `{id}`"), entered)
            .await
    }

    pub(crate) async fn stop(
        &self,
        running: Running,
    ) -> Result<inbox_runtime::monitor::ShutdownReport, BoxError> {
        running.stop(self.queue.timeout()).await
    }
}

fn is_all_settled(record: &Record) -> bool {
    let dispositions = record.acks().len() + record.nacks();
    let is_delivery = |event: &&Event| matches!(event, Event::Delivered { .. });
    dispositions >= record.events().iter().filter(is_delivery).count()
}

fn is_last_acked(events: &[Event], id: &str) -> bool {
    let last = |wanted: &dyn Fn(&Event) -> bool| events.iter().rposition(wanted);
    let delivered = last(&|event| matches!(event, Event::Delivered { id: of, .. } if of == id));
    let acked = last(
        &|event| matches!(event, Event::Settled { id: of, disposition: Disposition::Ack, done: true, .. } if of == id),
    );
    acked > delivered
}
