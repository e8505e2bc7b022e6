//! Gives a message one target for each consumer that handles it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use inbox_core::{Envelope, MessageId, Place};
use smallvec::SmallVec;

use super::absent::Absent;
use super::route::{Route, Subscriber};
use crate::db::{FailureText, InboxDatabase, LeasedRow, Received, RowKind};
use crate::process::{Connection, Invalid, Message, Outcome, Registered, dead_letter_invalid};
use crate::wording::list;

/// Where one consumer's part of a message goes.
pub(crate) enum Target<Db: InboxDatabase> {
    /// A handler takes the message, and claims it under this id and creation time.
    Handler {
        subscriber: Arc<Subscriber<Db>>,
        id: MessageId,
        created_at: Option<SystemTime>,
    },
    /// A handler takes the message, but cannot claim it.
    Unidentified(Arc<Subscriber<Db>>, Box<Invalid>),
    /// No handler takes the message.
    Unrouted(Box<Invalid>),
    /// Another build has a subscription that this process lacks, so the message is kept for it.
    Absent(Box<Absent>),
}

/// The targets of one message. It has none only if its type is ignored, or if it is a tick from before its consumers.
pub(crate) type Targets<Db> = SmallVec<Target<Db>, 1>;

impl<Db: InboxDatabase> Target<Db> {
    pub(crate) fn unrouted(why: Invalid) -> Self {
        Self::Unrouted(Box::new(why))
    }

    pub(crate) const fn subscriber(&self) -> Option<&Arc<Subscriber<Db>>> {
        match self {
            Self::Handler { subscriber, .. } | Self::Unidentified(subscriber, _) => {
                Some(subscriber)
            }
            Self::Unrouted(_) | Self::Absent(_) => None,
        }
    }

    pub(crate) fn absent(&self) -> Option<&Absent> {
        match self {
            Self::Absent(absent) => Some(absent),
            _ => None,
        }
    }

    pub(crate) fn consumer(&self) -> Option<&str> {
        let absent = || Some(&*self.absent()?.subscription.consumer);
        self.handler().map(|it| it.spec.consumer).or_else(absent)
    }

    /// Returns who takes the message and under which id, or why nobody can.
    pub(crate) fn taker(&self) -> Result<(Arc<Subscriber<Db>>, MessageId), Invalid> {
        match self {
            Self::Handler { subscriber, id, .. } => Ok((Arc::clone(subscriber), id.clone())),
            Self::Unidentified(_, why) | Self::Unrouted(why) => Err(Invalid::clone(why)),
            Self::Absent(_) => Err(Invalid::NoHandler(
                "this process lacks the subscription".to_owned(),
            )),
        }
    }

    pub(crate) fn handler(&self) -> Option<&Registered<Db>> {
        Some(&self.subscriber()?.handler)
    }

    pub(crate) const fn id(&self) -> Option<&MessageId> {
        match self {
            Self::Handler { id, .. } => Some(id),
            Self::Unidentified(..) | Self::Unrouted(_) | Self::Absent(_) => None,
        }
    }
}

impl<Db: InboxDatabase> Route<Db> {
    /// Routes a delivery from this source, or a message that was leased from the database.
    pub(crate) fn targets(&self, received: &Received, row: Option<&LeasedRow>) -> Targets<Db> {
        let envelope = received.envelope();
        let mut targets = match row {
            Some(row) => self.targets_of_row(received, row),
            None => {
                let type_name = envelope.type_name();
                let subscribers = self.subscribers_of(type_name.as_deref());
                subscribers
                    .map(|it| self.target_of_delivery(envelope, type_name.as_deref(), it))
                    .collect()
            }
        };
        self.add_absent(received, row, &mut targets);
        if targets.is_empty() {
            targets.extend(self.without_handler(envelope, row.is_none()));
        } else if row.is_none() && !self.begins.is_empty() {
            let begin = |target: &Target<Db>| self.begins.get(target.consumer()?).copied();
            targets.retain(|it| begin(it).is_none_or(|begin| envelope.published_at > Some(begin)));
        }
        targets
    }

    /// Adds the consumers that another build has for a message that is being routed, and that have no row for it.
    fn add_absent(&self, received: &Received, row: Option<&LeasedRow>, targets: &mut Targets<Db>) {
        let recipients = match row.map(|row| &row.kind) {
            None => None,
            Some(RowKind::Unrouted(_, recipients)) => Some(recipients),
            Some(_) => return,
        };
        let Some(builds) = &self.builds else { return };
        for absent in builds.absent_for(received) {
            if recipients.is_none_or(|it| !it.reaches(&absent.subscription.consumer)) {
                targets.push(Target::Absent(Box::new(absent)));
            }
        }
    }

    /// Counts and identifies a delivery for one of the subscribers that take its type.
    pub(crate) fn target_of_delivery(
        &self,
        envelope: &Envelope,
        type_name: Option<&str>,
        subscriber: &Arc<Subscriber<Db>>,
    ) -> Target<Db> {
        subscriber.handler.count_delivery(&self.source, type_name);
        target(
            subscriber,
            self.identify(envelope, &subscriber.handler.spec),
        )
    }

    /// A row runs only for its own consumer. If it was routed, its lease has already matched it with a handler.
    fn targets_of_row(&self, received: &Received, row: &LeasedRow) -> Targets<Db> {
        let type_name = received.content().message_type();
        let takers = || self.subscribers_of(type_name.as_deref());
        let own = takers().find(|it| it.handler.spec.consumer == row.consumer);
        let mut targets = Targets::new();
        if let Some(own) = own {
            // The relay that routed a local message may be in another process.
            if self.is_local && !row.is_retry {
                own.handler
                    .count_delivery(&self.source, type_name.as_deref());
            }
            let identify = || self.identify(received.envelope(), &own.handler.spec);
            targets.push(target(
                own,
                recorded_id(&row.kind).map_or_else(identify, Ok),
            ));
        }
        // The recipients change if only others take the message, or if a consumer was added since it got its rows.
        if let RowKind::Unrouted(_, recipients) = &row.kind
            && takers().any(|it| own.is_none() || !recipients.reaches(it.handler.spec.consumer))
        {
            let why = "other consumers take the message".to_owned();
            targets.push(Target::unrouted(Invalid::NoHandler(why)));
        }
        targets
    }

    /// Returns the target of a message that no handler takes. If its type is ignored, counts it and returns `None`.
    ///
    /// A message is not new if it comes from the database. Somebody wanted it then, so only its name can drop it.
    pub(crate) fn without_handler(&self, envelope: &Envelope, is_new: bool) -> Option<Target<Db>> {
        // A type from a later place may not be the message's own, so it is no reason to ignore the message.
        if let Some(why) = self.format.unreadable(envelope, &Place::TypeProperty) {
            return Some(Target::unrouted(Invalid::UnreadableType(why)));
        }
        let why = match envelope.type_name().as_deref() {
            Some(name) if self.ignored.contains(name) || (is_new && self.ignores_unknown_types) => {
                let is_unknown = !self.ignored.contains(name);
                self.unrouted.count_ignored(&self.source, name, is_unknown);
                return None;
            }
            Some(name) if self.is_local => format!(
                "no handler takes local messages of type {name:?}, only {}; add it to the `on` of a handler",
                self.types_taken()
            ),
            Some(name) if self.ignores_unknown_types => format!(
                "no handler takes messages of type {name:?}, only {}, and `ignore_unknown_types` drops only new \
                 deliveries; add it to the `on` of a handler, or discard this message",
                self.types_taken()
            ),
            Some(name) => format!(
                "no handler takes messages of type {name:?}, only {}; add it to the `on` of a handler, or to the \
                 builder's `.ignore(..)`, or drop all such types with `SourceConfig::ignore_unknown_types`, or locate \
                 the real type with `SourceConfig::new(source).message_type(place)`",
                self.types_taken()
            ),
            None => format!(
                "the message has no type, and the handlers of its source take only {}; set the type in the \
                 producer, locate it with `SourceConfig::new(source).message_type(place)`, or remove a handler's `on`",
                self.types_taken()
            ),
        };
        Some(Target::unrouted(Invalid::NoHandler(why)))
    }

    fn types_taken(&self) -> String {
        let types = self.handlers().flat_map(|handler| handler.spec.on);
        list(BTreeSet::from_iter(types.copied()).into_iter())
    }

    /// Dead-letters a message that cannot be given to a handler, with as much of its identity as is known.
    pub(crate) async fn dead_letter(
        &self,
        conn: &mut Connection<'_, Db>,
        message: &Message<'_>,
        invalid: &Invalid,
        text: &FailureText,
    ) -> Outcome {
        let envelope = message.content.envelope;
        let id = match message.origin.row().map(|row| &row.kind) {
            Some(kind @ (RowKind::Stored(_) | RowKind::Parked(_))) => {
                recorded_id(kind).map(|it| it.0)
            }
            // This dead letter has a consumer, so its replay would claim this id. It must not be a guess.
            Some(RowKind::Unidentified(_)) if message.spec.is_none() => None,
            _ => self.id_of(envelope, message.spec.and_then(|it| it.id)).ok(),
        };
        let tenant = self.tenant_of(envelope).ok().flatten();
        dead_letter_invalid(conn, message, id, tenant, invalid, text, &self.recipients).await
    }
}

/// Returns the id and the creation time that a row has for its message.
fn recorded_id(kind: &RowKind) -> Option<(MessageId, Option<SystemTime>)> {
    let message = kind.identified()?;
    Some((
        MessageId::from_stored(message.id()).ok()?,
        message.created_at,
    ))
}

fn target<Db: InboxDatabase>(
    subscriber: &Arc<Subscriber<Db>>,
    identified: Result<(MessageId, Option<SystemTime>), Invalid>,
) -> Target<Db> {
    let subscriber = Arc::clone(subscriber);
    match identified {
        Ok((id, created_at)) => Target::Handler {
            subscriber,
            id,
            created_at,
        },
        Err(why) => Target::Unidentified(subscriber, Box::new(why)),
    }
}
