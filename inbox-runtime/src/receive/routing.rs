//! Makes jobs of a delivery: one for each consumer that takes it.

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::{Delivery, Envelope, InboxDatabase, Settle};
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;

use crate::model::{
    Context, Job, Receipt, Registered, Route, Status, Stored, handler_of_row, list, listens_to,
    place, takes_type,
};

/// Why no handler gets a message.
enum Unrouted {
    Ignored,
    Refused(String),
}

pub(super) fn enqueue<Db: InboxDatabase>(
    cx: &Context<Db>,
    route: &Arc<Route<Db>>,
    delivery: Delivery,
    settle: Arc<dyn Settle>,
    slot: OwnedSemaphorePermit,
    stored: Option<Arc<Stored>>,
) {
    let handlers = handlers(route, &delivery.envelope, stored.as_deref());
    let near_misses = match &handlers {
        Ok(handlers) if stored.is_none() && handlers.len() < route.handlers.len() => {
            route.near_misses(&delivery.envelope)
        }
        _ => Vec::new(),
    };
    let earlier_deliveries = delivery.earlier_deliveries.unwrap_or(0);
    let receipt = Arc::new(Receipt {
        at: Instant::now(),
        settle,
        token: delivery.token,
        slot,
        stored,
        is_redelivered: delivery.redelivered || earlier_deliveries > 0,
        earlier_deliveries,
        jobs: handlers.as_ref().map_or(1, SmallVec::len) + near_misses.len(),
        acked_jobs: 0.into(),
    });
    let job =
        |(envelope, receipt), handler| Job::new(envelope, Arc::clone(route), receipt, handler);
    let parts = (delivery.envelope, receipt);
    for handler in near_misses {
        let why = format!(
            "messages of type {:?} miss {}, which takes {}; if that is a typo in its `on`, correct it and replay them, else \
             add the type to the builder's `.ignore([..])`",
            parts.0.type_name().unwrap_or_default(),
            place(&handler.spec),
            list(handler.spec.on.iter().copied())
        );
        cx.queue.push(Job {
            missed: Some(handler),
            ..job(parts.clone(), Err(why))
        });
    }
    match handlers {
        // The last job gets the original: only jobs may hold the receipt, for the last holder settles it.
        Ok(handlers) => {
            for (parts, handler) in repeat_n(parts, handlers.len()).zip(handlers) {
                cx.submit(job(parts, Ok(handler)));
            }
        }
        Err(Unrouted::Refused(why)) => cx.queue.push(job(parts, Err(why))),
        Err(Unrouted::Ignored) => cx.queue.push(Job {
            status: Status::Finished,
            ..job(parts, Err(String::new()))
        }),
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

fn handlers<Db: InboxDatabase>(
    route: &Route<Db>,
    envelope: &Envelope,
    stored: Option<&Stored>,
) -> Result<SmallVec<[Arc<Registered<Db>>; 2]>, Unrouted> {
    if let Some(why) = stored.and_then(|stored| stored.unreadable.clone()) {
        return Err(Unrouted::Refused(why));
    }
    let type_name = envelope.type_name();
    let type_name = type_name.as_deref();
    let takes = |handler: &&Arc<Registered<Db>>| {
        listens_to(&handler.spec, &route.source) && takes_type(&handler.spec, type_name)
    };
    let consumer = stored.and_then(|stored| stored.consumer.as_deref());
    let handlers: SmallVec<_> = match consumer {
        Some(consumer) => SmallVec::from_iter(
            handler_of_row(&route.handlers, consumer, &route.source, type_name).cloned(),
        ),
        None => route.handlers.iter().filter(takes).cloned().collect(),
    };
    if !handlers.is_empty() {
        return Ok(handlers);
    }
    let why = match type_name {
        None => match envelope.body() {
            Ok(_) => format!(
                "the message has no type, and the handlers of its source take only {}; let the producer set the \
                 type, or leave `on` off a handler",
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
        Some(_) => return Err(Unrouted::Ignored),
    };
    Err(Unrouted::Refused(why))
}

fn types_taken<Db: InboxDatabase>(route: &Route<Db>, consumer: Option<&str>) -> String {
    let specs = route.handlers.iter().map(|handler| &handler.spec);
    let types = specs
        .filter(|spec| consumer.is_none_or(|name| name == spec.consumer))
        .flat_map(|spec| spec.on);
    list(BTreeSet::from_iter(types.copied()).into_iter())
}
