//! Runs a schedule now, or for a tick that was skipped.
//!
//! The run waits as a row without an id, so a process identifies and orders it like a delivery of the schedule.

use std::time::{Duration, SystemTime};

use inbox_core::__internal::StoredId;
use inbox_core::Envelope;
use jiff::Timestamp;
use serde::Serialize;

use super::{Admin, AdminError, CanChange, Role};
use crate::brokers::cron::{Cron, tick_envelope};
use crate::db::{
    ClaimKey, ConsumerRows, InboxDatabase, MarkRows, Marks, Probe, Recipients, schedules_in,
};
use crate::wording::{list, quoted, shell_word};

/// A [schedule](crate::brokers::cron::Cron) that a consumer has run.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example<Db: inbox_runtime::InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for schedule in admin.schedules().await? {
///     println!("{} runs {} at `{}`", schedule.consumer, schedule.name, schedule.expression);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Schedule {
    /// The name of the consumer.
    pub consumer: String,
    /// The first argument of [`Cron::new`].
    pub name: String,
    /// The name of the schedule's source.
    pub source: String,
    /// The expression and the time zone that ran last, in lowercase.
    pub expression: String,
    /// The last tick that the consumer has processed. An operator's run counts only if it was for a tick.
    #[serde(with = "crate::serde_time")]
    pub last_tick: Option<SystemTime>,
    /// The first of the ticks that were too old to run when the schedule last resumed after any.
    #[serde(with = "crate::serde_time")]
    pub first_skipped: Option<SystemTime>,
    /// The last of those ticks. An operator may have run some of them since.
    #[serde(with = "crate::serde_time")]
    pub last_skipped: Option<SystemTime>,
    #[serde(skip)]
    scope: String,
    #[serde(skip)]
    marks: Marks,
    #[serde(skip)]
    watermark: Option<SystemTime>,
}

impl Schedule {
    /// Returns the reason why the tick at this time must not be queued, if there is one.
    fn refusal(&self, at: SystemTime) -> Option<String> {
        let mut forms = self.marks.schedules.iter();
        let is_tick = forms.any(|(form, mark)| {
            let was_in_force = mark.since < at && (*form == self.expression || at <= mark.seen_at);
            was_in_force && Cron::of_form(&self.name, form).is_some_and(|cron| cron.ticks_at(at))
        });
        let skipped = self.marks.skipped;
        // The claim of a tick is written after its time, and after it was found to be missing.
        let unclaimed_until = skipped
            .filter(|it| it.after < at && at <= it.until)
            .map_or(at, |it| it.seen_at);
        Some(if !is_tick {
            format!(
                "`{}` had no tick then, or had not been deployed yet; leave out the time to run it now",
                self.expression
            )
        } else if Some(at) > self.last_tick.max(skipped.map(|it| it.until)) {
            "it was not skipped, and runs when it is due and a process is running".to_owned()
        } else if Some(unclaimed_until) < self.watermark {
            "it may have run, and the purge may have deleted its claim; leave out the time to run it now".to_owned()
        } else {
            return None;
        })
    }
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns each consumer's schedules, sorted by consumer.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// println!("{} schedules", admin.schedules().await?.len());
    /// # Ok(()) }
    /// ```
    pub async fn schedules(&self) -> Result<Vec<Schedule>, AdminError> {
        self.read(|conn, statements| Box::pin(read_schedules::<Db>(conn, *statements)))
            .await
    }

    /// Runs a consumer's schedule now, or for the tick `at` a time that was skipped. Returns the id of the message.
    ///
    /// A skipped tick has its usual id, so it cannot run twice. A run without a time has an id of its own, such as
    /// `settle@now-5f0c1b527c0e4d0b`, and the present as its [time](crate::brokers::cron::Tick::at). It neither
    /// replaces a tick, nor changes where the schedule resumes. The message waits until a process of the consumer runs it.
    ///
    /// # Errors
    ///
    /// Returns an error if the consumer has no such [schedule](Self::schedules), or if a statement fails.
    ///
    /// Also returns an error if `at` is not the time of a skipped tick, if that tick has run or has failed, or if the
    /// purge may have deleted its claim. A tick that is queued twice runs once.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// let id = admin.as_operator("ada").run_schedule("settlement", "settle", None).await?;
    /// println!("queued {id}");
    /// # Ok(()) }
    /// ```
    pub async fn run_schedule(
        &self,
        consumer: &str,
        name: &str,
        at: Option<SystemTime>,
    ) -> Result<String, AdminError>
    where
        R: CanChange,
    {
        let tick = at.map(|at| Timestamp::try_from(at).unwrap_or(Timestamp::MAX));
        let when = tick.map_or_else(|| "now".to_owned(), |tick| format!("for {tick}"));
        let action = format!(
            "run schedule {} of consumer `{consumer}` {when}",
            quoted(name)
        );
        let work = async {
            let schedule = self.schedule(consumer, name).await?;
            let envelope = match at.zip(tick) {
                Some((at, tick)) => self.skipped_tick(&schedule, at, tick).await?,
                None => {
                    let now = Timestamp::try_from(self.now().await?).map(|it| it.as_second());
                    let now = now
                        .and_then(Timestamp::from_second)
                        .unwrap_or(Timestamp::MAX);
                    // The id of a tick continues with a digit.
                    tick_envelope(name, now).id(format!("{name}@now-{:016x}", fastrand::u64(..)))
                }
            };
            let (source, envelope, nobody) = (&schedule.source, &envelope, &Recipients::default());
            let queueing = self.write("the schedule", |session, _| {
                Box::pin(async move {
                    let mut rows = session.messages();
                    rows.park_unidentified(
                        Some(consumer),
                        nobody,
                        source,
                        envelope.into(),
                        Duration::ZERO,
                        None,
                    )
                    .await
                })
            });
            queueing
                .await
                .map(|()| envelope.id.clone().unwrap_or_default())
        };
        self.audited(action, work, |id| format!("queued message {}", quoted(id)))
            .await
    }

    async fn schedule(&self, consumer: &str, name: &str) -> Result<Schedule, AdminError> {
        let mut own = self.schedules().await?;
        own.retain(|it| it.consumer == consumer);
        let found = own.iter().find(|it| it.name == name).cloned();
        found.ok_or_else(|| AdminError::InvalidText {
            what: "schedule",
            text: name.to_owned(),
            problem: match own.is_empty() {
                true => format!("consumer `{consumer}` has none; `inbox schedules list` shows all"),
                false => format!(
                    "consumer `{consumer}` has only {}",
                    list(own.iter().map(|it| it.name.as_str()))
                ),
            },
        })
    }

    async fn skipped_tick(
        &self,
        schedule: &Schedule,
        at: SystemTime,
        tick: Timestamp,
    ) -> Result<Envelope, AdminError> {
        let refused = |problem| AdminError::InvalidText {
            what: "skipped tick",
            text: tick.to_string(),
            problem,
        };
        if let Some(problem) = schedule.refusal(at) {
            return Err(refused(problem));
        }
        let envelope = tick_envelope(&schedule.name, tick);
        let id = format!(
            "{}{}",
            schedule.scope,
            envelope.id.as_deref().unwrap_or_default()
        );
        let probe = &[Probe::new(
            ClaimKey::new(&schedule.consumer, StoredId::from_encoded(&id)),
            false,
            None,
        )];
        let probing = self.with_session("the tick", |session, _| {
            Box::pin(async move { Ok(session.find_new(&self.begin, probe).await?) })
        });
        match probing.await? == [true] {
            true => Ok(envelope),
            false => Err(refused(format!(
                "it has already run, is waiting or has failed; run `inbox find {}`",
                shell_word(&id)
            ))),
        }
    }
}

async fn read_schedules<Db: InboxDatabase>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<Vec<Schedule>> {
    let mut all = Vec::<Schedule>::new();
    for record in ConsumerRows::<Db>::new(conn, statements).all().await? {
        for found in schedules_in(&record.id_rules) {
            let marks = MarkRows::<Db>::new(conn, statements)
                .of(&found.source)
                .await?
                .remove(&record.name);
            let marks = marks.unwrap_or_default();
            let latest = marks.schedules.iter().max_by_key(|(_, mark)| mark.seen_at);
            // A retired consumer has a form that is no schedule.
            let Some((expression, cron)) =
                latest.and_then(|(form, _)| Some((form, Cron::of_form(&found.name, form)?)))
            else {
                continue;
            };
            // Each of a consumer's types has its own rule.
            if !all
                .iter()
                .any(|it| it.consumer == record.name && it.name == found.name)
            {
                all.push(Schedule {
                    last_tick: ConsumerRows::<Db>::new(conn, statements)
                        .last_tick_of(&record, &found.name)
                        .await?,
                    first_skipped: marks.skipped.and_then(|it| cron.tick_after(it.after)),
                    last_skipped: marks.skipped.and_then(|it| cron.tick_before(it.until)),
                    consumer: record.name.clone(),
                    name: found.name,
                    source: found.source,
                    expression: expression.clone(),
                    scope: found.scope,
                    marks,
                    watermark: record.watermark,
                });
            }
        }
    }
    all.sort_by(|one, other| one.consumer.cmp(&other.consumer));
    Ok(all)
}
