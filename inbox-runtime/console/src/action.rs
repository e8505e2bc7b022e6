//! The actions that the CLI and the dashboard offer, with their confirmation prompts and `Admin` calls.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{
    Admin, AdminError, DeadLetterEntry, DeadLetterReason, Filter, Operator, Progress, Reassignment,
    RerunRequest, ResendReport, Retirement, Role,
};

use super::format::{self, plural};
use super::listed::{self, Listed, dead_in_outbox};
use super::outcome::{Outcome, total};
use super::queries::check_consumer;
use super::rows::{FORGETTING, RowAction, force_risks, message_of};
use crate::format::list;

const COPIES_IGNORED: &str =
    "Later copies are ignored, even if you fix the handler and have the message resent.";
const KEYS_RELEASED: &str = "The ordering key that a dead letter blocks is released. The later messages of that key \
    then run without it.";
const RAN_MEANWHILE: &str =
    "no longer waited, and may have run. To stop all, pause the consumer first";
const EVENTS_LOST: &str =
    "A message whose id is taken may be a separate event, and not a retry. If so, it is lost.";
const CLAIMS_EXPIRED: &str = "If a copy of one of these was processed longer ago than the retention period, it is \
    applied again.";
const OUT_OF_ORDER: &str = "Later messages with the ordering key of one of these may have run, and it could undo their \
    work.";
const RETRIES_RUN: &str = "A message whose id is taken gets its id read again. Some may be the producer's retries of \
    events that already ran. Unless you have followed \"Repairing a wrong id\" in the guide, those run a second time, with \
    their external calls.";
const STILL_TAKEN: &str = "If the source has `retries_vary`, a message whose id is still taken is dropped, so \
    correct the id first.";

#[derive(Debug)]
pub(super) enum Action {
    Rows(RowAction, BTreeSet<i64>),
    ReplayAll(Filter),
    ForceReplayAll(Filter),
    DiscardAll(Filter),
    ForgetAll(Filter),
    RetryAllNow(Filter),
    DeadLetterAll(Filter),
    Reassign(Reassignment),
    Rerun {
        filter: Filter,
        id: String,
        reason: String,
    },
    RetryAllOutbox(Filter, Option<Listed>),
    RedirectOutbox {
        from: String,
        to: String,
    },
    Resend(Filter),
    CancelResend(Option<String>),
    AcceptBroker(String),
    PauseConsumer(String),
    ResumeConsumer(String),
    CloseBreaker(String),
    ClearMissed(String),
    EndHold {
        limit: String,
        key: Option<String>,
    },
    RunSchedule {
        consumer: String,
        name: String,
        at: Option<SystemTime>,
    },
    AcceptIds {
        consumer: String,
        fingerprint: String,
    },
    ReleaseClaims(String),
    Retire(Retirement),
    AcceptPosition(String),
    ResetRetention(String),
    ResetOutboxRetention,
    ResetDurability(String),
    ResetOutboxDurability,
    StartPartitioning(String),
    CreatePartitions(Duration),
    AcceptLostPartitions(String, Option<SystemTime>),
    Erase(Filter),
    Purge(Filter),
}

/// A description of a bulk or irreversible action, for the confirmation prompt.
pub(super) struct Confirmation {
    /// For example "replay 12 dead letters".
    pub(super) text: String,
    pub(super) count: u64,
    /// The rows that were counted, if no time can keep the action to them.
    pub(super) listed: Option<Listed>,
}

impl Confirmation {
    const fn new(text: String, count: u64) -> Self {
        Self {
            text,
            count,
            listed: None,
        }
    }
}

impl Action {
    /// Applies `action` once to each of the rows, even if an id is repeated.
    pub(super) fn rows(action: RowAction, ids: impl IntoIterator<Item = i64>) -> Self {
        Self::Rows(action, ids.into_iter().collect())
    }

    /// Excludes messages that fail or are processed after `time`, for example while the operator reads the prompt.
    pub(super) fn limit_to(mut self, time: SystemTime) -> Self {
        if let Self::ReplayAll(filter)
        | Self::ForceReplayAll(filter)
        | Self::DiscardAll(filter)
        | Self::ForgetAll(filter)
        | Self::RetryAllNow(filter)
        | Self::DeadLetterAll(filter)
        | Self::RetryAllOutbox(filter, _)
        | Self::Erase(filter)
        | Self::Resend(filter)
        | Self::Rerun { filter, .. } = &mut self
        {
            *filter = filter.clone().as_of(time);
        }
        if let Self::Rows(RowAction::Discard { as_of } | RowAction::Forget { as_of }, _) = &mut self
        {
            *as_of = Some(time);
        }
        self
    }

    /// Keeps the action to the rows that its confirmation has listed.
    pub(super) const fn limit_to_rows(&mut self, listed: Option<Listed>) {
        if let Self::RetryAllOutbox(_, rows) = self {
            *rows = listed;
        }
    }

    /// Returns the confirmation prompt, or `None` if the action does not need one.
    pub(super) async fn confirmation<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
    ) -> Result<Option<Confirmation>, AdminError> {
        let Some(mut confirmation) = self.describe(admin).await? else {
            return Ok(None);
        };
        if let Some(filter) = self.filter().filter(|_| confirmation.count == 0) {
            check_consumer(admin, filter, 0).await?;
        }
        if let Some(consumers) = self.affected_consumers(admin).await? {
            confirmation.text += &format!(", affecting {consumers}");
        }
        Ok(Some(confirmation))
    }

    /// Returns what can go wrong, as paragraphs for the confirmation prompt. `to_forget` says how the operator would
    /// forget dead letters instead of discarding them.
    pub(super) async fn warnings<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
        to_forget: &str,
    ) -> Result<Vec<String>, AdminError> {
        use DeadLetterReason::{Blocked, Collision};
        let (letters, mut reasons) = (admin.dead_letters(), Vec::new());
        match self {
            Self::Rows(RowAction::ForceReplay { .. }, ids) => return force_risks(admin, ids).await,
            Self::Rows(RowAction::Discard { .. } | RowAction::Forget { .. }, ids) => {
                for &id in ids {
                    // The action reports a dead letter that is gone.
                    reasons.extend(letters.entry(id).await.map(|it| it.reason));
                }
            }
            Self::DiscardAll(all) | Self::ForgetAll(all) | Self::ForceReplayAll(all) => {
                // One dead letter stands for all that have its reason or cause.
                let samples = match all.names_cause() {
                    true => vec![all.clone()],
                    false => [Collision, Blocked].map(|it| all.clone().reason(it)).into(),
                };
                for sample in samples {
                    let page = letters.list(&sample.limit(1)).await?;
                    reasons.extend(page.entries.iter().map(|it| it.reason));
                }
            }
            _ => {}
        }
        let is_taken = reasons.contains(&Collision) || reasons.contains(&Blocked);
        let keeps_record = matches!(
            self,
            Self::DiscardAll(_) | Self::Rows(RowAction::Discard { .. }, _)
        );
        let warnings: &[_] = match self {
            Self::ForceReplayAll(filter) if !filter.names_cause() => {
                &[CLAIMS_EXPIRED, OUT_OF_ORDER]
            }
            // The purge keeps the claims that these would meet.
            Self::ForceReplayAll(_) if is_taken => &[RETRIES_RUN, STILL_TAKEN],
            Self::ForceReplayAll(_) => &[CLAIMS_EXPIRED, OUT_OF_ORDER, RETRIES_RUN, STILL_TAKEN],
            _ if is_taken && keeps_record => &[EVENTS_LOST, COPIES_IGNORED],
            _ if is_taken => &[EVENTS_LOST],
            _ if keeps_record => &[COPIES_IGNORED],
            _ => &[],
        };
        let released = self.releases_key(admin).await?.then_some(&KEYS_RELEASED);
        let paragraphs = released
            .into_iter()
            .chain(warnings)
            .map(|&text| match text {
                COPIES_IGNORED => format!("{text} To let them run, {to_forget}."),
                _ => text.to_owned(),
            });
        Ok(paragraphs.collect())
    }

    /// Returns `true` if the action deletes a dead letter that blocks an ordering key. For a bulk action, any such dead
    /// letter of its consumer counts.
    async fn releases_key<Db: InboxDatabase>(&self, admin: &Admin<Db>) -> Result<bool, AdminError> {
        let mut filters = Vec::new();
        match self {
            Self::Rows(RowAction::Discard { .. } | RowAction::Forget { .. }, ids) => {
                for &id in ids {
                    let entry = admin.dead_letters().entry(id).await.ok();
                    filters.extend(
                        entry
                            .filter(DeadLetterEntry::is_open)
                            .as_ref()
                            .and_then(message_of),
                    );
                }
            }
            Self::DiscardAll(all) | Self::ForgetAll(all) => {
                let consumer = all.selected_consumer().into_iter();
                filters.push(consumer.fold(Filter::new(), Filter::consumer).limit(1000));
            }
            _ => {}
        }
        for filter in filters {
            let keys = admin.messages().blocked(&filter).await?.entries;
            if keys.iter().any(|key| !key.is_retrying) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn describe<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db>,
    ) -> Result<Option<Confirmation>, AdminError> {
        let count = self.count(admin).await?;
        let counted = |noun| format!("{count} {noun}{}", plural(count));
        let letters = |filter| describe_letters(admin, filter, count);
        let text = match self {
            Self::Rows(action, ids) => match action.describe(admin, ids).await? {
                Some(text) => text,
                None => return Ok(None),
            },
            Self::ResumeConsumer(_) | Self::CreatePartitions(_) => return Ok(None),
            Self::PauseConsumer(name) => match pause_effect(admin, name).await? {
                Some(effect) => format!("pause consumer `{name}`{effect}"),
                None => return Ok(None),
            },
            Self::ClearMissed(source) => {
                format!("clear the alert of `{source}`, which does not recover its missed messages")
            }
            Self::EndHold { limit, key } => format!(
                "end the hold of rate limit `{limit}`{}, although its service has asked for that wait",
                key.as_ref()
                    .map(|key| format!(" for the key `{key}`"))
                    .unwrap_or_default()
            ),
            Self::RunSchedule { consumer, name, at } => match at {
                Some(at) => format!(
                    "run the skipped tick of `{name}` at {} for `{consumer}`",
                    format::timestamp(*at)
                ),
                None => format!("run `{name}` now for `{consumer}`, in addition to its ticks"),
            },
            Self::CloseBreaker(name) => format!(
                "close the circuit breakers of `{name}`, and dead-letter the messages that still fail, including one \
                 that holds a source to keep its order"
            ),
            Self::ReplayAll(filter) => format!("replay {}", letters(filter).await?),
            Self::ForceReplayAll(filter) => format!("force a replay of {}", letters(filter).await?),
            Self::DiscardAll(filter) => format!("permanently delete {}", letters(filter).await?),
            Self::ForgetAll(filter) => {
                format!(
                    "permanently delete {}, {FORGETTING}",
                    letters(filter).await?
                )
            }
            Self::RetryAllNow(filter) => {
                format!("retry {} now ({filter})", counted("waiting message"))
            }
            Self::DeadLetterAll(filter) => format!(
                "dead-letter {} ({filter}), and run any later messages of their ordering keys without them",
                counted("waiting message")
            ),
            Self::Reassign(change) => format!("reassign {change}"),
            Self::Rerun { filter, reason, .. } => {
                let messages = counted("processed message");
                let missing = admin.messages().unreachable(filter).await?;
                let missing = missing.map(|it| format!("; {it}")).unwrap_or_default();
                format!("apply {messages} a second time ({reason}; {filter}){missing}")
            }
            Self::RetryAllOutbox(filter, _) => {
                return outbox_confirmation(admin, filter).await.map(Some);
            }
            Self::RedirectOutbox { from, to } => {
                let messages = counted("unsent message");
                format!(
                    "redirect {messages} from `{from}` to `{to}`, and any that are written in the meantime"
                )
            }
            Self::AcceptIds { consumer, .. } => format!(
                "let consumer `{consumer}` change its id rules or its name, which applies processed messages again if \
                 they are redelivered"
            ),
            Self::AcceptBroker(name) => {
                format!("let relays send any message in the outbox to `{name}`")
            }
            Self::Retire(retirement) => {
                let text = format!(
                    "retire {retirement}, and permanently delete {}",
                    counted("kept message")
                );
                // It also has an effect if no message is kept yet.
                return Ok(Some(Confirmation::new(text, count.max(1))));
            }
            Self::AcceptPosition(source) => format!(
                "let `{source}` open at the broker's position, which loses the messages that the database lacks, or runs \
                 those that earlier code may have processed"
            ),
            Self::ReleaseClaims(name) => format!(
                "let the purge delete the held claims of `{name}`, which applies waiting duplicates if it runs again"
            ),
            Self::ResetRetention(name) => format!(
                "reset the retention of `{name}`, so that the purge deletes rows that only a stopped version would keep"
            ),
            Self::ResetOutboxRetention => "reset the retention of sent messages".to_owned(),
            Self::AcceptLostPartitions(name, before) => format!(
                "permanently give up the claims in the lost partitions of `{name}`, and dead-letter their messages \
                 that were created before {}",
                before.map_or_else(
                    || "an hour from now (see --created-before)".to_owned(),
                    format::timestamp
                )
            ),
            Self::ResetDurability(name) => format!(
                "reset the durability of `{name}`, so that it stops waiting for standbys that no running process requires"
            ),
            Self::ResetOutboxDurability => "reset the durability of the outbox".to_owned(),
            Self::StartPartitioning(name) => format!(
                "permanently partition the claims of `{name}`, which applies messages twice if an instance without \
                 `created_at` is still running"
            ),
            Self::Erase(filter) => {
                let spans_tenants = filter.selected_tenant().is_none()
                    && admin.consumers().await?.iter().any(|it| it.has_tenants);
                let scope = if spans_tenants { ", in any tenant" } else { "" };
                let rows = counted("row");
                format!("permanently erase the content of {rows} ({filter}{scope})")
            }
            Self::CancelResend(destination) => format!(
                "cancel the resend to {}, so that its remaining messages are not recovered",
                destination.as_deref().unwrap_or("all destinations")
            ),
            Self::Resend(filter) => return resend_confirmation(admin, filter).await.map(Some),
            Self::Purge(filter) => return purge_confirmation(admin, filter).await.map(Some),
        };
        Ok(Some(Confirmation::new(text, count)))
    }

    /// Counts the messages that a bulk action selects.
    async fn count<Db: InboxDatabase>(&self, admin: &Admin<Db>) -> Result<u64, AdminError> {
        match self {
            Self::ReplayAll(filter)
            | Self::ForceReplayAll(filter)
            | Self::DiscardAll(filter)
            | Self::ForgetAll(filter) => admin.dead_letters().count(filter).await,
            Self::RetryAllNow(filter) => admin.messages().count_delayed(filter).await,
            Self::DeadLetterAll(filter) => admin.messages().count_waiting(filter).await,
            Self::Rerun { filter, .. } => admin.messages().count_processed(filter).await,
            Self::RedirectOutbox { from, .. } => admin.outbox().count_unsent(from).await,
            Self::Erase(filter) => admin.count_erasable(filter).await,
            Self::Retire(retirement) => admin.count_kept(retirement).await,
            Self::Rows(_, ids) => Ok(ids.len() as u64),
            _ => Ok(1),
        }
    }

    pub(super) async fn run<Db: InboxDatabase>(
        &self,
        admin: &Admin<Db, Operator>,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<Outcome, AdminError> {
        let (letters, messages, outbox) = (admin.dead_letters(), admin.messages(), admin.outbox());
        Ok(match self {
            Self::Rows(action, ids) => action.run(admin, ids).await?,
            Self::ReplayAll(filter) => letters.replay_all(filter, progress).await?.into(),
            Self::ForceReplayAll(filter) => {
                letters.force_replay_all(filter, progress).await?.into()
            }
            Self::DiscardAll(filter) => letters.discard_all(filter, progress).await?.into(),
            Self::ForgetAll(filter) => letters.forget_all(filter, progress).await?.into(),
            Self::RetryAllNow(filter) => {
                total(messages.retry_now(filter, progress).await?, "due now")
            }
            Self::DeadLetterAll(filter) => {
                let (mut selected, mut progress) = (0, progress);
                let counting = |now: Progress| {
                    selected = now.total;
                    progress(now);
                };
                let done = messages.dead_letter_all(filter, counting).await?;
                match selected.saturating_sub(done) {
                    0 => total(done, "dead-lettered"),
                    missed => total(
                        done,
                        &format!("dead-lettered, and {missed} {RAN_MEANWHILE}"),
                    ),
                }
            }
            Self::Reassign(change) => {
                let report = messages.reassign(change).await?;
                Outcome::new(report.moved, report.to_string())
            }
            Self::Rerun { filter, id, reason } => {
                let request = RerunRequest::new(id, reason);
                messages.rerun(filter, request, progress).await?.into()
            }
            Self::RetryAllOutbox(filter, rows) => listed::retry(admin, filter, *rows).await?,
            Self::RedirectOutbox { from, to } => {
                total(outbox.redirect(from, to).await?, "redirected")
            }
            Self::CancelResend(to) => total(outbox.cancel_resend(to.as_deref()).await?, "canceled"),
            Self::Resend(filter) => {
                let report = outbox.resend(filter, progress).await?;
                total(report.messages, &format!("queued{}", omissions(&report)))
            }
            Self::AcceptBroker(name) => total(outbox.accept_broker(name).await?.into(), "accepted"),
            Self::PauseConsumer(name) => {
                let effect = pause_effect(admin, name).await?.unwrap_or_default();
                total(admin.pause(name).await?.into(), &format!("paused{effect}"))
            }
            Self::ClearMissed(source) => total(admin.clear_missed(source).await?.into(), "cleared"),
            Self::EndHold { limit, key } => {
                admin.end_hold(limit, key.as_deref()).await?;
                Outcome::new(1, "calls resume within seconds".to_owned())
            }
            Self::RunSchedule { consumer, name, at } => {
                let id = admin.run_schedule(consumer, name, *at).await?;
                Outcome::new(1, format!("queued the message `{id}`"))
            }
            Self::CloseBreaker(name) => {
                admin.close_breaker(name).await?;
                Outcome::new(
                    1,
                    "each process closes the breaker at its next poll".to_owned(),
                )
            }
            Self::ResumeConsumer(name) => total(admin.resume(name).await?.into(), "resumed"),
            Self::AcceptIds {
                consumer,
                fingerprint,
            } => total(
                admin.accept_ids(consumer, fingerprint).await?.into(),
                "accepted",
            ),
            Self::Retire(retirement) => {
                let deleted = admin.retire(retirement).await?;
                Outcome::new(
                    deleted.max(1),
                    format!(
                        "retired, and deleted {deleted} kept message{}",
                        plural(deleted)
                    ),
                )
            }
            Self::AcceptPosition(source) => admin
                .accept_position(source)
                .await
                .map(|()| total(1, "accepted"))?,
            Self::ReleaseClaims(name) => {
                total(admin.release_claims(name).await?.into(), "released")
            }
            Self::ResetRetention(name) => admin
                .reset_retention(name)
                .await
                .map(|()| total(1, "reset"))?,
            Self::ResetOutboxRetention => {
                outbox.reset_retention().await.map(|()| total(1, "reset"))?
            }
            Self::ResetDurability(name) => admin
                .reset_durability(name)
                .await
                .map(|()| total(1, "reset"))?,
            Self::ResetOutboxDurability => outbox
                .reset_durability()
                .await
                .map(|()| total(1, "reset"))?,
            Self::StartPartitioning(name) => {
                let start = format::timestamp(admin.start_partitioning(name).await?);
                Outcome::new(
                    1,
                    format!("messages created at or after {start} are claimed in partitions"),
                )
            }
            Self::AcceptLostPartitions(name, before) => {
                let was_lost = admin.accept_lost_partitions(name, *before).await?;
                total(was_lost.into(), "accepted")
            }
            Self::CreatePartitions(ahead) => {
                total(admin.create_partitions(*ahead).await?, "created")
            }
            Self::Erase(filter) => total(admin.erase(filter).await?, "erased"),
            Self::Purge(filter) => total(admin.purge(filter, progress).await?, "deleted"),
        })
    }
}

/// Returns a clause that names the other consumers that a pause stops, if there are any.
async fn pause_effect<Db: InboxDatabase>(
    admin: &Admin<Db, impl Role>,
    consumer: &str,
) -> Result<Option<String>, AdminError> {
    let others = admin.stopped_by_pausing(consumer).await?;
    let names = list(others.iter().map(String::as_str));
    Ok((!others.is_empty()).then(|| format!(", which also stops {names}")))
}

async fn outbox_confirmation<Db: InboxDatabase>(
    admin: &Admin<Db>,
    filter: &Filter,
) -> Result<Confirmation, AdminError> {
    let listed = dead_in_outbox(admin, filter, u64::MAX).await?;
    let (count, s) = (listed.count, plural(listed.count));
    Ok(Confirmation {
        text: format!("retry {count} dead letter{s} in the outbox ({filter})"),
        count,
        listed: Some(listed),
    })
}

async fn resend_confirmation<Db: InboxDatabase>(
    admin: &Admin<Db>,
    filter: &Filter,
) -> Result<Confirmation, AdminError> {
    let report = admin.outbox().count_sent(filter).await?;
    let count = report.messages;
    let text = format!(
        "resend {count} message{} ({filter}), which receivers apply again if they have no inbox, use a broker's id, \
         or have no claims for them (see \"Moving a source back\" in the guide){}",
        plural(count),
        omissions(&report),
    );
    Ok(Confirmation::new(text, count))
}

/// Returns a clause for each reason why a resend leaves out messages, to append to a sentence.
fn omissions(report: &ResendReport) -> String {
    let mut text = String::new();
    if report.erased > 0 {
        text += &format!("; {} erased cannot be resent", report.erased);
    }
    if let Some(Ok(time)) = report.purged_before.map(jiff::Timestamp::try_from) {
        text += &format!("; messages sent before {time:.0} were already purged");
    }
    text
}

async fn purge_confirmation<Db: InboxDatabase>(
    admin: &Admin<Db>,
    filter: &Filter,
) -> Result<Confirmation, AdminError> {
    let (expired, now) = (admin.count_expired(filter).await?, admin.now().await?);
    let (rows, more) = (expired.rows, or_more(expired.is_capped));
    let mut partitions = admin.partitions().await?;
    partitions.retain(|one| {
        filter
            .selected_consumer()
            .is_none_or(|only| only == one.consumer)
    });
    let expiries = partitions.iter().filter_map(|one| one.expires_at);
    let drops = expiries.filter(|time| *time <= now).count() as u64;
    let mut text = format!("purge {rows}{more} expired row{}", plural(rows));
    if drops > 0 {
        text += &format!(" and {drops} expired partition{}", plural(drops));
    }
    Ok(Confirmation::new(text, rows + drops))
}

const fn or_more(is_capped: bool) -> &'static str {
    if is_capped { " or more" } else { "" }
}

/// Describes a selection of dead letters, with the beginning of its cause's text in place of the id.
async fn describe_letters<Db: InboxDatabase>(
    admin: &Admin<Db>,
    filter: &Filter,
    count: u64,
) -> Result<String, AdminError> {
    let mut shown = filter.clone();
    if let Some(text) = admin.dead_letters().cause_text(filter).await? {
        shown = shown.cause(format!("{text:.200}"));
    }
    Ok(format!("{count} dead letter{} ({shown})", plural(count)))
}
