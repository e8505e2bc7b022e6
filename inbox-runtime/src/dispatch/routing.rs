//! Splits a delivery into jobs, one for each consumer that handles it.

use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::sync::Arc;

use inbox_core::{Envelope, Place};
use smallvec::{SmallVec, smallvec};

use super::dispatcher::Dispatcher;
use super::job::{Job, Status, Unrouted};
use super::receipt::Receipt;
use super::route::{Route, Subscriber};
use super::settle::ack_ignored;
use crate::db::{InboxDatabase, Received};
use crate::process::{LeasedRow, TransformError};
use crate::task::spawn;
use crate::wording::list;

/// The subscriber of each of a delivery's jobs. There is at least one.
type Parts<Db> = SmallVec<[Result<Arc<Subscriber<Db>>, Unrouted>; 2]>;

pub(super) fn enqueue<Db: InboxDatabase>(
    dispatcher: &Arc<Dispatcher<Db>>,
    route: &Arc<Route<Db>>,
    received: Received,
    mut receipt: Receipt,
    formatted: Result<(), TransformError>,
) {
    let parts = parts(route, formatted.map(|()| &received), receipt.row.as_deref());
    receipt.jobs = parts.len();
    // The last job gets the original. Only jobs may hold the receipt, because its last holder settles it.
    let copies = repeat_n((received, Arc::new(receipt)), parts.len());
    for ((received, receipt), subscriber) in copies.zip(parts) {
        let job = Job::new(received, Arc::clone(route), receipt, subscriber);
        if job.status == Status::Finished {
            // The prefetch bounds these tasks, and the shutdown waits for their slots.
            spawn(ack_ignored(Arc::clone(&dispatcher.cx), job));
        } else {
            dispatcher.submit(job);
        }
    }
}

fn parts<Db: InboxDatabase>(
    route: &Route<Db>,
    received: Result<&Received, TransformError>,
    row: Option<&LeasedRow>,
) -> Parts<Db> {
    if let Some(why) = row.and_then(|row| row.unreadable.clone()) {
        return smallvec![Err(Unrouted::NoHandler(why))];
    }
    let received = match received {
        Ok(received) => received,
        Err(error) => return smallvec![Err(Unrouted::Untransformed(Box::new(error)))],
    };
    let parts = match row {
        Some(row) => parts_of_row(route, received, row),
        None => parts_of_delivery(route, received.envelope()),
    };
    if parts.is_empty() {
        return smallvec![Err(without_handler(route, received.envelope()))];
    }
    parts
}

fn parts_of_delivery<Db: InboxDatabase>(route: &Route<Db>, envelope: &Envelope) -> Parts<Db> {
    let type_name = envelope.type_name();
    let mut parts = Parts::new();
    for subscriber in route.subscribers_of(type_name.as_deref()) {
        subscriber
            .handler
            .count_delivery(&route.source, type_name.as_deref());
        parts.push(Ok(Arc::clone(subscriber)));
    }
    parts
}

/// A row runs only for its own consumer. If it was routed, its lease has already matched it with a handler.
fn parts_of_row<Db: InboxDatabase>(
    route: &Route<Db>,
    received: &Received,
    row: &LeasedRow,
) -> Parts<Db> {
    let type_name = received.content().message_type();
    let takers = || route.subscribers_of(type_name.as_deref());
    let own = takers().find(|it| it.handler.spec.consumer == row.consumer);
    // The relay that routed a local message may be in another process.
    if let Some(own) = own.filter(|_| route.is_local && !row.is_retry) {
        own.handler
            .count_delivery(&route.source, type_name.as_deref());
    }
    let mut parts = Parts::from_iter(own.cloned().map(Ok));
    // The recipients change if only others take the message, or if a consumer was added since it got its rows.
    if let Some(recipients) = row.recipients()
        && takers().any(|it| own.is_none() || !recipients.reaches(it.handler.spec.consumer))
    {
        parts.push(Err(Unrouted::NoHandler(
            "other consumers take the message".to_owned(),
        )));
    }
    parts
}

pub(super) fn without_handler<Db: InboxDatabase>(
    route: &Route<Db>,
    envelope: &Envelope,
) -> Unrouted {
    // A type from a later place may not be the message's own, so it is no reason to ignore the message.
    if let Some(why) = route.format.unreadable(envelope, &Place::TypeProperty) {
        return Unrouted::UnreadableType(why);
    }
    let why = match envelope.type_name().as_deref() {
        None => format!(
            "the message has no type, and the handlers of its source take only {}; set the type in the \
             producer, locate it with `SourceConfig::new(source).message_type(place)`, or remove a handler's `on`",
            types_taken(route)
        ),
        Some(name) if !route.ignored.contains(name) => {
            format!(
                "no handler takes messages of type {name:?}, only {}; add it to the `on` of a handler, or to the \
                 builder's `.ignore([..])`, or locate the real type with \
                 `SourceConfig::new(source).message_type(place)`",
                types_taken(route)
            )
        }
        Some(_) => return Unrouted::Ignored,
    };
    Unrouted::NoHandler(why)
}

fn types_taken<Db: InboxDatabase>(route: &Route<Db>) -> String {
    let types = route.handlers().flat_map(|handler| handler.spec.on);
    list(BTreeSet::from_iter(types.copied()).into_iter())
}
