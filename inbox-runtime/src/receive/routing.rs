//! Makes jobs of a delivery: one for each consumer that takes it.

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::{Delivery, Envelope, Settle};
use smallvec::{SmallVec, smallvec};
use tokio::sync::OwnedSemaphorePermit;

use crate::db::InboxDatabase;
use crate::model::{
    Context, Job, Receipt, Registered, Route, Stored, Unrouted, handler_of_row, list,
};

/// What each job of a delivery is for. There is at least one.
type Parts<Db> = SmallVec<[Result<Arc<Registered<Db>>, Unrouted>; 2]>;

pub(super) fn enqueue<Db: InboxDatabase>(
    cx: &Context<Db>,
    route: &Arc<Route<Db>>,
    delivery: Delivery,
    settle: Arc<dyn Settle>,
    slot: OwnedSemaphorePermit,
    stored: Option<Arc<Stored>>,
) {
    let parts = parts(route, &delivery.envelope, stored.as_deref());
    let earlier_deliveries = delivery.earlier_deliveries.unwrap_or(0);
    let receipt = Arc::new(Receipt {
        at: Instant::now(),
        settle,
        token: delivery.token,
        slot,
        stored,
        is_redelivered: delivery.redelivered || earlier_deliveries > 0,
        earlier_deliveries,
        jobs: parts.len(),
        acked_jobs: 0.into(),
    });
    // The last job gets the original: only jobs may hold the receipt, for the last holder settles it.
    let copies = repeat_n((delivery.envelope, receipt), parts.len());
    for ((envelope, receipt), handler) in copies.zip(parts) {
        cx.submit(Job::new(envelope, Arc::clone(route), receipt, handler));
    }
}

/// Whether a worker of this process has a copy of the message in hand.
pub(super) fn is_in_work<Db: InboxDatabase>(
    cx: &Context<Db>,
    route: &Route<Db>,
    envelope: &Envelope,
) -> bool {
    route.handlers.iter().any(|handler| {
        let id = route.id_of(envelope, handler.spec.id);
        id.is_ok_and(|id| cx.in_flight.contains(&(handler.consumer.clone(), id)))
    })
}

fn parts<Db: InboxDatabase>(
    route: &Route<Db>,
    envelope: &Envelope,
    stored: Option<&Stored>,
) -> Parts<Db> {
    if let Some(why) = stored.and_then(|stored| stored.unreadable.clone()) {
        return smallvec![Err(Unrouted::Refused(why))];
    }
    let type_name = envelope.type_name();
    let type_name = type_name.as_deref();
    let consumer = stored.and_then(Stored::addressee);
    let parts: Parts<Db> = match consumer {
        Some(consumer) => SmallVec::from_iter(
            handler_of_row(&route.handlers, consumer, &route.source, type_name)
                .cloned()
                .map(Ok),
        ),
        None => route.takers(type_name).cloned().map(Ok).collect(),
    };
    if parts.is_empty() {
        return smallvec![Err(without_handler(route, envelope, stored))];
    }
    if stored.is_none() {
        for handler in parts.iter().flatten() {
            handler.count_delivery(&route.source, type_name);
        }
    }
    parts
}

fn without_handler<Db: InboxDatabase>(
    route: &Route<Db>,
    envelope: &Envelope,
    stored: Option<&Stored>,
) -> Unrouted {
    let consumer = stored.and_then(Stored::addressee);
    let why = match envelope.type_name().as_deref() {
        None => match envelope.body() {
            Ok(_) => format!(
                "the message has no type, and the handlers of its source take only {}; let the producer set the \
                 type (the guide's chapter on producers says where), or leave `on` off a handler",
                types_taken(route, consumer)
            ),
            Err(why) => format!("the message has no type that can be read: {why}"),
        },
        Some(name) if !route.ignored.contains(name) => {
            format!(
                "no handler{} takes messages of type {name:?}, only {}; add it to the `on` of a handler, or to the \
                 builder's `.ignore([..])`",
                consumer
                    .map(|name| format!(" of `{name}`"))
                    .unwrap_or_default(),
                types_taken(route, consumer)
            )
        }
        // Somebody wants it processed, so it must not vanish in a process that ignores it.
        Some(_) if stored.is_some() => "messages of its type are ignored".to_owned(),
        Some(_) => return Unrouted::Ignored,
    };
    Unrouted::Refused(why)
}

fn types_taken<Db: InboxDatabase>(route: &Route<Db>, consumer: Option<&str>) -> String {
    let specs = route.handlers.iter().map(|handler| &handler.spec);
    let types = specs
        .filter(|spec| consumer.is_none_or(|name| name == spec.consumer))
        .flat_map(|spec| spec.on);
    list(BTreeSet::from_iter(types.copied()).into_iter())
}
