//! Moves local messages from the outbox to the messages table, where they are stored messages like any other.
//!
//! - Only the outbox's row and the recorded subscriptions decide who gets a message, so every relay does the same.
//! - A round reads the record after its messages, so it knows every consumer that started before they were published.
//! - The new rows commit with the deletion of the outbox's row, so a crash leaves exactly one of them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures_util::FutureExt as _;
use inbox_core::__internal::{ErrorClass, StoredId, check_without_tenant, stored_id};
use inbox_core::extract::Tenant;
use inbox_core::outbox::{AfterDeadLetter, CREATED_AT};
use inbox_core::{BoxError, MessageId, Place};

use super::outcome::retry_delay;
use crate::connection::{MAX_INSERT_BYTES, MAX_INSERT_ROWS};
use crate::context::Context;
use crate::db::{
    ClaimKey, Content, DeadLetter, DeadLetterReason, ExistingEntry, FailureText, InboxDatabase,
    LocalOptions, NewMessage, OutboxMessage, Position, PublishOutcome, Recipients, Session,
    StoreOutcome, StoredKey, Subscribers, UNKNOWN_TENANT, WaitingMessage,
};
use crate::log_limit::log_limited;
use crate::observe::{Counters, Event};
use crate::process::{
    BLOCKED, Invalid, LATE, LOCAL_COLLISION, Registered, listens_to, log_dead_letter, takes_type,
};

const NO_CONSUMER: &str = "the local destination has no consumer; start an inbox with a handler for the local source \
    of that name, or run `inbox outbox redirect`";

const NO_KEY: &str = "the message has no ordering key, but its handler has `order_by`; publish such messages with \
    `.key(..)`, and replay this one to run it outside any order";

/// A consumer's copy of a message that ended without a row, so that no worker will count it.
pub(super) struct Unstored {
    destination: String,
    message_type: Option<String>,
    consumer: Option<String>,
    is_collision: bool,
    end: End,
}

enum End {
    Duplicate,
    Ignored,
    DeadLetter(FailureText),
}

impl Unstored {
    /// Counts it for its handler, or as `unrouted` if this process does not have that handler.
    pub(super) fn count<Db: InboxDatabase>(
        self,
        handlers: &[Arc<Registered<Db>>],
        unrouted: &Counters,
    ) {
        let handler = handlers.iter().find(|it| {
            self.consumer.as_deref() == Some(it.spec.consumer)
                && listens_to(&it.spec, &self.destination)
                && takes_type(&it.spec, self.message_type.as_deref())
        });
        let counters = handler.map_or(unrouted, |it| &it.counters);
        if self.is_collision {
            counters.count(Event::Collision);
        }
        match self.end {
            End::Duplicate => counters.count(Event::Duplicate),
            End::Ignored => {
                let type_name = self.message_type.unwrap_or_default();
                counters.count_ignored(&self.destination, &type_name, false);
            }
            End::DeadLetter(failure) => {
                counters.record_dead_letter(failure.as_str(), false);
                counters.count(Event::DeadLetter);
            }
        }
    }
}

/// A message that has an id and subscribers.
struct Local<'a> {
    outgoing: &'a OutboxMessage,
    id: MessageId,
    key: Option<StoredKey>,
    content: Content<'a>,
    subscribers: &'a Subscribers,
}

/// Stores messages in the open transaction, and returns their outcomes. One that is behind a failed message gets none.
///
/// Also returns the copies to count after the commit.
pub(super) async fn deliver<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    messages: &[OutboxMessage],
) -> sqlx::Result<(Vec<(i64, PublishOutcome)>, Vec<Unstored>)> {
    if messages.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    let destinations = session.relay().get().await?.destinations;
    let (mut outcomes, mut ready) = (Outcomes::default(), Vec::new());
    for message in messages {
        let subscribers = destinations.get(&message.destination);
        match subscribers.filter(|it| !it.is_empty()) {
            _ if outcomes.blocks(message) => {}
            None => outcomes.retry(message, FailureText::new(NO_CONSUMER)),
            Some(subscribers) => match Local::new(message, subscribers) {
                Ok(local) => ready.push(local),
                Err(error) => outcomes.reject(message, &error, cx.settings.relay.after_dead_letter),
            },
        }
    }
    // From here on, only the failure of an earlier message may block a key.
    outcomes.blocked.clear();
    let (mut batches, mut unstored) = (vec![Vec::from_iter(&ready)], Vec::new());
    while let Some(mut batch) = batches.pop() {
        batch.retain(|it| !outcomes.blocks(it.outgoing));
        session.outbox().set_savepoint().await?;
        let written = write(cx, session, &batch).boxed().await;
        let Err(error) = written.map(|of_batch| unstored.extend(of_batch)) else {
            let sent = batch
                .iter()
                .map(|it| (it.outgoing.row, PublishOutcome::Sent));
            outcomes.all.extend(sent);
            continue;
        };
        if session.outbox().roll_back_to_savepoint().await.is_err() {
            return Err(error);
        }
        let is_of_a_message = matches!(
            Db::classify(&error),
            ErrorClass::Statement | ErrorClass::Other
        );
        if is_of_a_message && batch.len() > 1 {
            let later = batch.split_off(batch.len() / 2);
            batches.extend([later, batch]);
        } else {
            for message in batch {
                outcomes.retry(message.outgoing, FailureText::of_error(&error));
            }
        }
    }
    Ok((outcomes.all, unstored))
}

#[derive(Default)]
struct Outcomes<'a> {
    all: Vec<(i64, PublishOutcome)>,
    /// The keys of the messages that have failed.
    blocked: HashSet<&'a str>,
}

impl<'a> Outcomes<'a> {
    fn blocks(&self, message: &OutboxMessage) -> bool {
        let key = message.key.as_deref();
        key.is_some_and(|key| self.blocked.contains(key))
    }

    fn retry(&mut self, message: &'a OutboxMessage, failure: FailureText) {
        log_limited!(
            warn,
            &message.destination,
            destination = message.destination,
            error = failure.as_str(),
            "a local message was not delivered and will be retried"
        );
        let outcome = PublishOutcome::Retry {
            failure,
            after: retry_delay(message),
            is_unroutable: false,
        };
        self.all.push((message.row, outcome));
        self.blocked.extend(message.key.as_deref());
    }

    fn reject(&mut self, message: &'a OutboxMessage, error: &BoxError, policy: AfterDeadLetter) {
        let failure = FailureText::of_error(&**error);
        log_limited!(
            error,
            &message.destination,
            outbox_id = message.row,
            failure = failure.as_str(),
            "an outbox message was dead-lettered; retry or discard it"
        );
        let outcome = PublishOutcome::Dead {
            failure,
            blocks_key: policy == AfterDeadLetter::Block,
        };
        self.all.push((message.row, outcome));
        self.blocked.extend(message.key.as_deref());
    }
}

impl<'a> Local<'a> {
    fn new(outgoing: &'a OutboxMessage, subscribers: &'a Subscribers) -> Result<Self, BoxError> {
        let envelope = outgoing.envelope.as_ref().map_err(String::clone)?;
        let mut id = MessageId::new(envelope.id.as_deref().unwrap_or_default())?;
        if let Some(tenant) = &outgoing.tenant {
            id = id.with_tenant(&Tenant::new(tenant)?)?;
        }
        let key = envelope.key.as_deref();
        let mut content = Content::from(envelope);
        content.caused_by = outgoing.caused_by.as_deref();
        Ok(Self {
            key: key.map(|key| StoredKey::new(&stored_id(key, id.tenant()))),
            outgoing,
            id,
            content,
            subscribers,
        })
    }

    fn letter<'s>(
        &'s self,
        consumer: Option<&'s str>,
        reason: DeadLetterReason,
        text: &'s FailureText,
    ) -> DeadLetter<'s> {
        let mut letter = DeadLetter::new(&self.outgoing.destination, self.content, reason, text);
        letter.consumer = consumer;
        letter.id = Some(self.id.stored());
        letter.tenant = self.id.tenant();
        letter
    }

    fn duplicate(&self, consumer: Option<&str>, is_collision: bool) -> Unstored {
        Unstored {
            destination: self.outgoing.destination.clone(),
            message_type: self.content.original.type_name().map(Into::into),
            consumer: consumer.map(str::to_owned),
            is_collision,
            end: End::Duplicate,
        }
    }

    /// Returns the key of a consumer's claim.
    fn identify<'s>(
        &'s self,
        consumer: &'s str,
        options: &LocalOptions,
        has_created_at: bool,
    ) -> Result<ClaimKey<'s>, Invalid> {
        let envelope = self.content.original;
        if self.id.tenant().is_none() {
            check_without_tenant(envelope, options.tenant_header.as_deref())
                .map_err(|problem| Invalid::NoTenant(problem, None))?;
        }
        let created_at =
            has_created_at.then(|| envelope.created_at(&Place::header(CREATED_AT), &self.id));
        Ok(ClaimKey {
            created_at: created_at.transpose().map_err(Invalid::NoCreatedAt)?,
            ..ClaimKey::new(consumer, self.id.stored())
        })
    }
}

/// One consumer's copy of a message.
struct Routed<'a> {
    local: &'a Local<'a>,
    options: &'a LocalOptions,
    key: ClaimKey<'a>,
}

/// Stores each message for the consumers that take its type, or else dead-letters it.
async fn write<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    messages: &[&Local<'_>],
) -> sqlx::Result<Vec<Unstored>> {
    // Sorted, so that the consumers' locks are always taken in the same order.
    let mut by_consumer = BTreeMap::<&str, Vec<_>>::new();
    let mut unstored = Vec::new();
    for &local in messages {
        let (type_name, mut is_taken) = (local.content.original.type_name(), false);
        for (consumer, subscription) in local.subscribers {
            let Some(options) = subscription.options(type_name.as_deref()) else {
                continue;
            };
            is_taken = true;
            match local.identify(consumer, options, subscription.has_created_at) {
                Ok(key) => {
                    let routed = Routed {
                        local,
                        options,
                        key,
                    };
                    by_consumer.entry(consumer).or_default().push(routed);
                }
                Err(why) => {
                    unstored.push(dead_letter_invalid(session, local, consumer, &why).await?)
                }
            }
        }
        if !is_taken {
            unstored.push(drop_or_dead_letter(session, local, type_name.as_deref()).await?);
        }
    }
    for (consumer, routed) in by_consumer {
        let mut rest = &routed[..];
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_size(rest));
            unstored.extend(store(session, consumer, batch).await?);
            rest = later;
        }
        if cx.settings.listen_notify {
            Db::notify(session.messages(), consumer).await?;
        }
    }
    Ok(unstored)
}

/// Returns how many of the first messages one insert can take. A repeated id must find the row of its first copy.
fn batch_size(messages: &[Routed<'_>]) -> usize {
    let (mut ids, mut bytes) = (HashSet::new(), 0);
    let fitting = messages.iter().take(MAX_INSERT_ROWS).take_while(|it| {
        bytes += it.local.content.original.payload.len();
        bytes <= MAX_INSERT_BYTES && ids.insert(it.key.message_id)
    });
    fitting.count().max(1)
}

async fn store<Db: InboxDatabase>(
    session: &mut Session<Db>,
    consumer: &str,
    batch: &[Routed<'_>],
) -> sqlx::Result<Vec<Unstored>> {
    let new = Vec::from_iter(batch.iter().map(|it| NewMessage {
        message: WaitingMessage {
            key: it.key,
            source: &it.local.outgoing.destination,
            content: it.local.content,
        },
        ordering_key: it.local.key.as_ref().filter(|_| it.options.is_ordered),
        not_before: None,
    }));
    let outcomes = session
        .messages()
        .store(consumer, &new, Position::START)
        .await?;
    let mut unstored = Vec::new();
    for (routed, outcome) in batch.iter().zip(outcomes) {
        let (local, key) = (routed.local, routed.key);
        let (reason, text) = match outcome {
            // Storing it first has shown that it is neither late nor a copy, which must not become a dead letter.
            StoreOutcome::Stored if routed.options.needs_key && local.key.is_none() => {
                session.messages().withdraw(key).await?;
                (DeadLetterReason::NoOrderingKey, NO_KEY)
            }
            StoreOutcome::Stored => continue,
            StoreOutcome::Late => (DeadLetterReason::Late, LATE),
            StoreOutcome::Known(copy) if !copy.differs => {
                if copy.is_dead {
                    let (source, content) = (&local.outgoing.destination, local.content);
                    session
                        .dead_letters()
                        .take_copy(key, source, content, false)
                        .await?;
                }
                unstored.push(local.duplicate(Some(consumer), false));
                continue;
            }
            StoreOutcome::Known(copy) if copy.is_dead => (DeadLetterReason::Blocked, BLOCKED),
            StoreOutcome::Known(_) => (DeadLetterReason::Collision, LOCAL_COLLISION),
        };
        let text = FailureText::new(text);
        let mut letter = local.letter(Some(consumer), reason, &text);
        letter.created_at = key.created_at;
        unstored.push(dead_letter(session, local, &letter).await?);
    }
    Ok(unstored)
}

/// Dead-letters a message that a consumer cannot claim.
async fn dead_letter_invalid<Db: InboxDatabase>(
    session: &mut Session<Db>,
    local: &Local<'_>,
    consumer: &str,
    why: &Invalid,
) -> sqlx::Result<Unstored> {
    let text = why.text();
    let mut letter = local.letter(Some(consumer), why.reason(), &text);
    // Under its plain id, the dead letter would block a message that rightly has no tenant.
    let of_unknown_tenant = stored_id(local.id.as_str(), Some(UNKNOWN_TENANT));
    if letter.reason == DeadLetterReason::InvalidTenant {
        letter.id = Some(StoredId::from_encoded(&of_unknown_tenant));
    }
    dead_letter(session, local, &letter).await
}

/// Finishes a message that no consumer takes. A replay offers it to all subscribers, like a broker's message.
async fn drop_or_dead_letter<Db: InboxDatabase>(
    session: &mut Session<Db>,
    local: &Local<'_>,
    type_name: Option<&str>,
) -> sqlx::Result<Unstored> {
    let mut subscriptions = local.subscribers.values();
    let text = match type_name {
        Some(name) if subscriptions.any(|it| it.ignored.contains(name)) => {
            return Ok(Unstored {
                end: End::Ignored,
                ..local.duplicate(None, false)
            });
        }
        Some(name) => FailureText::new(format_args!(
            "no consumer of the local destination takes messages of type {name:?}; add it to the `on` of a handler, \
             or to the builder's `.ignore(..)`"
        )),
        None => FailureText::new(
            "the message has no type, and the handlers of its local destination take only some types; publish it with \
             `.message_type(..)`, or remove a handler's `on`",
        ),
    };
    let recipients =
        Recipients::from_iter(local.subscribers.keys().map(String::as_str)).to_string();
    let mut letter = local.letter(None, DeadLetterReason::UnknownType, &text);
    letter.recipients = Some(&recipients);
    letter.is_local = true;
    dead_letter(session, local, &letter).await
}

async fn dead_letter<Db: InboxDatabase>(
    session: &mut Session<Db>,
    local: &Local<'_>,
    letter: &DeadLetter<'_>,
) -> sqlx::Result<Unstored> {
    if session.dead_letters().was_discarded(letter, false).await? {
        return Ok(local.duplicate(letter.consumer, false));
    }
    session
        .store_dead_letter(letter, ExistingEntry::Reopen)
        .await?;
    log_dead_letter(letter, None);
    Ok(Unstored {
        end: End::DeadLetter(letter.text.clone()),
        ..local.duplicate(
            letter.consumer,
            letter.reason == DeadLetterReason::Collision,
        )
    })
}
