//! The actions on rows that an operator selects by id.
//!
//! Each row has its own transaction and audit entry, so one that is gone does not stop the others. No ids select no rows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{
    Admin, AdminError, DeadLetterEntry, Filter, Operator, OutboxState, WaitingState,
};

use super::format::{self, plural};
use super::outcome::{EntryError, ErrorKind, Outcome, total};
use super::tables::why_waiting;
use crate::format::{list, with_causes};

pub(super) const FORGETTING: &str =
    "and let later copies run the handler and the dead-letter hook again";

#[derive(Debug)]
pub(super) enum RowAction {
    Replay,
    ForceReplay {
        /// The operator knows about the replays up to this time, or about none.
        known_until: Option<SystemTime>,
    },
    /// Leaves a dead letter that was replayed or has failed again after `as_of`.
    Discard {
        as_of: Option<SystemTime>,
    },
    Forget {
        as_of: Option<SystemTime>,
    },
    /// Retries a waiting message if it also matches the filter.
    RetryNow(Box<Filter>),
    DeadLetter,
    Resume,
    Skip,
    RetryOutbox,
    DiscardOutbox,
}

impl RowAction {
    /// Returns the text of the confirmation prompt, or `None` if the action does not need one.
    pub(super) async fn describe<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
        ids: &BTreeSet<i64>,
    ) -> Result<Option<String>, AdminError> {
        let s = plural(ids.len() as u64);
        let (it, its) = if ids.len() == 1 {
            ("it", "its")
        } else {
            ("them", "their")
        };
        let all = Vec::from_iter(ids.iter().map(i64::to_string)).join(", ");
        Ok(Some(match self {
            Self::Replay | Self::Resume => return Ok(None),
            Self::RetryOutbox => {
                let mut early = Vec::new();
                for &id in ids {
                    let (outbox, row) = (admin.outbox(), Filter::new().id(id));
                    let page = outbox.list(OutboxState::Scheduled, &row).await?;
                    early.extend(page.entries.first().and(Some(id)));
                }
                if early.is_empty() {
                    return Ok(None);
                }
                match early.len() == ids.len() {
                    true => format!(
                        "send outbox message{s} {} now, before {its} due time{s}",
                        format::ids(&early)
                    ),
                    false => format!(
                        "send {} outbox messages now, including {} scheduled for later ({})",
                        ids.len(),
                        early.len(),
                        format::ids(&early)
                    ),
                }
            }
            Self::ForceReplay { .. } => format!("force a replay of dead letter{s} {all}"),
            Self::Discard { .. } => {
                format!("permanently delete dead letter{s} {all} and {its} message{s}")
            }
            Self::Forget { .. } => format!("permanently delete dead letter{s} {all}, {FORGETTING}"),
            Self::RetryNow(_) => {
                let mut early = Vec::new();
                for &id in ids {
                    if let Some(message) = unless_gone(admin.messages().get(id).await, ids)?
                        && message.entry.state == WaitingState::Scheduled
                    {
                        let due = format::timestamp(message.entry.next_attempt_at);
                        early.push(format!("message {id} is scheduled for {due}"));
                    }
                }
                if early.is_empty() {
                    return Ok(None);
                }
                format!("run message{s} {all} now, although {}", early.join(", "))
            }
            Self::DeadLetter => format!(
                "dead-letter message{s} {all}, and run any later messages of {its} ordering key{s} without {it}"
            ),
            Self::Skip => {
                format!("skip message{s} {all} and run the later messages of {its} ordering key{s}")
            }
            Self::DiscardOutbox => format!(
                "discard outbox message{s} {all} without sending {it}, and send any later messages of {its} ordering \
                 key{s}"
            ),
        }))
    }

    /// Names the consumers of the rows, for the confirmation prompt.
    pub(super) async fn affected_consumers<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
        ids: &BTreeSet<i64>,
    ) -> Result<Option<String>, AdminError> {
        let mut names = BTreeSet::new();
        for &id in ids {
            names.extend(unless_gone(self.consumers_of(admin, id).await, ids)?.unwrap_or_default());
        }
        let (s, all) = (
            plural(names.len() as u64),
            list(names.iter().map(String::as_str)),
        );
        Ok((!names.is_empty()).then(|| format!("consumer{s} {all}")))
    }

    async fn consumers_of<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
        id: i64,
    ) -> Result<Vec<String>, AdminError> {
        Ok(match self {
            Self::Replay
            | Self::ForceReplay { .. }
            | Self::Discard { .. }
            | Self::Forget { .. } => {
                let entry = admin.dead_letters().entry(id).await?;
                entry.recipients.into_iter().chain(entry.consumer).collect()
            }
            Self::RetryNow(_) | Self::DeadLetter => {
                vec![admin.messages().get(id).await?.entry.consumer]
            }
            Self::Resume | Self::Skip => vec![admin.messages().blocked_by(id).await?.consumer],
            Self::RetryOutbox | Self::DiscardOutbox => Vec::new(),
        })
    }

    pub(super) async fn run<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db, Operator>,
        ids: &BTreeSet<i64>,
    ) -> Result<Outcome, AdminError> {
        let mut ids = Vec::from_iter(ids.iter().copied());
        // Removing a message releases the next one of its key, which may be selected too.
        if matches!(self, Self::DeadLetter | Self::DiscardOutbox) {
            ids.reverse();
        }
        let (mut changed, mut skipped, mut errors) = (0, 0, Vec::new());
        let mut left = Vec::new();
        for (done, &id) in ids.iter().enumerate() {
            match Box::pin(self.run_one(admin, id)).await {
                result if ids.len() == 1 => return result,
                Ok(one) if !one.errors.is_empty() => errors.extend(one.errors),
                Ok(one) if one.changed == 0 => skipped += 1,
                Ok(_) => changed += 1,
                Err(
                    error @ (AdminError::DeadLetterNotFound { .. } | AdminError::Erased { .. }),
                ) => {
                    errors.push(EntryError::new(id, &error));
                }
                Err(error) if error.concerns_one_entry() => {
                    errors.push(EntryError::new(id, &error));
                    left.push(id);
                }
                Err(error) if changed == 0 => return Err(error),
                Err(error) => {
                    left.extend(&ids[done..]);
                    errors.push(EntryError {
                        text: format!("id {id}: {}", with_causes(&error)),
                        ..EntryError::new(id, &error)
                    });
                    errors.extend(ids[done + 1..].iter().map(|&id| EntryError {
                        id,
                        kind: ErrorKind::NotAttempted,
                        text: format!("id {id} was not attempted"),
                    }));
                    break;
                }
            }
        }
        let mut text = format!(
            "{changed} changed, {skipped} skipped, {} failed",
            errors.len()
        );
        if matches!(self, Self::ForceReplay { .. }) && !left.is_empty() {
            text += &format!(
                ". Do not repeat this command, which would apply the replayed messages again. For the rest, run \
                 `inbox dead-letters replay {}--force`",
                String::from_iter(left.iter().map(|id| format!("{id} ")))
            );
        }
        Ok(Outcome {
            text,
            changed,
            errors,
        })
    }

    async fn run_one<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db, Operator>,
        id: i64,
    ) -> Result<Outcome, AdminError> {
        let (letters, messages, outbox) = (admin.dead_letters(), admin.messages(), admin.outbox());
        let done = |verb: &'static str| move |()| total(1, verb);
        match self {
            Self::Replay => letters.replay(id).await.map(Outcome::from),
            // Two operators may have confirmed the same prompt.
            Self::ForceReplay { known_until } => match letters.get(id).await?.entry {
                entry if !entry.is_open() && entry.replayed_at > *known_until => Ok(Outcome::new(
                    0,
                    "already replayed, nothing changed".to_owned(),
                )),
                _ => letters.force_replay(id).await.map(Outcome::from),
            },
            Self::Discard { as_of: Some(time) } | Self::Forget { as_of: Some(time) }
                if has_changed(admin, id, *time).await =>
            {
                Err(AdminError::Changed { id })
            }
            Self::Discard { .. } => letters.discard(id).await.map(done("deleted")),
            Self::Forget { .. } => letters.forget(id).await.map(done("forgotten")),
            Self::RetryNow(filter) => {
                let filter = filter.clone().id(id);
                let mut outcome = total(messages.retry_now(&filter, |_| ()).await?, "due now");
                if outcome.changed == 0 {
                    let entry = messages.get(id).await?.entry;
                    let why = match messages.waiting(&filter).await?.is_empty() {
                        true => "It does not match the filter.",
                        false => why_waiting(&entry),
                    };
                    outcome.errors.push(EntryError {
                        id,
                        kind: ErrorKind::NotRetried(why),
                        text: format!("Message {id} was not retried. {why}"),
                    });
                }
                Ok(outcome)
            }
            Self::DeadLetter => messages.dead_letter(id).await.map(done("dead-lettered")),
            Self::Resume => messages.resume(id).await.map(Outcome::from),
            Self::Skip => messages.skip(id).await.map(done("skipped")),
            Self::RetryOutbox => outbox.retry(id).await.map(done("due now")),
            Self::DiscardOutbox => outbox.discard(id).await.map(done("discarded")),
        }
    }
}

/// Returns the filter for the message of a dead letter, if it has a consumer and an id.
pub(super) fn message_of(entry: &DeadLetterEntry) -> Option<Filter> {
    let filter = Filter::new()
        .consumer(entry.consumer.as_ref()?)
        .message_ids([entry.message_id.as_ref()?]);
    Some(entry.tenant.iter().fold(filter, Filter::tenant))
}

/// Returns `true` if a dead letter was replayed or has failed again after `time`.
async fn has_changed<Db: InboxDatabase>(
    admin: &Admin<Db, Operator>,
    id: i64,
    time: SystemTime,
) -> bool {
    // The action reports a dead letter that is gone.
    let entry = admin.dead_letters().entry(id).await;
    entry.is_ok_and(|it| it.last_failed_at > time || it.replayed_at > Some(time))
}

/// Returns the risks of forcing these dead letters, each once.
pub(super) async fn force_risks<Db: InboxDatabase>(
    admin: &Admin<Db>,
    ids: &BTreeSet<i64>,
) -> Result<Vec<String>, AdminError> {
    let (letters, mut risks) = (admin.dead_letters(), BTreeMap::<_, Vec<_>>::new());
    for &id in ids {
        if let Some(entry) = unless_gone(letters.entry(id).await, ids)? {
            let risk = letters.check_replay(&entry).await?.force_risk;
            risks.entry(risk).or_default().push(id);
        }
    }
    let name = |(risk, ids): (_, Vec<_>)| format!("Dead letter {}: {risk}", format::ids(&ids));
    Ok(risks.into_iter().map(name).collect())
}

/// Lets a prompt ignore one of several rows that is gone. The action then reports it.
fn unless_gone<T>(
    row: Result<T, AdminError>,
    ids: &BTreeSet<i64>,
) -> Result<Option<T>, AdminError> {
    match row {
        Err(error) if ids.len() > 1 && error.concerns_one_entry() => Ok(None),
        row => row.map(Some),
    }
}
