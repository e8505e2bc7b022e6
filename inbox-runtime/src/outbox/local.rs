//! Moves local messages from the outbox to the messages table, where they are stored messages like any other.
//!
//! - Only the outbox's row and the recorded subscriptions decide who gets a message, so every relay does the same.
//! - A round reads the record after its messages, so it knows every consumer that started before they were published.
//! - The new rows commit with the deletion of the outbox's row, so a crash leaves exactly one of them.

use std::collections::{BTreeMap, HashSet};

use futures_util::FutureExt as _;
use inbox_core::__internal::{ErrorClass, stored_id};
use inbox_core::extract::Tenant;
use inbox_core::outbox::{AfterDeadLetter, CREATED_AT};
use inbox_core::{BoxError, MessageId, Place};

use super::outcome::retry_delay;
use crate::connection::{MAX_INSERT_BYTES, MAX_INSERT_ROWS};
use crate::context::Context;
use crate::db::{
    ClaimKey, Content, DeadLetter, DeadLetterReason, ExistingEntry, FailureText, InboxDatabase,
    LocalSubscription, NewMessage, OutboxMessage, Position, PublishOutcome, Recipients, Session,
    StoreOutcome, StoredKey, Subscribers, WaitingMessage,
};
use crate::log_limit::log_limited;
use crate::process::{BLOCKED, COLLISION, LATE, log_collision, log_dead_letter};

const NO_CONSUMER: &str = "the local destination has no consumer; start an inbox with a handler for the local source \
    of that name, or run `inbox outbox redirect`";

/// A message that has an id and subscribers.
struct Local<'a> {
    outgoing: &'a OutboxMessage,
    id: MessageId,
    key: Option<StoredKey>,
    content: Content<'a>,
    subscribers: &'a Subscribers,
}

/// Stores messages in the open transaction, and returns their outcomes. One that is behind a failed message gets none.
pub(super) async fn deliver<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    messages: &[OutboxMessage],
) -> sqlx::Result<Vec<(i64, PublishOutcome)>> {
    if messages.is_empty() {
        return Ok(Vec::new());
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
    let mut batches = vec![Vec::from_iter(&ready)];
    while let Some(mut batch) = batches.pop() {
        batch.retain(|it| !outcomes.blocks(it.outgoing));
        session.outbox().set_savepoint().await?;
        let Err(error) = write(cx, session, &batch).boxed().await else {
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
    Ok(outcomes.all)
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
}

/// One consumer's copy of a message.
struct Routed<'a> {
    local: &'a Local<'a>,
    subscription: &'a LocalSubscription,
    key: ClaimKey<'a>,
    is_ordered: bool,
}

/// Stores each message for the consumers that take its type, or else dead-letters it.
async fn write<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    messages: &[&Local<'_>],
) -> sqlx::Result<()> {
    // Sorted, so that the consumers' locks are always taken in the same order.
    let mut by_consumer = BTreeMap::<&str, Vec<_>>::new();
    for &local in messages {
        let (envelope, mut is_taken) = (local.content.original, false);
        let type_name = envelope.type_name();
        for (consumer, subscription) in local.subscribers {
            if subscription.selecting(type_name.as_deref()).is_none() {
                continue;
            }
            is_taken = true;
            let mut key = ClaimKey::new(consumer, local.id.stored());
            if subscription.has_created_at {
                match envelope.created_at(&Place::header(CREATED_AT), &local.id) {
                    Ok(time) => key.created_at = Some(time),
                    Err(problem) => {
                        let (reason, text) = (
                            DeadLetterReason::InvalidCreatedAt,
                            FailureText::new(problem),
                        );
                        dead_letter(session, &local.letter(Some(consumer), reason, &text)).await?;
                        continue;
                    }
                }
            }
            let routed = Routed {
                local,
                subscription,
                key,
                is_ordered: subscription.orders(type_name.as_deref()),
            };
            by_consumer.entry(consumer).or_default().push(routed);
        }
        if !is_taken {
            drop_or_dead_letter(session, local, type_name.as_deref()).await?;
        }
    }
    for (consumer, routed) in by_consumer {
        let mut rest = &routed[..];
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_size(rest));
            store(session, consumer, batch).await?;
            rest = later;
        }
        if cx.settings.listen_notify {
            Db::notify(session.messages(), consumer).await?;
        }
    }
    Ok(())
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
) -> sqlx::Result<()> {
    let new = Vec::from_iter(batch.iter().map(|it| NewMessage {
        message: WaitingMessage {
            key: it.key,
            source: &it.local.outgoing.destination,
            content: it.local.content,
        },
        ordering_key: it.local.key.as_ref().filter(|_| it.is_ordered),
        not_before: None,
    }));
    let outcomes = session
        .messages()
        .store(consumer, &new, Position::START)
        .await?;
    for (routed, outcome) in batch.iter().zip(outcomes) {
        let (local, key) = (routed.local, routed.key);
        let (reason, text) = match outcome {
            StoreOutcome::Stored => continue,
            StoreOutcome::Late => (DeadLetterReason::Late, LATE),
            StoreOutcome::Known(copy) if !copy.has_other_payload => {
                if copy.is_dead {
                    let (source, content) = (&local.outgoing.destination, local.content);
                    session
                        .dead_letters()
                        .take_copy(key, source, content, false)
                        .await?;
                }
                continue;
            }
            StoreOutcome::Known(copy) if copy.is_dead => (DeadLetterReason::Blocked, BLOCKED),
            StoreOutcome::Known(_) if routed.subscription.dead_letters_collisions => {
                (DeadLetterReason::Collision, COLLISION)
            }
            StoreOutcome::Known(_) => {
                log_collision(key, "was stored or processed before");
                continue;
            }
        };
        let text = FailureText::new(text);
        let mut letter = local.letter(Some(consumer), reason, &text);
        letter.created_at = key.created_at;
        dead_letter(session, &letter).await?;
    }
    Ok(())
}

/// Finishes a message that no consumer takes. A replay offers it to all subscribers, like a broker's message.
async fn drop_or_dead_letter<Db: InboxDatabase>(
    session: &mut Session<Db>,
    local: &Local<'_>,
    type_name: Option<&str>,
) -> sqlx::Result<()> {
    let mut subscriptions = local.subscribers.values();
    let text = match type_name {
        Some(name) if subscriptions.any(|it| it.ignored.contains(name)) => return Ok(()),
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
    dead_letter(session, &letter).await
}

async fn dead_letter<Db: InboxDatabase>(
    session: &mut Session<Db>,
    letter: &DeadLetter<'_>,
) -> sqlx::Result<()> {
    if !session.dead_letters().was_discarded(letter, false).await? {
        session
            .store_dead_letter(letter, ExistingEntry::Reopen)
            .await?;
        log_dead_letter(letter, None);
    }
    Ok(())
}
