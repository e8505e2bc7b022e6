//! Turns a leased message into a delivery.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inbox_core::Envelope;
use inbox_core::adapter::{Capabilities, Delivery, Peer};

use super::leases::Leases;
use crate::db::{InboxDatabase, LeasedMessage, Received, RowKind};
use crate::dispatch::{Dispatcher, Intake, Prefetch, Receipt};
use crate::observe::FailPoint;
use crate::process::LeasedRow;
use crate::routing::Route;

pub(super) struct Deliverer<Db: InboxDatabase> {
    /// Keyed by the message's original source.
    intakes: HashMap<String, Intake<Db>>,
    /// Only used for counting. The lease windows set the limit.
    unsettled: Prefetch,
}

impl<Db: InboxDatabase> Deliverer<Db> {
    pub(super) fn new<'r>(
        dispatcher: &Arc<Dispatcher<Db>>,
        routes: impl Iterator<Item = &'r Route<Db>>,
    ) -> Self {
        let routes = routes.map(|route| {
            // A row can wait for any delay, and its nacks are not counted. It keeps the ordering key of its source.
            let capabilities = Capabilities::new()
                .max_delay(Duration::MAX)
                .counts_nacks(false)
                .orders_by_key(route.capabilities.orders_by_key);
            Arc::new(route.with(capabilities))
        });
        Self {
            intakes: routes
                .map(|route| (route.source.clone(), Intake::new(dispatcher, route)))
                .collect(),
            unsettled: Prefetch::new(NonZeroUsize::MAX),
        }
    }

    pub(super) async fn deliver(
        &self,
        dispatcher: &Arc<Dispatcher<Db>>,
        leases: &Arc<Leases<Db>>,
        lane: usize,
        is_retry: bool,
        message: LeasedMessage,
    ) {
        // A lease takes only rows whose source this process has.
        let Some(intake) = self.intakes.get(&message.source) else {
            return;
        };
        let Some(slot) = self.unsettled.slot().await else {
            return;
        };
        let id = message.kind.identified().map(|it| it.id().id());
        dispatcher
            .cx
            .hook
            .reach(FailPoint::AfterLease, id.unwrap_or_default());
        let (received, problem) = match message.received {
            Ok(received) => (received, None),
            Err(error) => {
                let mut envelope = Envelope::new(message.payload);
                envelope.id = id.map(str::to_owned);
                let problem = format!("{error}; row {}", message.lease.row);
                (Received::new(envelope), Some(problem))
            }
        };
        let backlog = &dispatcher.backlog.lanes[lane];
        let is_routed = !matches!(message.kind, RowKind::Unrouted(..));
        let row = Arc::new(LeasedRow {
            consumer: backlog.name().to_owned(),
            kind: match message.kind {
                // It was replayed for a stored handler, or parked by a version in which the handler was inline.
                RowKind::Parked(it) if backlog.is_stored => RowKind::Stored(it),
                kind => kind,
            },
            lease: message.lease,
            is_retry,
            lost_leases: message.lost_leases,
            waited: message.waited,
            age: message.age,
            is_wait_requested: false.into(),
            is_done: false.into(),
            last_error: OnceLock::new(),
        });
        let token = leases.add(lane, Arc::clone(&row), received.original.payload.len());
        let delivery = Delivery::new(received.original, token).redelivered(row.lost_leases > 0);
        let settle = Arc::<Leases<Db>>::clone(leases);
        let (original, receipt) = Receipt::split(delivery, Peer::Broker, settle, slot, Some(row));
        let received = Received {
            original,
            recorded_type: message.message_type.filter(|_| is_routed).map(Box::from),
            caused_by: message.caused_by.map(Box::from),
            ..received
        };
        match problem {
            None => intake.accept(received, receipt),
            Some(problem) => intake.accept_unreadable(received, receipt, problem),
        }
    }

    pub(super) async fn all_settled(&self) {
        self.unsettled.all_settled().await;
    }
}
