//! Turns a leased message into a delivery.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inbox_core::__internal::StoredId;
use inbox_core::adapter::{Capabilities, Delivery, Peer};
use inbox_core::{Envelope, MessageId};

use super::leases::Leases;
use crate::db::{InboxDatabase, LeasedMessage, Received};
use crate::dispatch::{Dispatcher, Intake, Prefetch, Receipt, Route};
use crate::observe::FailPoint;
use crate::process::LeasedRow;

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
        let id = message
            .message_id
            .and_then(|id| MessageId::from_stored(StoredId::from_encoded(&id)).ok());
        dispatcher.cx.hook.reach(
            FailPoint::AfterLease,
            id.as_ref().map_or("", MessageId::as_str),
        );
        let (received, unreadable) = match message.received {
            Ok(received) => (received, None),
            Err(error) => {
                let mut envelope = Envelope::new(message.payload);
                envelope.id = id.as_ref().map(ToString::to_string);
                (
                    Received::new(envelope),
                    Some(format!("{error}; row {}", message.lease.row)),
                )
            }
        };
        let backlog = &dispatcher.backlog.lanes[lane];
        let is_identified = message.unidentified.is_none();
        let row = Arc::new(LeasedRow {
            consumer: backlog.name().to_owned(),
            unidentified: message.unidentified,
            id,
            created_at: message.created_at,
            lease: message.lease,
            // During a rolling update, the row and the handler can have different modes.
            is_stored_mode: is_identified && (message.age.is_some() || backlog.is_stored),
            is_done: false.into(),
            last_error: OnceLock::new(),
            ordering_key: message.ordering_key,
            is_retry,
            lost_leases: message.lost_leases,
            rerun: message.rerun,
            waited: message.waited,
            unreadable,
        });
        let recorded_type = message.message_type.filter(|_| row.recipients().is_none());
        let token = leases.add(lane, Arc::clone(&row), received.original.payload.len());
        let delivery = Delivery::new(received.original, token).redelivered(row.lost_leases > 0);
        let settle = Arc::<Leases<Db>>::clone(leases);
        let (original, receipt) = Receipt::split(delivery, Peer::Broker, settle, slot, Some(row));
        intake.accept(
            Received {
                original,
                recorded_type: recorded_type.map(Box::from),
                caused_by: message.caused_by.map(Box::from),
                ..received
            },
            receipt,
        );
    }

    pub(super) async fn all_settled(&self) {
        self.unsettled.all_settled().await;
    }
}
