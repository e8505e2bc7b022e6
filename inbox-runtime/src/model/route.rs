//! A source as the stages see it, with the handlers that listen to it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_core::{Capabilities, Envelope, IdFrom, IdProblem, IdSource, MessageId, OrderBy};

use super::handler::{Registered, listens_to, takes_type};
use super::place;
use crate::db::InboxDatabase;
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
}

impl<Db: InboxDatabase> Clone for Route<Db> {
    fn clone(&self) -> Self {
        self.with(self.capabilities.clone())
    }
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
        }
    }

    /// The handlers that take a message of this type.
    pub(crate) fn takers<'r>(
        &'r self,
        type_name: Option<&'r str>,
    ) -> impl Iterator<Item = &'r Arc<Registered<Db>>> {
        self.handlers.iter().filter(move |handler| {
            listens_to(&handler.spec, &self.source) && takes_type(&handler.spec, type_name)
        })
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
