//! Lists, pauses and resumes consumers, and accepts changes to their id rules, retention and durability.

use std::time::{Duration, SystemTime};

use super::{Admin, AdminError, CanChange, Role};
use crate::connection::read_consumers;
use crate::db::{ConsumerRow, ConsumerRows, Holds, InboxDatabase, ReportRows};
use crate::registry::FINGERPRINT_DIGITS;
use crate::settings::RoutingEntry;

/// A consumer's retention, [id rules](crate::guide::inbox_pattern#glossary) and pause state. Returned by
/// [`Admin::consumers`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for record in admin.consumers().await? {
///     println!("{} is paused: {}", record.name, record.paused_at.is_some());
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct ConsumerRecord {
    /// The consumer's name.
    pub name: String,
    /// Every id rule that the consumer has started with and may have used, in the format of the
    /// [manifest](crate::InboxBuilder::manifest).
    pub id_rules: Vec<String>,
    /// Whether one of those rules gives messages a tenant.
    pub has_tenants: bool,
    /// How long the ids of processed messages are kept, or `None` if no process with a source has run this consumer.
    #[serde(with = "crate::serde_time")]
    pub processed_retention: Option<Duration>,
    /// How long finished stored messages are kept, or `None` if no process with a source has run this consumer.
    #[serde(with = "crate::serde_time")]
    pub stored_retention: Option<Duration>,
    /// The creation time before which a message is [late](super::DeadLetterReason::Late), or `None` before the first
    /// purge. It applies only to handlers with `created_at`.
    #[serde(with = "crate::serde_time")]
    pub watermark: Option<SystemTime>,
    /// The creation time from which messages are claimed in partitions, or `None` if the consumer is not partitioned.
    #[serde(with = "crate::serde_time")]
    pub partitioned_from: Option<SystemTime>,
    /// A description of the [standbys](crate::config::Durability) that the consumer waits for, or `None` if it needs
    /// none.
    pub standbys: Option<String>,
    /// When the consumer was paused, according to the database's clock, or `None` if it is not paused.
    #[serde(with = "crate::serde_time")]
    pub paused_at: Option<SystemTime>,
    /// The operator who paused the consumer.
    pub paused_by: Option<String>,
    /// The start of the pause or stop because of which the purge [holds](Admin::release_claims) the consumer's claims,
    /// or `None` if they expire as usual.
    #[serde(with = "crate::serde_time")]
    pub claims_held_since: Option<SystemTime>,
}

impl ConsumerRecord {
    fn new(row: ConsumerRow, holds: &Holds, now: SystemTime) -> Self {
        let entries = row.routing_entries().unwrap_or_default();
        Self {
            claims_held_since: holds.since(&row, now),
            name: row.name,
            id_rules: entries.iter().map(ToString::to_string).collect(),
            has_tenants: entries.iter().any(RoutingEntry::has_tenant),
            processed_retention: row.retention.processed,
            stored_retention: row.retention.stored,
            watermark: row.watermark,
            partitioned_from: row.partitioned_from,
            standbys: row.standbys.as_ref().map(ToString::to_string),
            paused_at: row.paused_at,
            paused_by: row.paused_by,
        }
    }
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns the record of every consumer that has started on these tables, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns an error if the query fails.
    pub async fn consumers(&self) -> Result<Vec<ConsumerRecord>, AdminError> {
        let reading = self.read(|conn, statements| {
            Box::pin(async move {
                let rows = ConsumerRows::<Db>::new(conn, *statements).all().await?;
                let holds: Holds = ReportRows::<Db>::new(conn, *statements).latest().await?;
                Ok((rows, holds, Db::now(conn).await?))
            })
        });
        let (rows, holds, now) = reading.await?;
        let record = |row| ConsumerRecord::new(row, &holds, now);
        Ok(rows.into_iter().map(record).collect())
    }

    pub(super) async fn consumer_rows(&self) -> Result<Vec<ConsumerRow>, AdminError> {
        Ok(self
            .pool
            .with(|pool| read_consumers::<Db>(pool, self.statements()))
            .await?)
    }

    /// Pauses a consumer in all processes until you [`resume`](Self::resume) it.
    ///
    /// Each process stops starting the consumer's messages within its [poll
    /// interval](crate::InboxBuilder::poll_interval). Running handlers finish. The pause survives restarts, does not
    /// use up attempts, and raises an alert. Returns `false` if the consumer was already paused.
    ///
    /// A paused stored consumer keeps storing messages. A paused inline consumer closes its sources, **which also stops
    /// the other consumers of those sources**. [`stopped_by_pausing`](Self::stopped_by_pausing) names them. A
    /// webhook stays open, and parks the paused consumer's messages.
    /// [`Inbox::process`](crate::Inbox::process) returns [`Retry`](crate::Outcome::Retry) for the consumer's messages.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ConsumerNotFound`] if no inbox has run this consumer, or an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let operator = admin.as_operator("ada");
    /// operator.pause("billing").await?;
    /// // After deploying the fix:
    /// operator.resume("billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn pause(&self, consumer: &str) -> Result<bool, AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            self.write("the consumer", |session, _| {
                Box::pin(async move { session.consumers().pause(consumer, self.role.name()).await })
            })
            .await
        };
        let action = format!("pause consumer `{consumer}`");
        self.audited(action, work, summary).await
    }

    /// Resumes a [paused](Self::pause) consumer in all processes. Returns `false` if it was not paused.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ConsumerNotFound`] if no inbox has run this consumer, or an error if a statement fails.
    pub async fn resume(&self, consumer: &str) -> Result<bool, AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            self.write("the consumer", |session, _| {
                Box::pin(async move {
                    let record = session.consumers().locked(consumer).await?;
                    if record.paused_at.is_some() {
                        let mut reports = session.reports();
                        reports
                            .change_holds(|holds, now| holds.resume(&record, now))
                            .await?;
                    }
                    session.consumers().resume(consumer).await
                })
            })
            .await
        };
        let action = format!("resume consumer `{consumer}`");
        self.audited(action, work, summary).await
    }

    /// Lets the purge delete the expired claims of a retired consumer. Returns `false` if they were not held.
    ///
    /// During a pause or a long stop, duplicates wait at the broker. The purge therefore
    /// [holds](crate::guide::retention#pauses-and-long-stops) the claims that had not expired at its start, until the
    /// consumer has caught up. A retired consumer never does. **If it runs again after this call, it applies the
    /// duplicates of purged messages again.** A later pause or stop begins a new hold.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ConsumerNotFound`] if no inbox has run this consumer, or an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").release_claims("billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn release_claims(&self, consumer: &str) -> Result<bool, AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            self.write("the consumer", |session, _| {
                Box::pin(async move {
                    let record = session.consumers().locked(consumer).await?;
                    let mut reports = session.reports();
                    reports
                        .change_holds(|holds, now| holds.release(&record, now))
                        .await
                })
            })
            .await
        };
        let action = format!("release the claims of consumer `{consumer}`");
        self.audited(action, work, summary).await
    }

    /// Closes the [circuit breakers](crate::config::CircuitBreaker) of a consumer and of its sources, in all processes.
    ///
    /// Each process does so within its [poll interval](crate::InboxBuilder::poll_interval). If messages still fail,
    /// they are dead-lettered until the breaker opens again. That includes a message that
    /// [holds](crate::SourceConfig::max_hold) one of the sources, so later messages may overtake it.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ConsumerNotFound`] if no inbox has run this consumer, or an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").close_breaker("billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn close_breaker(&self, consumer: &str) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            self.write("the consumer", |session, _| {
                Box::pin(async move { session.consumers().close_breaker(consumer).await })
            })
            .await
        };
        let action = format!("close the circuit breaker of consumer `{consumer}`");
        self.audited(action, work, |()| "done".to_owned()).await
    }

    /// Lets a consumer start with changed [id rules](crate::guide::deploying#consumer-records), or under
    /// [another name](crate::guide::renaming). For a rename, `consumer` is the old name.
    ///
    /// **A message that was processed under the old rules is applied again if it is redelivered.**
    ///
    /// `fingerprint` identifies the new rules. Copy it from the error of [`build`](crate::InboxBuilder::build). It
    /// depends only on the configuration, so it is the same in every environment and after a restore. Earlier rules
    /// stay accepted, so you can roll back. Returns `false` if the fingerprint was already accepted.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ConsumerNotFound`] if no inbox has run this consumer. Also returns an error if the
    /// fingerprint is malformed or a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").accept_ids("billing", "3fa85f645717").await?;
    /// # Ok(()) }
    /// ```
    pub async fn accept_ids(&self, consumer: &str, fingerprint: &str) -> Result<bool, AdminError>
    where
        R: CanChange,
    {
        let is_digit = |c: char| matches!(c, '0'..='9' | 'a'..='f');
        if fingerprint.len() != FINGERPRINT_DIGITS || !fingerprint.chars().all(is_digit) {
            return Err(AdminError::InvalidText {
                what: "fingerprint",
                text: fingerprint.to_owned(),
                problem: format!(
                    "copy its {FINGERPRINT_DIGITS} hexadecimal digits from the service's startup error"
                ),
            });
        }
        let work = async {
            self.check_consumer(consumer).await?;
            self.write("the consumer", |session, _| {
                Box::pin(async move {
                    let mut table = session.consumers();
                    table.lock(consumer).await?;
                    let found = table
                        .all()
                        .await?
                        .into_iter()
                        .find(|row| row.name == consumer);
                    let mut row = found.ok_or(sqlx::Error::RowNotFound)?;
                    let is_new = row.accept_id_rules(fingerprint);
                    table.update(&row).await.map(|()| is_new)
                })
            })
            .await
        };
        let action = format!("accept the id rules {fingerprint} of consumer `{consumer}`");
        self.audited(action, work, summary).await
    }

    /// Lets a consumer's retention become shorter.
    ///
    /// The recorded retention only grows, because an older version may still run or be rolled back to. This method
    /// clears it and suspends the purge of the consumer's rows for 5 minutes. Meanwhile, each running inbox records its
    /// own retention again, and the longest one applies. An inbox that is stopped, or that only uses
    /// [`process`](crate::Inbox::process), records its retention at its next `build()`.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ConsumerNotFound`] if no inbox has run this consumer, or an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").reset_retention("billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn reset_retention(&self, consumer: &str) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            self.write("the consumer", |session, _| {
                Box::pin(async move { session.consumers().reset_retention(consumer).await })
            })
            .await
        };
        let action = format!("reset the retention of consumer `{consumer}`");
        self.audited(action, work, |()| "done".to_owned()).await
    }

    /// Lets a consumer wait for fewer [standbys](crate::config::Durability).
    ///
    /// The consumer's processes and all relays wait for every standby that one of its processes has required. This
    /// method clears that record, so call it after you have deployed the new setting. Each running inbox records its own
    /// setting again within a minute. An inbox that only uses [`process`](crate::Inbox::process) does so at its next
    /// `build()`.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::ConsumerNotFound`] if no inbox has run this consumer, or an error if a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").reset_durability("billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn reset_durability(&self, consumer: &str) -> Result<(), AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            self.write("the consumer", |session, _| {
                Box::pin(async move { session.consumers().reset_standbys(consumer).await })
            })
            .await
        };
        let action = format!("reset the durability of consumer `{consumer}`");
        self.audited(action, work, |()| "done".to_owned()).await
    }

    pub(super) async fn check_consumer(&self, name: &str) -> Result<(), AdminError> {
        if self
            .consumer_rows()
            .await?
            .iter()
            .any(|one| one.name == name)
        {
            return Ok(());
        }
        let name = name.to_owned();
        Err(AdminError::ConsumerNotFound { name })
    }
}

fn summary(is_changed: &bool) -> String {
    if *is_changed {
        "done"
    } else {
        "nothing changed"
    }
    .to_owned()
}
