//! Delivers the messages of local destinations, by writing a waiting row for each consumer.
//!
//! - Only the outbox's record decides what is local, so every relay does the same.
//! - A round reads the record after its messages, so it knows every consumer that started before they were published.
//! - The rows commit with the mark that their message was sent, so a crash leaves both or neither.

use futures_util::FutureExt as _;
use indexmap::IndexMap;

use super::outcome::retry_delay;
use crate::context::Context;
use crate::db::{
    Destinations, FailureText, InboxDatabase, OutboxMessage, PublishOutcome, Recipients, Session,
};
use crate::dispatch::Backlog;
use crate::observe::RelayTracker;

const NO_CONSUMER: &str = "the local destination has no consumer; start an inbox with a handler for the source of \
    that name, or run `inbox outbox redirect`";

/// Writes the rows in the open transaction, and returns each message's outcome. Destinations fail independently.
pub(super) async fn deliver<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    destinations: &Destinations,
    messages: &[OutboxMessage],
) -> sqlx::Result<Vec<(i64, PublishOutcome)>> {
    let mut failures = IndexMap::new();
    for (name, destination) in destinations {
        let messages = Vec::from_iter(messages.iter().filter(|it| it.destination == *name));
        if messages.is_empty() {
            continue;
        }
        let recipients = destination.consumers.keys().map(String::as_str).collect();
        let failure = match destination.consumers.is_empty() {
            true => Some(FailureText::new(NO_CONSUMER)),
            false => {
                write_rows(cx, session, &messages, &recipients)
                    .boxed()
                    .await?
            }
        };
        if let Some(failure) = failure {
            tracing::warn!(
                destination = name.as_str(),
                messages = messages.len(),
                error = failure.as_str(),
                "outbox messages were not delivered and will be retried"
            );
            failures.insert(name, failure);
        }
    }
    let outcome = |message: &OutboxMessage| match failures.get(&message.destination) {
        None => PublishOutcome::Sent,
        Some(failure) => PublishOutcome::Retry {
            failure: failure.clone(),
            after: retry_delay(message),
            is_unroutable: false,
        },
    };
    Ok(messages.iter().map(|it| (it.row, outcome(it))).collect())
}

/// Returns the failure, if the rows were not written.
async fn write_rows<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    messages: &[&OutboxMessage],
    recipients: &Recipients,
) -> sqlx::Result<Option<FailureText>> {
    let mut rows = session.messages();
    if let Err(error) = rows.deliver_local(messages, recipients).await? {
        return Ok(Some(FailureText::of_error(&error)));
    }
    if cx.settings.listen_notify {
        for consumer in recipients.iter() {
            Db::notify(session.messages(), consumer).await?;
        }
    }
    Ok(None)
}

/// Counts committed outcomes, and wakes this process's poller to find the new rows.
pub(super) fn report(watch: &RelayTracker, backlog: &Backlog, outcomes: &[(i64, PublishOutcome)]) {
    let sent = outcomes.iter().filter(|it| it.1 == PublishOutcome::Sent);
    let sent = sent.count();
    watch.count(sent, outcomes.len() - sent);
    if sent > 0 {
        backlog.scheduled.notify_one();
    }
}
