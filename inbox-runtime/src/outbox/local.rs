//! Moves local messages from the outbox to the messages table, where they are stored messages like any other.
//!
//! - The destination is the name of a consumer, so each message becomes one row, whichever versions are running.
//! - The row says nothing about a handler. It waits until a process of that consumer takes its type.
//! - The row commits with the deletion of the outbox's row, so a crash leaves exactly one of them.
//!
//! A publisher cannot write the row itself. One with a key that committed late would be behind the key's done rows,
//! where nothing looks for it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::iter;
use std::sync::Arc;

use futures_util::FutureExt as _;
use inbox_core::__internal::{ErrorClass, StoredId, check_without_tenant, stored_id};
use inbox_core::extract::Tenant;
use inbox_core::outbox::{AfterDeadLetter, CREATED_AT};
use inbox_core::{BoxError, MessageId, Place};

use super::outcome::retry_delay;
use crate::context::Context;
use crate::db::{
    ClaimKey, Content, DeadLetter, DeadLetterReason, ExistingEntry, FailureText, InboxDatabase,
    NewMessage, OutboxMessage, Position, PublishOutcome, Session, StoreOutcome, StoredKey,
    UNKNOWN_TENANT, WaitingMessage,
};
use crate::log_limit::log_limited;
use crate::observe::{Counters, Event};
use crate::process::{
    BatchLimit, Invalid, Registered, log_dead_letter, refusal, store, takes_type,
};

/// A message that ended without a row, so that no worker will count it.
pub(crate) struct Unstored {
    consumer: String,
    message_type: Option<String>,
    /// `None` for a duplicate.
    dead_letter: Option<(DeadLetterReason, FailureText)>,
}

impl Unstored {
    /// Counts it for its handler, or as `unrouted` if this process does not have that handler.
    pub(super) fn count<Db: InboxDatabase>(
        self,
        handlers: &[Arc<Registered<Db>>],
        unrouted: &Counters,
    ) {
        let handler = handlers.iter().find(|it| {
            self.consumer == it.spec.consumer && takes_type(&it.spec, self.message_type.as_deref())
        });
        let counters = handler.map_or(unrouted, |it| &it.counters);
        let Some((reason, failure)) = self.dead_letter else {
            return counters.count(Event::Duplicate);
        };
        counters.record_dead_letter(reason, failure.as_str(), None);
        counters.count(Event::DeadLetter);
    }
}

/// A message that has an id and a consumer.
struct Local<'a> {
    outgoing: &'a OutboxMessage,
    consumer: &'a str,
    id: MessageId,
    key: Option<StoredKey>,
    content: Content<'a>,
    has_created_at: bool,
}

/// Stores messages in the open transaction, and returns their outcomes. One that is behind a failed message gets none.
///
/// Also returns the messages to count after the commit.
pub(crate) async fn deliver<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    messages: &[OutboxMessage],
) -> sqlx::Result<(Vec<(i64, PublishOutcome)>, Vec<Unstored>)> {
    if messages.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    // This follows the read of the messages, so it has every consumer that started before they were published.
    let records = session.consumers().all().await?;
    let rules = HashMap::<_, _>::from_iter(
        records
            .iter()
            .filter_map(|it| Some((&it.name, it.local_rule()?))),
    );
    let (mut outcomes, mut ready) = (Outcomes::default(), Vec::new());
    for message in messages {
        match rules.get(&message.destination) {
            _ if outcomes.blocks(message) => {}
            None => outcomes.retry(message, no_consumer(&message.destination)),
            Some(rule) => match Local::new(message, rule.has_created_at) {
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

fn no_consumer(name: &str) -> FailureText {
    FailureText::new(format_args!(
        "no consumer named `{name}` has started with a local source; start one with \
         `.source({name:?}, SourceConfig::local())` and `consumer = {name:?}`, or, if the name is misspelled, run \
         `inbox outbox redirect`"
    ))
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
            error = failure.masked(),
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
            failure = failure.masked(),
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
    fn new(outgoing: &'a OutboxMessage, has_created_at: bool) -> Result<Self, BoxError> {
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
            consumer: &outgoing.destination,
            content,
            has_created_at,
        })
    }

    /// Returns the key of the claim. `tenant_header` is where this inbox reads the tenants of a broker's messages.
    fn identify(&self, tenant_header: Option<&str>) -> Result<ClaimKey<'_>, Invalid> {
        let envelope = self.content.original;
        if self.id.tenant().is_none() {
            check_without_tenant(envelope, tenant_header)
                .map_err(|problem| Invalid::NoTenant(problem, None))?;
        }
        let created_at = self
            .has_created_at
            .then(|| envelope.created_at(&Place::header(CREATED_AT), &self.id));
        Ok(ClaimKey {
            created_at: created_at.transpose().map_err(Invalid::NoCreatedAt)?,
            ..ClaimKey::new(self.consumer, self.id.stored())
        })
    }

    fn to_store<'s>(&'s self, key: ClaimKey<'s>) -> NewMessage<'s> {
        NewMessage {
            message: WaitingMessage {
                key,
                source: self.consumer,
                content: self.content,
            },
            ordering_key: self.key.as_ref(),
            not_before: None,
            is_parked: false,
            retry: None,
        }
    }

    fn letter<'s>(&'s self, reason: DeadLetterReason, text: &'s FailureText) -> DeadLetter<'s> {
        let mut letter = DeadLetter::new(self.consumer, self.content, reason, text);
        letter.consumer = Some(self.consumer);
        letter.id = Some(self.id.stored());
        letter.tenant = self.id.tenant();
        letter
    }

    fn unstored(&self, letter: Option<&DeadLetter<'_>>) -> Unstored {
        Unstored {
            consumer: self.consumer.to_owned(),
            message_type: self.content.original.type_name().map(Into::into),
            dead_letter: letter.map(|it| (it.reason, it.text.clone())),
        }
    }
}

/// Stores each message for its consumer, or else dead-letters it.
async fn write<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    messages: &[&Local<'_>],
) -> sqlx::Result<Vec<Unstored>> {
    // Sorted, so that the consumers' locks are always taken in the same order.
    let mut by_consumer = BTreeMap::<&str, Vec<_>>::new();
    let mut unstored = Vec::new();
    for &local in messages {
        match local.identify(cx.session_config.tenant_header()) {
            Ok(key) => by_consumer
                .entry(local.consumer)
                .or_default()
                .push((local, key)),
            Err(why) => unstored.push(dead_letter_invalid(session, local, &why).await?),
        }
    }
    for (consumer, identified) in by_consumer {
        let mut rest = identified.into_iter().peekable();
        while rest.peek().is_some() {
            let mut limit = BatchLimit::default();
            let mut joins = |(local, _): &(&Local<'_>, _)| {
                let payload = &local.content.original.payload;
                limit.fits(payload, None) && limit.add(&local.id, payload)
            };
            let batch = Vec::from_iter(iter::from_fn(|| rest.next_if(&mut joins)));
            let new = Vec::from_iter(batch.iter().map(|(local, key)| local.to_store(*key)));
            let outcomes = store(cx, session, consumer, &new, Position::START).await?;
            for ((local, key), outcome) in batch.into_iter().zip(outcomes) {
                if outcome != StoreOutcome::Stored {
                    unstored.push(finish_unstored(session, local, key, outcome).await?);
                }
            }
        }
    }
    Ok(unstored)
}

/// Finishes a message in the round's transaction, because its row in the outbox is deleted there.
async fn finish_unstored<Db: InboxDatabase>(
    session: &mut Session<Db>,
    local: &Local<'_>,
    key: ClaimKey<'_>,
    outcome: StoreOutcome,
) -> sqlx::Result<Unstored> {
    if let Some((reason, text)) = refusal(outcome) {
        let mut letter = local.letter(reason, &text);
        letter.created_at = key.created_at;
        return dead_letter(session, local, &letter).await;
    }
    if outcome == StoreOutcome::CopyOfDeadLetter {
        let letters = session.dead_letters();
        letters
            .take_copy(key, local.consumer, local.content, false)
            .await?;
    }
    Ok(local.unstored(None))
}

/// Dead-letters a message that its consumer cannot claim.
async fn dead_letter_invalid<Db: InboxDatabase>(
    session: &mut Session<Db>,
    local: &Local<'_>,
    why: &Invalid,
) -> sqlx::Result<Unstored> {
    let text = why.text();
    let mut letter = local.letter(why.reason(), &text);
    // Under its plain id, the dead letter would block a message that rightly has no tenant.
    let of_unknown_tenant = stored_id(local.id.as_str(), Some(UNKNOWN_TENANT));
    if letter.reason == DeadLetterReason::InvalidTenant {
        letter.id = Some(StoredId::from_encoded(&of_unknown_tenant));
    }
    dead_letter(session, local, &letter).await
}

async fn dead_letter<Db: InboxDatabase>(
    session: &mut Session<Db>,
    local: &Local<'_>,
    letter: &DeadLetter<'_>,
) -> sqlx::Result<Unstored> {
    if session.dead_letters().was_discarded(letter, false).await? {
        return Ok(local.unstored(None));
    }
    session
        .store_dead_letter(letter, ExistingEntry::Reopen)
        .await?;
    log_dead_letter(letter, None);
    Ok(local.unstored(Some(letter)))
}
