//! Applies the values in the consumers' records that can change while a process runs: pauses and standbys.
//!
//! A running inbox gets them with each poll. `process` also works without one, and then reads them itself.

use std::collections::BTreeSet;
use std::time::Instant;

use inbox_core::adapter::Peer;

use super::dispatcher::Dispatcher;
use crate::barrier::Records;
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::{ConsumerRow, FailureText, InboxDatabase, Owner, RecordedStandbys};
use crate::log_limit::log_limited;
use crate::observe::{AlertDetail, AlertKind, Subject};
use crate::process::Retry;
use crate::routing::Route;

impl<Db: InboxDatabase> Dispatcher<Db> {
    /// Applies the result of a query that began at `read_at`, unless a later one has overtaken it.
    pub(crate) fn apply_controls(
        &self,
        paused: BTreeSet<String>,
        standbys: RecordedStandbys,
        read_at: Instant,
    ) {
        let mut latest = self.controls.read_at.lock();
        if *latest > Some(read_at) {
            return;
        }
        *latest = Some(read_at);
        self.cx.barrier.set_recorded(Records::Own, standbys);
        if *self.controls.paused.borrow() != paused {
            tracing::warn!(?paused, "an operator has paused or resumed a consumer");
            for name in paused.symmetric_difference(&self.controls.paused.borrow()) {
                let detail = AlertDetail::new(format!("the consumer `{name}` is paused"));
                let alerts = self.cx.monitor.alerts().about(Subject::consumer(name));
                alerts.set(AlertKind::Paused, paused.contains(name).then_some(detail));
            }
            self.controls.paused.send_replace(paused);
        }
    }

    /// Applies those of `records` that belong to this process's consumers.
    pub(crate) fn apply_records(&self, mut records: Vec<ConsumerRow>, read_at: Instant) {
        let lanes = &self.due.lanes;
        records.retain(|row| lanes.iter().any(|lane| lane.name() == row.name));
        let paused = records.iter().filter(|row| row.paused_at.is_some());
        let paused = paused.map(|row| row.name.clone()).collect();
        let standbys = records
            .into_iter()
            .filter_map(|row| Some((Owner::Consumer(row.name), row.standbys?)));
        self.apply_controls(paused, standbys.collect(), read_at);
    }

    /// Reads the records unless that has happened within the poll interval.
    pub(crate) async fn refresh_controls(&self) -> Result<(), Retry> {
        let (cx, now) = (&self.cx, Instant::now());
        let is_fresh = || {
            self.controls
                .read_at
                .lock()
                .is_some_and(|at| now < at + cx.settings.poll_interval)
        };
        if is_fresh() {
            return Ok(());
        }
        let refreshing = with_timeout(STATEMENT_LIMIT, "reading the consumer records", async {
            let _reading = self.controls.reading.lock().await;
            if !is_fresh() {
                let began = Instant::now();
                self.apply_records(cx.consumer_records().await?, began);
            }
            Ok(())
        });
        match cx.unless_stopped(refreshing).await {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                cx.monitor.database().record_down(&error);
                log_limited!(
                    warn,
                    (),
                    error = FailureText::of_error(&error).masked(),
                    "the consumer records cannot be read; the message will be retried"
                );
                return Err(Retry::INFRASTRUCTURE);
            }
            None => return Err(Retry::REQUEUE),
        }
        cx.monitor.database().record_up();
        Ok(())
    }

    pub(crate) fn is_paused(&self, consumer: &str) -> bool {
        self.controls.paused.borrow().contains(consumer)
    }

    /// Waits until a source's pause state is `is_paused`. A source is paused while any of its inline consumers is,
    /// unless its peer is a sender.
    pub(crate) async fn wait_for_pause_state(&self, route: &Route<Db>, is_paused: bool) {
        let has_that_state = |paused: &BTreeSet<String>| {
            let mut inline = route.handlers().filter(|handler| !handler.spec.is_stored());
            let has_paused = inline.any(|handler| paused.contains(handler.spec.consumer));
            (has_paused && route.capabilities.peer == Peer::Broker) == is_paused
        };
        let _ = self
            .controls
            .paused
            .subscribe()
            .wait_for(has_that_state)
            .await;
    }
}
