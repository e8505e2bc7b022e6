//! The changes that the CLI and the dashboard offer, their confirmation questions, and the `Admin` calls behind them.

use std::time::SystemTime;

use crate::admin::{
    Admin, AdminError, BulkReport, Filter, OutboxSize, Progress, ReplayOutcome, ReplayRequest,
};
use crate::db::InboxDatabase;
use crate::wording::in_words;

#[derive(Debug)]
pub(super) enum Action {
    Replay(i64),
    ForceReplay(i64),
    ReplayAll(Filter),
    Discard(i64),
    DiscardAll(Filter),
    RetryNow {
        filter: Filter,
        is_bulk: bool,
    },
    Resume(i64),
    Skip(i64),
    ReplayProcessed {
        filter: Filter,
        id: String,
        why: String,
    },
    RetryOutbox(i64),
    RetryAllOutbox,
    RedirectOutbox {
        from: String,
        to: String,
    },
    DiscardOutbox(i64),
    PauseConsumer(String),
    ResumeConsumer(String),
    Purge,
}

/// What a bulk or irreversible action would do.
pub(super) struct Confirmation {
    /// For example "replay 12 dead letters".
    pub(super) text: String,
    pub(super) count: u64,
}

pub(super) struct Outcome {
    pub(super) text: String,
    pub(super) changed: u64,
    /// Why single entries of a bulk action could not be changed.
    pub(super) errors: Vec<String>,
}

impl Action {
    /// Retries one waiting message, or all that match the filter.
    pub(super) fn retry_now(filter: Filter, id: Option<i64>) -> Self {
        let filter = id.into_iter().fold(filter, Filter::id);
        Self::RetryNow {
            filter,
            is_bulk: id.is_none(),
        }
    }

    /// Excludes messages that fail or are processed after `time`, such as while the operator reads the question.
    pub(super) fn limit_to(mut self, time: SystemTime) -> Self {
        if let Self::ReplayAll(filter)
        | Self::DiscardAll(filter)
        | Self::ReplayProcessed { filter, .. } = &mut self
        {
            *filter = filter.clone().as_of(time);
        }
        self
    }

    /// Returns what the operator must confirm, or `None` if the action is harmless.
    pub(super) async fn confirmation<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
    ) -> Result<Option<Confirmation>, AdminError> {
        let (count, text) = match self {
            Self::Replay(_)
            | Self::RetryNow { is_bulk: false, .. }
            | Self::Resume(_)
            | Self::PauseConsumer(_)
            | Self::ResumeConsumer(_)
            | Self::RetryOutbox(_) => {
                return Ok(None);
            }
            Self::ForceReplay(id) => (
                1,
                format!(
                    "replay dead letter {id} even if its id was processed, which may apply it twice"
                ),
            ),
            Self::ReplayAll(filter) => {
                let count = admin.dead_letters().count(filter).await?;
                (
                    count,
                    format!("replay {} ({filter})", counted(count, "dead letter")),
                )
            }
            Self::Discard(id) => (
                1,
                format!("permanently delete dead letter {id} and its message"),
            ),
            Self::DiscardAll(filter) => {
                let count = admin.dead_letters().count(filter).await?;
                (
                    count,
                    format!(
                        "permanently delete {} ({filter})",
                        counted(count, "dead letter")
                    ),
                )
            }
            Self::RetryNow { filter, .. } => {
                let count = admin.messages().count_delayed(filter).await?;
                (
                    count,
                    format!("retry {} now", counted(count, "waiting message")),
                )
            }
            Self::Skip(head) => (
                1,
                format!("let the ordering key continue without message {head}, out of order"),
            ),
            Self::ReplayProcessed { filter, why, .. } => {
                let count = admin.messages().count_processed(filter).await?;
                (
                    count,
                    format!(
                        "apply {} a second time ({why})",
                        counted(count, "processed message")
                    ),
                )
            }
            Self::RetryAllOutbox => {
                let count = admin.outbox().size().await?.dead;
                let more = or_more(count == OutboxSize::MAX_COUNT);
                (
                    count,
                    format!(
                        "retry {}{more} of the outbox",
                        counted(count, "dead letter")
                    ),
                )
            }
            Self::RedirectOutbox { from, to } => {
                let count = admin.outbox().count_unsent(from).await?;
                let messages = counted(count, "unsent message");
                (
                    count,
                    format!("send {messages} for `{from}` to `{to}` instead"),
                )
            }
            Self::DiscardOutbox(id) => (
                1,
                format!("delete outbox message {id}, so that it is never sent"),
            ),
            Self::Purge => {
                let expired = admin.count_expired().await?;
                let (count, more) = (expired.rows, or_more(expired.is_capped));
                let claims = expired
                    .claim_retention
                    .map(|time| format!(" (claims: {})", in_words(time)));
                let claims = claims.unwrap_or_default();
                (
                    count,
                    format!("purge {count}{more} rows that are older than their retention{claims}"),
                )
            }
        };
        Ok(Some(Confirmation { text, count }))
    }

    pub(super) async fn run<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
        by: &str,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<Outcome, AdminError> {
        let (letters, messages, outbox) = (admin.dead_letters(), admin.messages(), admin.outbox());
        Ok(match self {
            Self::Replay(id) => letters.replay(*id, by).await?.into(),
            // Two operators may have confirmed the same question.
            Self::ForceReplay(id) if !letters.get(*id).await?.entry.is_open() => {
                Outcome::new(0, "already replayed, nothing changed".to_owned())
            }
            Self::ForceReplay(id) => letters.force_replay(*id, by).await?.into(),
            Self::ReplayAll(filter) => letters.replay_all(filter, by, progress).await?.into(),
            Self::Discard(id) => letters
                .discard(*id, by)
                .await
                .map(|()| total(1, "deleted"))?,
            Self::DiscardAll(filter) => letters.discard_all(filter, by, progress).await?.into(),
            Self::RetryNow { filter, .. } => {
                total(messages.retry_now(filter, by, progress).await?, "due now")
            }
            Self::Resume(head) => messages.resume(*head, by).await?.into(),
            Self::Skip(head) => messages
                .skip(*head, by)
                .await
                .map(|()| total(1, "skipped"))?,
            Self::ReplayProcessed { filter, id, why } => {
                let report = messages
                    .replay(
                        filter,
                        ReplayRequest {
                            id,
                            by,
                            reason: why,
                        },
                        progress,
                    )
                    .await?;
                Outcome::new(report.queued, report.to_string())
            }
            Self::RetryOutbox(id) => outbox.retry(*id, by).await.map(|()| total(1, "due now"))?,
            Self::RetryAllOutbox => total(outbox.retry_all(by).await?, "due now"),
            Self::RedirectOutbox { from, to } => {
                total(outbox.redirect(from, to, by).await?, "redirected")
            }
            Self::DiscardOutbox(id) => outbox
                .discard(*id, by)
                .await
                .map(|()| total(1, "deleted"))?,
            Self::PauseConsumer(name) => total(admin.pause(name, by).await?.into(), "paused"),
            Self::ResumeConsumer(name) => total(admin.resume(name, by).await?.into(), "resumed"),
            Self::Purge => total(admin.purge(by, progress).await?, "deleted"),
        })
    }
}

impl Outcome {
    const fn new(changed: u64, text: String) -> Self {
        Self {
            text,
            changed,
            errors: Vec::new(),
        }
    }
}

impl From<ReplayOutcome> for Outcome {
    fn from(outcome: ReplayOutcome) -> Self {
        Self::new(
            (outcome == ReplayOutcome::Queued).into(),
            outcome.to_string(),
        )
    }
}

impl From<BulkReport> for Outcome {
    fn from(report: BulkReport) -> Self {
        Self {
            text: report.to_string(),
            changed: report.changed,
            errors: report
                .errors
                .iter()
                .map(|(_, error)| error.to_string())
                .collect(),
        }
    }
}

fn total(changed: u64, verb: &str) -> Outcome {
    Outcome::new(changed, format!("{changed} {verb}"))
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

const fn or_more(is_capped: bool) -> &'static str {
    if is_capped { " or more" } else { "" }
}
