//! A source, with the handlers that listen to it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once};
use std::time::{Instant, SystemTime};

use inbox_core::__internal::{HandlerSpec, check_without_tenant, is_absent, stored_id};
use inbox_core::adapter::{Capabilities, Peer};
use inbox_core::extract::{InvalidTenant, Tenant};
use inbox_core::{Envelope, MessageId, Place};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::builds::Builds;
use crate::db::{Content, InboxDatabase, Recipients};
use crate::log_mask::masked;
use crate::observe::Counters;
use crate::origin::Origin;
use crate::process::{Invalid, Message, MessageProgress, Registered, takes_type};
use crate::settings::Format;
use crate::wording::place;

/// A handler, with its place among the others.
pub(crate) struct Subscriber<Db: InboxDatabase> {
    pub(crate) handler: Arc<Registered<Db>>,
    /// Its position among the inbox's handlers.
    pub(crate) number: usize,
    /// The lane of its consumer in the queue.
    pub(crate) lane: usize,
    /// Whether it runs on the workers for handlers with steps.
    pub(crate) makes_calls: bool,
    /// Guards the warning that `order_by` found no key, on an unordered source.
    pub(crate) missing_key_warning: Once,
}

/// For a schedule, the time up to which each consumer has no ticks.
pub(crate) type Begins = Arc<BTreeMap<String, SystemTime>>;

pub(crate) struct Route<Db: InboxDatabase> {
    pub(crate) source: String,
    pub(crate) is_local: bool,
    pub(crate) system: &'static str,
    pub(crate) capabilities: Capabilities,
    pub(crate) format: Format,
    pub(crate) id_places: Vec<Place>,
    pub(crate) id_scope: Option<String>,
    pub(crate) tenant: Option<Place>,
    /// The builder's tenant header, which a local message must not have in place of a tenant.
    pub(crate) tenant_header: Option<String>,
    pub(crate) subscribers: Vec<Arc<Subscriber<Db>>>,
    /// The consumers that get a row for a message that cannot be routed yet.
    pub(crate) recipients: Recipients,
    /// `None` if the source names no queue.
    pub(crate) builds: Option<Arc<Builds>>,
    pub(crate) begins: Begins,
    /// The types that are acknowledged without a handler.
    pub(crate) ignored: Arc<BTreeSet<String>>,
    /// Whether a new delivery of any other type is acknowledged without a handler too.
    pub(crate) ignores_unknown_types: bool,
    /// Whether the application has said that the order of this source's messages does not matter.
    pub(crate) is_unordered: bool,
    /// The `id` options of the handlers for which retries vary. `None` stands for the places of the source.
    pub(crate) varying_ids: Vec<Option<&'static Place>>,
    /// The counters for messages that no handler takes.
    pub(crate) unrouted: Arc<Counters>,
    /// When an operator last asked to end a transform's hold on the source.
    pub(crate) released_at: watch::Sender<Option<Instant>>,
    /// Ends the assignment that this copy of the route belongs to, whose deliveries are then nacked instead of started.
    pub(crate) closed: CancellationToken,
}

impl<Db: InboxDatabase> Clone for Route<Db> {
    fn clone(&self) -> Self {
        self.with(self.capabilities.clone())
    }
}

impl<Db: InboxDatabase> Route<Db> {
    /// Returns the same route with other capabilities.
    pub(crate) fn with(&self, capabilities: Capabilities) -> Self {
        Self {
            source: self.source.clone(),
            is_local: self.is_local,
            system: self.system,
            capabilities,
            format: self.format.clone(),
            id_places: self.id_places.clone(),
            id_scope: self.id_scope.clone(),
            tenant: self.tenant.clone(),
            tenant_header: self.tenant_header.clone(),
            subscribers: self.subscribers.clone(),
            recipients: self.recipients.clone(),
            builds: self.builds.clone(),
            begins: Arc::clone(&self.begins),
            ignored: Arc::clone(&self.ignored),
            ignores_unknown_types: self.ignores_unknown_types,
            is_unordered: self.is_unordered,
            varying_ids: self.varying_ids.clone(),
            unrouted: Arc::clone(&self.unrouted),
            released_at: self.released_at.clone(),
            closed: CancellationToken::new(),
        }
    }

    pub(crate) fn handlers(&self) -> impl Iterator<Item = &Arc<Registered<Db>>> {
        self.subscribers.iter().map(|it| &it.handler)
    }

    /// Returns `true` if the order in which messages arrive matters. A sender's requests have none.
    pub(crate) fn has_order(&self) -> bool {
        !self.is_unordered && self.capabilities.peer == Peer::Broker
    }

    /// Returns the handlers whose ordering keys must keep the order in which their messages arrive.
    pub(crate) fn ordered_handlers(&self) -> impl Iterator<Item = &HandlerSpec> {
        let specs = self.handlers().map(|it| &it.spec);
        specs.filter(|spec| {
            self.has_order() && (spec.order_by.is_some() || self.capabilities.orders_by_key)
        })
    }

    /// Returns the subscribers that take a message of this type.
    pub(crate) fn subscribers_of<'r>(
        &'r self,
        type_name: Option<&str>,
    ) -> impl Iterator<Item = &'r Arc<Subscriber<Db>>> {
        self.subscribers
            .iter()
            .filter(move |it| takes_type(&it.handler.spec, type_name))
    }

    /// Returns the message's ordering key, which is joined with its tenant like an id.
    pub(crate) fn ordering_key<'e>(
        &self,
        envelope: &'e Envelope,
        id: Option<&MessageId>,
        subscriber: &Subscriber<Db>,
    ) -> Option<Cow<'e, str>> {
        let spec = &subscriber.handler.spec;
        let by_source = self
            .capabilities
            .orders_by_key
            .then_some(&Place::KeyProperty);
        let key = envelope.text_in(spec.order_by.or(by_source)?);
        if let (None, Some(by), false) = (&key, spec.order_by, spec.allows_missing_key)
            && self.is_unordered_for(spec)
        {
            subscriber.missing_key_warning.call_once(|| {
                tracing::warn!(
                    error = self.format.unreadable(envelope, by).map(masked),
                    "`order_by = \"{by}\"` of {} finds no text or integer in a message, so such messages run in any \
                     order; correct the option or the producer (this is logged only once)",
                    place(spec)
                );
            });
        }
        match id.and_then(MessageId::tenant) {
            None => key,
            tenant => Some(stored_id(&key?, tenant).into_owned().into()),
        }
    }

    /// Returns `true` if a handler's key only keeps messages from running at the same time.
    pub(crate) fn is_unordered_for(&self, spec: &HandlerSpec) -> bool {
        self.is_unordered && !spec.is_stored()
    }

    /// Returns the place in which a message must have its key. Without one, it is dead-lettered.
    pub(crate) fn required_key(
        &self,
        envelope: &Envelope,
        spec: &HandlerSpec,
    ) -> Option<&'static Place> {
        // A local message without a key runs unordered, as it does when the relay stores it.
        let by = spec
            .order_by
            .filter(|_| !self.is_local && !self.is_unordered_for(spec))?;
        (!(spec.allows_missing_key && is_absent(envelope, by))).then_some(by)
    }

    /// Describes a message from this source.
    pub(crate) fn message<'a>(
        &'a self,
        content: Content<'a>,
        origin: &'a Origin,
        handler: Option<&'a Registered<Db>>,
        progress: &'a mut MessageProgress,
    ) -> Message<'a> {
        let spec = handler.map(|handler| &handler.spec);
        Message {
            content,
            origin,
            progress,
            created_at: None,
            source: &self.source,
            retries_vary: self.varying_ids.contains(&spec.and_then(|it| it.id)),
            system: self.system,
            spec,
            counters: handler.map_or(&self.unrouted, |handler| &handler.counters),
        }
    }

    /// Returns the id and the creation time under which a handler claims a message.
    pub(crate) fn identify(
        &self,
        envelope: &Envelope,
        spec: &HandlerSpec,
    ) -> Result<(MessageId, Option<SystemTime>), Invalid> {
        let id = self.id_of(envelope, spec.id)?;
        let created_at = spec.created_at.map(|from| envelope.created_at(from, &id));
        Ok((id, created_at.transpose().map_err(Invalid::NoCreatedAt)?))
    }

    pub(crate) fn id_of(
        &self,
        envelope: &Envelope,
        from: Option<&Place>,
    ) -> Result<MessageId, Invalid> {
        let scope = self.id_scope.as_deref();
        let places = from.map_or(&self.id_places[..], std::slice::from_ref);
        let identify = |tenant: Option<&Tenant>| envelope.identify(places, scope, tenant);
        match self.tenant_of(envelope) {
            Ok(tenant) => identify(tenant.as_ref()).map_err(Invalid::NoId),
            Err(problem) => Err(Invalid::NoTenant(problem, identify(None).ok())),
        }
    }

    /// Returns the message's tenant, or `None` if this source has no tenants. A local message need not have one.
    pub(super) fn tenant_of(&self, envelope: &Envelope) -> Result<Option<Tenant>, InvalidTenant> {
        let place = self.tenant.as_ref();
        match place.map(|place| envelope.tenant_in(place)) {
            Some(Err(_)) if self.is_local => {
                check_without_tenant(envelope, self.tenant_header.as_deref()).and(Ok(None))
            }
            tenant => tenant.transpose(),
        }
    }
}
