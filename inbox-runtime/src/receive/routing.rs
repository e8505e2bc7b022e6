//! Makes a job of a delivery: which consumers take it, and what it is ordered with.

use std::sync::Arc;

use inbox_core::{Delivery, Envelope, InboxDatabase, OrderBy};
use smallvec::{SmallVec, smallvec};

use crate::model::{Job, Receipt, Registered, Route, Task, listens_to};
use crate::wait::OrderingKey;

pub(super) fn job<Db: InboxDatabase>(
    route: Arc<Route<Db>>,
    delivery: Delivery,
    receipt: Receipt,
) -> Job<Db> {
    let tasks = tasks(&route, &delivery.envelope, &receipt);
    let by_source = route.capabilities.orders_by_key.then_some(OrderBy::Key);
    let ordering_key = tasks.iter().find_map(|task| {
        let by = task.handler.as_ref().ok()?.spec.order_by.or(by_source)?;
        Some(OrderingKey::of(&delivery.envelope.ordering_key(by)?))
    });
    let is_redelivered = delivery.redelivered || delivery.earlier_deliveries > Some(0);
    Job {
        envelope: delivery.envelope,
        route,
        receipt,
        token: delivery.token,
        ordering_key,
        is_redelivered,
        group_limit: (is_redelivered || tasks.len() != 1).then_some(1),
        tasks,
        current: 0,
    }
}

fn tasks<Db: InboxDatabase>(
    route: &Route<Db>,
    envelope: &Envelope,
    receipt: &Receipt,
) -> SmallVec<[Task<Db>; 1]> {
    if let Some(stored) = &receipt.stored
        && let Some(why) = &stored.unreadable
    {
        return smallvec![Task::new(Err(why.clone()))];
    }
    let type_name = envelope.type_name();
    let type_name = type_name.as_deref();
    let takes = |handler: &&Arc<Registered<Db>>| {
        let is_meant = match receipt.stored_for() {
            Some(consumer) => handler.consumer.as_str() == consumer,
            None => listens_to(&handler.spec, &route.source),
        };
        let types = handler.spec.on;
        is_meant && (types.is_empty() || type_name.is_some_and(|name| types.contains(&name)))
    };
    let handlers = route.handlers.iter().filter(takes);
    let tasks: SmallVec<_> = handlers
        .map(|handler| Task::new(Ok(Arc::clone(handler))))
        .collect();
    if !tasks.is_empty() {
        return tasks;
    }
    let why = match type_name {
        None => match envelope.body() {
            Ok(_) => NO_TYPE.to_owned(),
            Err(why) => format!("the message has no type that can be read: {why}"),
        },
        Some(name) if !route.ignored.contains(name) => {
            format!("no handler takes messages of type {name:?}")
        }
        // Somebody wants it processed, so it must not vanish in a process that ignores it.
        Some(_) if receipt.stored.is_some() => "messages of its type are ignored".to_owned(),
        Some(_) => return tasks,
    };
    smallvec![Task::new(Err(why))]
}

const NO_TYPE: &str =
    "the message has no type, and every handler of its source names the types that it takes";
