//! An alert as a value. Other versions read it from `inbox_reports`, so kinds and fields are only added.

use std::fmt;
use std::time::SystemTime;

use inbox_core::__internal::HandlerSpec;
use serde::{Deserialize, Serialize};

use super::detail::AlertDetail;

/// A problem that needs attention, identified by its kind and subject.
///
/// [`Health`](crate::monitor::Health) lists the alerts that concern one process, and
/// [`Admin::status`](crate::admin::Admin::status) lists all. An alert displays as its processes, if it has any,
/// followed by its detail.
///
/// # Examples
///
/// ```
/// # fn example(monitor: inbox_runtime::monitor::Monitor) {
/// use inbox_runtime::monitor::AlertKind;
///
/// for alert in monitor.health().alerts {
///     if alert.kind != AlertKind::Paused {
///         eprintln!("{alert}");
///     }
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alert {
    /// The type of problem.
    pub kind: AlertKind,
    /// The part of the inbox that has the problem.
    pub subject: Subject,
    /// The processes that report the problem. Only [`Status::alerts`](crate::admin::Status::alerts) names them, and
    /// only for a problem that the tables do not show.
    #[serde(default)]
    pub processes: Vec<String>,
    /// When the problem began according to the tables, or when the first process raised the alert, by its own
    /// clock. This is `None` if neither is known, and does not change while the problem recurs.
    #[serde(default, with = "crate::serde_time")]
    pub since: Option<SystemTime>,
    /// The symptom, the cause and the remedy.
    pub detail: AlertDetail,
}

impl Alert {
    pub(crate) const fn new(
        kind: AlertKind,
        subject: Subject,
        since: Option<SystemTime>,
        detail: AlertDetail,
    ) -> Self {
        Self {
            kind,
            subject,
            processes: Vec::new(),
            since,
            detail,
        }
    }

    /// Returns `true` if both report the same problem.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        self.kind == other.kind && self.subject == other.subject
    }
}

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.processes[..] {
            [] => {}
            [process] => write!(f, "{process}: ")?,
            several => write!(f, "{} processes: ", several.len())?,
        }
        self.detail.fmt(f)
    }
}

/// The type of problem that an [`Alert`] reports.
///
/// Whatever keeps a message from finishing raises [`Overdue`](Self::Overdue) or [`Behind`](Self::Behind). The other
/// kinds warn earlier, or have their own remedy.
///
/// An alert clears when its condition ends. A *fault* is an error that may affect only some messages, so other
/// successes do not show that it has ended. It clears a minute after its last occurrence.
///
/// Kinds are ordered from the most to the least urgent, and a cause comes before its effects. That order may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlertKind {
    // Nothing is processed.
    /// The database is reachable, but a process's pool had no free connection for ten seconds, or for its acquire
    /// timeout. The process [reports](crate::InboxBuilder::report_interval) that on a connection outside the pool.
    PoolExhausted,
    /// A process cannot use the database, because connecting or polling fails or times out.
    DatabaseUnavailable,
    /// The [Citus](crate::schema#citus) coordinator cannot reach a worker node. The detail names each such node.
    DatabaseNodeDown,
    /// A commit timed out and no trial commit has succeeded yet, or ten commits in a row had an unknown outcome.
    CommitsStalled,
    /// The inbox has waited for its [standbys](crate::config::Durability) for two seconds or more.
    StandbysBehind,
    /// A source is unreachable.
    SourceDown,
    /// Three processes of a consumer, one after another, have ended without a shutdown within ten minutes, each less
    /// than two minutes after its start. The alert clears when a later one has run for two minutes, or ten minutes
    /// after the last end.
    CrashLoop,
    /// The status lacks evidence: the last process of a consumer or a source has stopped reporting without a shutdown,
    /// no process reports at all, or none has counted the rows for two minutes.
    NotReporting,
    /// The last process of a consumer or a source has shut down in the last hour. None has taken over within the
    /// [`behind_threshold`](crate::InboxBuilder::behind_threshold).
    NotRunning,

    // Causes of the failures that follow.
    /// Fault: a claim failed because of the schema, the privileges or the session's settings.
    ClaimFailed,
    /// Partitions with a consumer's claims were detached or removed.
    PartitionsMissing,
    /// Fault: a claim found no partition for its message's creation time.
    ClaimWithoutPartition,
    /// A consumer's claims are partitioned, but its handlers in this process have no `created_at`.
    CreatedAtMissing,
    /// Fault: a message could not be stored, parked or dead-lettered.
    NotStored,
    /// Fault: the database rejected a statement that leases waiting messages.
    LeasingFailed,
    /// Fault: the schema or the privileges do not match a handler's SQL.
    SchemaMismatch,
    /// Fault: a handler cannot finish a message for another reason that costs no attempt. An argument could not be
    /// provided, a rate limit is unknown, the outbox rejected a write, the connection keeps getting lost, or the
    /// dead-letter hook cannot commit.
    HandlerFault,
    /// Fault: a message is waiting for its source's transform.
    TransformFailed,
    /// Fault: the database rejected a statement of the relay.
    RelayFailed,

    // Many messages are affected.
    /// The [circuit breaker](crate::config::CircuitBreaker) of a handler or a source is open.
    BreakerOpen,
    /// An ordered source is [held](crate::SourceConfig::max_hold) by a message whose transform keeps failing.
    SourceHeld,
    /// At least ten of a handler's last 19 messages failed or were dead-lettered, or its last ten runs failed.
    ///
    /// Conflicts, outages, [`retry_after`](crate::HandlerError::retry_after) and `too_early` count only once they have
    /// lasted for a minute. Postponements never do, and neither do messages whose id is taken. The alert also clears 15
    /// minutes after a failed attempt, or a minute after a dead letter, if no other follows.
    Failing,
    /// A source reported a [gap](crate::adapter::Gap), and no operator has [cleared](crate::admin::Admin::clear_missed)
    /// it.
    MessagesMissed,
    /// An operator has [paused](crate::admin::Admin::pause) a consumer.
    Paused,
    /// A service has [held](crate::HandlerError::throttled) a rate limit, or one of its keys, for over five minutes, or
    /// has asked for that long. [`Admin::end_hold`](crate::admin::Admin::end_hold) ends a hold early.
    Throttled,
    /// An outbox message has waited for a minute or more to be sent, or a resend is failing or has no relay.
    OutboxBehind,
    /// Only some of a queue's processes handle a consumer or one of its message types, and the others do not
    /// [keep its messages](crate::guide::deploying#adding-and-removing-subscriptions).
    PartlyDeployed,
    /// Messages are kept for a subscription that no running process has, and that no operator has
    /// [retired](crate::admin::Admin::retire).
    SubscriptionMissing,
    /// Dead letters block some of a consumer's ordering keys.
    BlockedKeys,
    /// A consumer's backlog would take [too long](crate::InboxBuilder::behind_threshold) at its current throughput.
    Behind,

    // Some messages are affected, or none yet.
    /// The setup of the database or of a broker can lose or leak data, for example through an asynchronous
    /// replica. [`build`](crate::InboxBuilder::build) rejects the same setup for a new installation.
    UnsafeSetup,
    /// A message has been unfinished for [too long](crate::InboxBuilder::behind_threshold), whatever the cause.
    ///
    /// The alert describes the consumer's oldest such message, and its `since` is when that message's age began.
    Overdue,
    /// A message will hold up its ordering key for more than an hour.
    MessageBlocking,
    /// The outbox has dead letters.
    OutboxDeadLetters,
    /// A consumer has open dead letters, or some have reached no consumer.
    DeadLetters,
    /// A [background task](Subject::task) has failed at least three times in a row, and for five seconds. Waiting for
    /// a lock or the pool counts only after five minutes, and an outage of its server does not count.
    ///
    /// Only a success of the same task clears the alert.
    TaskFailing,
    /// A consumer's partitions reach less than a day ahead.
    PartitionsRunningOut,
    /// A table has rows that expired more than an hour ago, and more than two
    /// [purge intervals](crate::config::PurgePolicy::interval) ago.
    PurgeBehind,

    /// A newer version reported a kind that this one does not know. The rest of the alert is intact.
    #[serde(other)]
    Unknown,
}

/// The part of the inbox that an [`Alert`] is about. Each field narrows it down, so none is set for the whole inbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Subject {
    /// The name of a source.
    pub source: Option<String>,
    /// The name of a consumer.
    pub consumer: Option<String>,
    /// One of that consumer's handlers, as `name (file:line)`.
    pub handler: Option<String>,
    /// The name of a background task, such as `poll` or `purge`.
    pub task: Option<String>,
}

impl Subject {
    pub(crate) fn source(name: &str) -> Self {
        Self {
            source: Some(name.to_owned()),
            ..Self::default()
        }
    }

    pub(crate) fn consumer(name: &str) -> Self {
        Self {
            consumer: Some(name.to_owned()),
            ..Self::default()
        }
    }

    pub(crate) fn handler(spec: &HandlerSpec) -> Self {
        Self {
            handler: Some(format!("{} ({}:{})", spec.name, spec.file, spec.line)),
            ..Self::consumer(spec.consumer)
        }
    }

    /// Names the subject for use in an alert's detail.
    pub(crate) fn describe(&self) -> String {
        if let Some(task) = &self.task {
            let of = self
                .source
                .as_ref()
                .map(|it| format!(" of the source `{it}`"));
            return format!("the background task `{task}`{}", of.unwrap_or_default());
        }
        match (&self.consumer, &self.handler, &self.source) {
            (Some(consumer), Some(handler), _) => {
                format!("the handler {handler} of the consumer `{consumer}`")
            }
            (Some(consumer), None, _) => format!("the consumer `{consumer}`"),
            (None, _, Some(source)) => format!("the source `{source}`"),
            (None, _, None) => "the inbox".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alert_from_a_newer_version_keeps_its_subject_and_detail() {
        let json = r#"{"kind": "new", "subject": {"consumer": "billing", "new": 1},
            "detail": {"symptom": "text", "new": 1}, "new": 1}"#;
        let expected = Alert {
            kind: AlertKind::Unknown,
            subject: Subject::consumer("billing"),
            processes: Vec::new(),
            since: None,
            detail: AlertDetail::new("text"),
        };
        assert_eq!(serde_json::from_str::<Alert>(json).unwrap(), expected);
    }
}
