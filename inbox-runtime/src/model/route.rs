//! A source as the stages see it, with the handlers that listen to it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_core::{
    Capabilities, Envelope, IdFrom, IdProblem, IdSource, InboxDatabase, MessageId, OrderBy, Peer,
};

use super::handler::{Registered, takes_type};
use super::place;
use super::typos::Typos;
use crate::observe::Counters;

pub(crate) struct Route<Db: InboxDatabase> {
    pub(crate) source: String,
    pub(crate) system: &'static str,
    pub(crate) capabilities: Capabilities,
    pub(crate) id_sources: Vec<IdSource>,
    pub(crate) id_scope: Option<String>,
    pub(crate) handlers: Vec<Arc<Registered<Db>>>,
    /// Types that are acked without a handler.
    pub(crate) ignored: Arc<BTreeSet<String>>,
    /// What became of the messages that no handler takes.
    pub(crate) unrouted: Arc<Counters>,
    pub(crate) typos: Typos,
}

impl<Db: InboxDatabase> Route<Db> {
    /// The same route for a source that can do other things.
    pub(crate) fn with(&self, capabilities: Capabilities) -> Self {
        Self {
            source: self.source.clone(),
            system: self.system,
            capabilities,
            id_sources: self.id_sources.clone(),
            id_scope: self.id_scope.clone(),
            handlers: self.handlers.clone(),
            ignored: Arc::clone(&self.ignored),
            unrouted: Arc::clone(&self.unrouted),
            typos: Typos::default(),
        }
    }

    /// The handlers that take the type of a message.
    pub(crate) fn takers<'r>(
        &'r self,
        envelope: &'r Envelope,
    ) -> impl Iterator<Item = &'r Arc<Registered<Db>>> {
        let (handlers, type_name) = (self.handlers.iter(), envelope.type_name());
        handlers.filter(move |handler| takes_type(&handler.spec, type_name.as_deref()))
    }

    /// The handlers that have a typo in `on`, as it seems, while one without `on` takes the message.
    pub(crate) fn near_misses(&self, envelope: &Envelope) -> Vec<Arc<Registered<Db>>> {
        if self.handlers.len() < 2 || self.capabilities.peer == Peer::Client {
            return Vec::new();
        }
        let specs = self.handlers.iter().map(|handler| &handler.spec);
        let name = envelope.type_name().filter(|name| {
            specs.clone().any(|spec| spec.on.is_empty())
                && !specs.clone().any(|spec| spec.on.contains(&&**name))
                && !self.ignored.contains(&**name)
        });
        name.map_or_else(Vec::new, |name| self.typos.missing(&name, &self.handlers))
    }

    pub(crate) fn ordering_key<'e>(
        &self,
        envelope: &'e Envelope,
        handler: &Registered<Db>,
    ) -> Option<Cow<'e, str>> {
        let by_source = self.capabilities.orders_by_key.then_some(OrderBy::Key);
        let key = envelope.ordering_key(handler.spec.order_by.or(by_source)?);
        // A stored one becomes a dead letter.
        if let (None, Some(by), false) = (&key, handler.spec.order_by, handler.spec.is_stored()) {
            handler.first_without_key.call_once(|| {
                tracing::warn!(
                    "`order_by = \"{by}\"` of {} finds no text or integer in a message, so such messages run in any order; \
                     correct the option or the producer (this is said once)",
                    place(&handler.spec)
                );
            });
        }
        key
    }

    pub(crate) fn id_of(&self, envelope: &Envelope, from: IdFrom) -> Result<MessageId, IdProblem> {
        envelope.identify(from, &self.id_sources, self.id_scope.as_deref())
    }
}
