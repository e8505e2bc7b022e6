//! Passes leased rows to the intake of their original source.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::adapter::Capabilities;

use crate::db::{InboxDatabase, LeasedMessage, RowKind};
use crate::dispatch::{Dispatcher, Intake};
use crate::observe::FailPoint;
use crate::origin::{Leases, Origin};
use crate::routing::Route;

pub(super) struct Deliverer<Db: InboxDatabase> {
    /// Keyed by the message's original source.
    intakes: HashMap<String, Intake<Db>>,
}

impl<Db: InboxDatabase> Deliverer<Db> {
    pub(super) fn new<'r>(
        dispatcher: &Arc<Dispatcher<Db>>,
        routes: impl Iterator<Item = &'r Route<Db>>,
    ) -> Self {
        let intakes = routes.map(|route| {
            // A row can wait for any delay, and its nacks are not counted. It keeps the ordering key of its source.
            let capabilities = Capabilities::new()
                .max_delay(Duration::MAX)
                .counts_nacks(false)
                .orders_by_key(route.capabilities.orders_by_key);
            let route = Arc::new(route.with(capabilities));
            (route.source.clone(), Intake::new(dispatcher, route))
        });
        Self {
            intakes: intakes.collect(),
        }
    }

    pub(super) fn deliver(
        &self,
        dispatcher: &Dispatcher<Db>,
        leases: &Arc<Leases>,
        lane: usize,
        message: LeasedMessage,
    ) {
        let LeasedMessage {
            mut row, received, ..
        } = message;
        // A lease takes only rows whose source this process has.
        let Some(intake) = self.intakes.get(&message.source) else {
            return;
        };
        let id = row.kind.identified().map_or("", |it| it.id().id());
        dispatcher.cx.hook.reach(FailPoint::AfterLease, id);
        row.kind = match row.kind {
            // It was replayed for a stored handler, or parked by a version in which the handler was inline.
            RowKind::Parked(it) if dispatcher.due.lanes[lane].is_stored => RowKind::Stored(it),
            kind => kind,
        };
        let origin = Origin::Row(leases.add(lane, row, received.original.payload.len()));
        match message.problem {
            None => intake.accept(received, origin),
            Some(problem) => intake.accept_unreadable(received, origin, problem),
        }
    }
}
