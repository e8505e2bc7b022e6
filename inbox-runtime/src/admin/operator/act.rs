//! Every change that an operator can make: first said in words, then done, and noted with who did it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::done::Done;
use super::filter::Filter;
use super::handle::Operator;
use crate::admin::access::check_name;
use crate::admin::dead_letters::Replay;
use crate::admin::error::OperatorError;
use crate::db::{
    FailureText, InboxDatabase, OutboxSize, ReplayRequest, ReportRows, Selection, Sleepers,
};
use crate::maintenance::reports::ActReport;

/// How long it is kept who did what.
const KEPT: Duration = Duration::from_hours(90 * 24);

#[derive(Debug, Clone)]
pub(crate) enum Act {
    Replay(i64),
    ReplayAnyway(i64),
    ReplayAll(Filter),
    Discard(i64),
    DiscardAll(Filter),
    RetryNow(Sleepers),
    Resume(i64),
    Skip(i64),
    ReplayStored {
        selection: Selection,
        id: String,
        why: String,
        counted_at: Option<SystemTime>,
    },
    RetryOutbox(i64),
    RetryAllOutbox,
    RedirectOutbox {
        from: String,
        to: String,
    },
    DiscardOutbox(i64),
    Purge,
}

/// An act that was counted, and takes nothing that has come since where that can be told.
pub(crate) struct Plan {
    pub(crate) act: Act,
    /// "replay 12 dead letters"
    pub(crate) what: String,
    pub(crate) count: u64,
    /// Whether it takes many, or cannot be taken back.
    pub(crate) needs_consent: bool,
    /// Under which it will be noted.
    pub(crate) name: String,
}

impl<Db: InboxDatabase> Operator<Db> {
    /// Changes nothing.
    pub(crate) async fn plan(&self, mut act: Act) -> Result<Plan, OperatorError> {
        let (count, what) = match &mut act {
            Act::Replay(id) => (1, format!("replay dead letter {id}")),
            Act::ReplayAnyway(id) => (
                1,
                format!(
                    "replay dead letter {id} even if its id was processed, which may apply it twice"
                ),
            ),
            Act::ReplayAll(filter) => self.count_letters("replay", filter).await?,
            Act::Discard(id) => (
                1,
                format!("delete dead letter {id} and its message for good"),
            ),
            Act::DiscardAll(filter) => self.count_letters("delete for good", filter).await?,
            Act::RetryNow(Sleepers { id: Some(id), .. }) => {
                (1, format!("try waiting message {id} now"))
            }
            Act::RetryNow(which) => {
                let which = &*which;
                let count = self
                    .access
                    .read_rows(|rows, _| Box::pin(rows.count_delayed(which)))
                    .await?;
                (
                    count,
                    format!("try {} now", counted(count, "waiting message")),
                )
            }
            Act::Resume(head) => (1, format!("resume the aggregate behind message {head}")),
            Act::Skip(head) => (
                1,
                format!("let its aggregate go on without message {head}, out of order"),
            ),
            Act::ReplayStored {
                selection,
                why,
                counted_at,
                ..
            } => {
                *counted_at = Some(self.now().await?);
                let count = self.stored.dry_run(selection).await?.messages;
                (
                    count,
                    format!(
                        "apply {} a second time ({why})",
                        counted(count, "processed message")
                    ),
                )
            }
            Act::RetryOutbox(id) => (1, format!("try message {id} of the outbox again")),
            Act::RetryAllOutbox => {
                let count = self.outbox.size().await?.dead;
                let more = if count == OutboxSize::MOST {
                    " or more"
                } else {
                    ""
                };
                (
                    count,
                    format!(
                        "try {}{more} of the outbox again",
                        counted(count, "dead letter")
                    ),
                )
            }
            Act::RedirectOutbox { from, to } => {
                let count = self.outbox.unsent_for(from).await?.len() as u64;
                let messages = counted(count, "unsent message");
                (
                    count,
                    format!("send {messages} for `{from}` to `{to}` instead"),
                )
            }
            Act::DiscardOutbox(id) => (
                1,
                format!("delete message {id} of the outbox, so that it is never sent"),
            ),
            Act::Purge => self.count_expired().await?,
        };
        let is_harmless = matches!(
            act,
            Act::Replay(_)
                | Act::RetryNow(Sleepers { id: Some(_), .. })
                | Act::Resume(_)
                | Act::RetryOutbox(_)
        );
        Ok(Plan {
            act,
            what,
            count,
            needs_consent: !is_harmless,
            name: format!("{:016x}", fastrand::u64(..)),
        })
    }

    /// Does it, and tells `progress` how many are done. If it is dropped, what was done stays, and so does the note of it.
    pub(crate) async fn perform(
        &self,
        plan: &Plan,
        by: &str,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Done, OperatorError> {
        check_name(by)?;
        self.note(&plan.name, &plan.what, by, None).await?;
        let done = self.act(&plan.act, by, progress).await;
        let result = match &done {
            Ok(done) => done.text.clone(),
            Err(error) => FailureText::of_error(error).as_str().to_owned(),
        };
        tracing::info!(by, what = plan.what, result, "an operator has acted");
        // It is done whether or not its end can be noted.
        let _ = self.note(&plan.name, &plan.what, by, Some(result)).await;
        done
    }

    pub(crate) async fn note(
        &self,
        name: &str,
        what: &str,
        by: &str,
        result: Option<String>,
    ) -> sqlx::Result<()> {
        let report = ActReport {
            by: by.to_owned(),
            what: what.to_owned(),
            result,
        };
        let mut conn = self.access.connection().await?;
        let mut rows = ReportRows::<Db>::new(conn.get(), self.access.statements());
        rows.put(name, &report, KEPT).await?;
        conn.finish().await
    }

    async fn act(
        &self,
        act: &Act,
        by: &str,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Done, OperatorError> {
        Ok(match act {
            Act::Replay(id) => replayed(self.dead_letters.replay(*id, by).await?),
            // Two people may have the same question open.
            Act::ReplayAnyway(id) if !self.dead_letters.show(*id).await?.entry.is_open() => {
                Done::new(0, "it was replayed before, so nothing is done")
            }
            Act::ReplayAnyway(id) => replayed(self.dead_letters.replay_anyway(*id, by).await?),
            Act::ReplayAll(filter) => self.replay_all(filter, by, progress).await?,
            Act::Discard(id) => {
                self.dead_letters.discard(*id, by).await?;
                Done::new(1, "it is deleted")
            }
            Act::DiscardAll(filter) => self.discard_all(filter, by, progress).await?,
            Act::RetryNow(which) => self.end_delays(which, progress).await?,
            Act::Resume(head) => replayed(self.stored.resume(*head, by).await?),
            Act::Skip(head) => {
                self.stored.skip(*head, by).await?;
                Done::new(1, "the aggregate goes on; the dead letter stays open")
            }
            Act::ReplayStored {
                selection,
                id,
                why,
                counted_at,
            } => {
                let request = ReplayRequest { id, by, why };
                let replayed = self
                    .stored
                    .replay_done_by(selection, *counted_at, request, |now| progress(now.done))
                    .await?;
                Done::new(replayed.queued, replayed.to_string())
            }
            Act::RetryOutbox(id) => {
                self.outbox.retry(*id, by).await?;
                Done::new(1, "a relay tries it with its next poll")
            }
            Act::RetryAllOutbox => {
                let count = self.outbox.retry_all(by).await? as u64;
                Done::new(count, format!("a relay tries {count} with its next poll"))
            }
            Act::RedirectOutbox { from, to } => match self.outbox.redirect(from, to, by).await? {
                0 => Done::new(
                    0,
                    format!("nothing waits for `{from}`; `outbox list` shows the destinations"),
                ),
                count => Done::new(
                    count,
                    format!("a relay sends {count} there with its next poll"),
                ),
            },
            Act::DiscardOutbox(id) => {
                self.outbox.discard(*id, by).await?;
                Done::new(1, "it is deleted")
            }
            Act::Purge => self.purge(progress).await?,
        })
    }

    /// Pins the filter to what is there now.
    async fn count_letters(
        &self,
        verb: &str,
        filter: &mut Filter,
    ) -> Result<(u64, String), OperatorError> {
        let now = self
            .now()
            .await?
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        filter.counted_at = filter.counted_at.or(now.as_micros().try_into().ok());
        let count = self.dead_letters.count(&filter.query()).await?;
        let conditions = filter.conditions().into_iter();
        let conditions =
            conditions.filter_map(|(name, value)| Some(format!(", {name} `{}`", value?)));
        Ok((
            count,
            format!(
                "{verb} {}{}",
                counted(count, "dead letter"),
                String::from_iter(conditions)
            ),
        ))
    }
}

fn replayed(replay: Replay) -> Done {
    match replay {
        Replay::Queued => Done::new(
            1,
            "it is queued, and a running inbox takes it within a second or so",
        ),
        Replay::AlreadyQueued => Done::new(0, "it is queued already"),
        Replay::Duplicate => Done::new(0, "its message was processed before, so nothing is done"),
    }
}

fn counted(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}
