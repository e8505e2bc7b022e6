//! Warns of a consumer that takes nothing of what others take. A wrong `on` looks like that, and so does a rare type.

use std::collections::BTreeSet;

use inbox_core::{Envelope, InboxDatabase, Peer};

use crate::model::{Route, list, place, takes_type};

/// After so many messages of a source it is judged, once for each start.
const LOOKED_AT: usize = 10;

#[derive(Default)]
pub(super) struct FirstMessages {
    count: usize,
    types: BTreeSet<Option<String>>,
}

impl FirstMessages {
    pub(super) fn note<Db: InboxDatabase>(&mut self, route: &Route<Db>, envelope: &Envelope) {
        if self.count == LOOKED_AT || route.capabilities.peer == Peer::Client {
            return;
        }
        self.count += 1;
        // The others become dead letters, which say more.
        if route.takers(envelope).next().is_some() {
            self.types.insert(envelope.type_name().map(String::from));
        }
        if self.count == LOOKED_AT {
            let consumers = route.handlers.iter().map(|handler| handler.spec.consumer);
            for consumer in BTreeSet::from_iter(consumers) {
                self.judge(route, consumer);
            }
        }
    }

    fn judge<Db: InboxDatabase>(&self, route: &Route<Db>, consumer: &str) {
        let specs = route.handlers.iter().map(|handler| &handler.spec);
        let specs = specs.filter(|spec| spec.consumer == consumer);
        let types = self.types.iter().map(Option::as_deref);
        let is_taken = |name: &Option<&str>| specs.clone().any(|spec| takes_type(spec, *name));
        let passed_over = Vec::from_iter(types.clone().filter(|name| !is_taken(name)));
        let idle = specs.filter(|spec| !types.clone().any(|name| takes_type(spec, name)));
        let idle = Vec::from_iter(
            idle.map(|spec| format!("{} takes {}", place(spec), list(spec.on.iter().copied()))),
        );
        if !passed_over.is_empty() && !idle.is_empty() {
            tracing::warn!(
                source = %route.source,
                "the consumer `{consumer}` passes over messages of type {}, while {} and got none of the first \
                 {LOOKED_AT}; if its messages are only rare all is well, else correct its `on`: what was acked must be sent again",
                list(passed_over.iter().map(|name| name.unwrap_or("(none)"))),
                idle.join(", "),
            );
        }
    }
}
