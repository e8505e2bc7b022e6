//! Splits a delivery into jobs, one for each consumer that handles it.

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::sync::Arc;

use inbox_core::Envelope;
use smallvec::{SmallVec, smallvec};

use super::dispatcher::Dispatcher;
use super::job::{Job, Status, Unrouted};
use super::receipt::Receipt;
use super::route::{Route, Subscriber};
use super::settle::ack_ignored;
use crate::db::{InboxDatabase, Received};
use crate::process::{LeasedRow, TransformError, handler_of_row};
use crate::wording::list;

/// The subscriber of each of a delivery's jobs. There is at least one.
type Parts<Db> = SmallVec<[Result<Arc<Subscriber<Db>>, Unrouted>; 2]>;

pub(super) fn enqueue<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    route: &Arc<Route<Db>>,
    received: Received,
    mut receipt: Receipt,
    formatted: Result<(), TransformError>,
) {
    let parts = parts(
        route,
        formatted.map(|()| received.envelope()),
        receipt.row.as_deref(),
    );
    receipt.jobs = parts.len();
    // The last job gets the original. Only jobs may hold the receipt, because its last holder settles it.
    let copies = repeat_n((received, Arc::new(receipt)), parts.len());
    for ((received, receipt), subscriber) in copies.zip(parts) {
        let job = Job::new(received, Arc::clone(route), receipt, subscriber);
        if job.status == Status::Finished {
            // The prefetch bounds these tasks, and the shutdown waits for their slots.
            tokio::spawn(ack_ignored(Arc::clone(&dispatcher.cx), job));
        } else {
            dispatcher.submit(job);
        }
    }
}

/// Returns `true` if a copy of the message is in flight in this process.
pub(super) fn is_in_flight<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    route: &Route<Db>,
    envelope: &Envelope,
) -> bool {
    route.handlers().any(|handler| {
        let id = route.id_of(envelope, handler.spec.id);
        id.is_ok_and(|id| {
            dispatcher
                .in_flight
                .contains(&(handler.consumer.clone(), id))
        })
    })
}

fn parts<Db: InboxDatabase>(
    route: &Route<Db>,
    envelope: Result<&Envelope, TransformError>,
    row: Option<&LeasedRow>,
) -> Parts<Db> {
    if let Some(why) = row.and_then(|row| row.unreadable.clone()) {
        return smallvec![Err(Unrouted::NoHandler(why))];
    }
    let envelope = match envelope {
        Ok(envelope) => envelope,
        Err(error) => return smallvec![Err(Unrouted::Untransformed(Box::new(error)))],
    };
    let type_name = envelope.type_name();
    let type_name = type_name.as_deref();
    let consumer = row.and_then(LeasedRow::addressee);
    let parts: Parts<Db> = match consumer {
        Some(consumer) => SmallVec::from_iter(
            handler_of_row(
                &route.subscribers,
                |it| &it.handler.spec,
                consumer,
                &route.source,
                type_name,
            )
            .cloned()
            .map(Ok),
        ),
        None => route.subscribers_of(type_name).cloned().map(Ok).collect(),
    };
    if parts.is_empty() {
        return smallvec![Err(without_handler(route, envelope, row))];
    }
    if row.is_none() {
        for subscriber in parts.iter().flatten() {
            subscriber.handler.count_delivery(&route.source, type_name);
        }
    }
    parts
}

pub(super) fn without_handler<Db: InboxDatabase>(
    route: &Route<Db>,
    envelope: &Envelope,
    row: Option<&LeasedRow>,
) -> Unrouted {
    let consumer = row.and_then(LeasedRow::addressee);
    let why = match envelope.type_name().as_deref() {
        None => match envelope.body() {
            Ok(_) => format!(
                "the message has no type, and the handlers of its source take only {}; set the type in the producer \
                 (see the guide's chapter on producers), locate it with a `SourceConfig`, or remove a handler's `on`",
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
        // The message was stored or replayed to be processed, so a process that ignores its type must not drop it.
        Some(_) if row.is_some_and(|row| !row.is_unidentified) => {
            "messages of its type are ignored".to_owned()
        }
        Some(_) => return Unrouted::Ignored,
    };
    Unrouted::NoHandler(why)
}

fn types_taken<Db: InboxDatabase>(route: &Route<Db>, consumer: Option<&str>) -> String {
    let specs = route.handlers().map(|handler| &handler.spec);
    let types = specs
        .filter(|spec| consumer.is_none_or(|name| name == spec.consumer))
        .flat_map(|spec| spec.on);
    list(BTreeSet::from_iter(types.copied()).into_iter())
}
