//! Explains why a consumer's oldest overdue message has not finished.

use std::time::Duration;

use super::{Admin, AdminError, Role};
use crate::db::{InboxDatabase, Obstacle, WaitingDetails, WaitingState};
use crate::observe::{Alert, AlertKind};
use crate::reports::documents::ProcessReport;
use crate::reports::verdict::{Facts, Overdue};
use crate::wording::{excerpt, span};

/// The age at which a transaction's snapshot is worth naming, unless a consumer's threshold is lower.
const OLD_SNAPSHOT: Duration = Duration::from_mins(1);

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Also names the database sessions that are in the way of the consumers that are overdue or behind.
    pub(super) async fn explain_overdue(
        &self,
        alerts: &mut [Alert],
        facts: &Facts<'_>,
    ) -> Result<(), AdminError> {
        let obstacles = self.obstacles(alerts, facts).await;
        let is_locked = obstacles.iter().any(|it| it.holds_lock);
        for alert in alerts.iter_mut().filter(|it| it.kind == AlertKind::Overdue) {
            let explanation = match facts.overdue(consumer_of(alert)) {
                Some((Overdue::Row(id), ..)) => {
                    self.describe_row(id, &facts.running(), is_locked).await?
                }
                Some((Overdue::Held(process, held), ..)) => {
                    let message = identify(
                        held.message_id.as_deref(),
                        held.tenant.as_deref(),
                        held.handler.as_deref(),
                    );
                    format!("{message}, in the process {process}; {}", held.cause)
                }
                None => continue,
            };
            alert.detail += &format!(": {explanation}");
        }
        for alert in alerts.iter_mut().filter(|it| is_slow(it)) {
            alert.detail.extend(obstacles.iter().map(describe_obstacle));
        }
        Ok(())
    }

    async fn describe_row(
        &self,
        id: i64,
        running: &[&ProcessReport],
        is_locked: bool,
    ) -> Result<String, AdminError> {
        let reading = self.read_messages(move |rows, _| Box::pin(rows.read_unfinished(id)));
        let Some(message) = reading.await? else {
            return Ok("it has ended since the last count".to_owned());
        };
        let entry = &message.entry;
        let identity = identify(
            entry.message_id.as_deref(),
            entry.tenant.as_deref(),
            handler_of(&message, running),
        );
        let records = self.consumer_rows().await?;
        let is_local = message.source == entry.consumer
            && records
                .iter()
                .any(|it| it.name == entry.consumer && it.local_rule().is_some());
        if let Some(advice) = unmatched(&message, running, is_local) {
            return Ok(format!("{identity}; {advice}"));
        }
        Ok(match (&entry.failure, entry.state) {
            (_, WaitingState::Queued) => format!(
                "{identity}; it is the first of its ordering key, but the key has not advanced to it; run \
                 `inbox waiting show {id}`"
            ),
            // Neither a retry nor a dead letter helps against a lock.
            (Some(failure), _) if is_locked => {
                format!("{identity}; last error: {}", excerpt(failure))
            }
            (Some(failure), _) => format!(
                "{identity}; last error: {}; run `inbox waiting retry {id}` to try again, or \
                 `inbox waiting dead-letter {id}` to continue without it",
                excerpt(failure)
            ),
            (None, _) => {
                format!("{identity}; it has recorded no error")
            }
        })
    }

    async fn obstacles(&self, alerts: &[Alert], facts: &Facts<'_>) -> Vec<Obstacle> {
        let thresholds = alerts
            .iter()
            .filter(|it| is_slow(it))
            .map(|it| facts.threshold(consumer_of(it)));
        let Some(min_age) = thresholds.min().map(|it| it.min(OLD_SNAPSHOT)) else {
            return Vec::new();
        };
        let reading =
            self.read(move |conn, statements| Box::pin(Db::obstacles(conn, *statements, min_age)));
        // The role may not be allowed to read the server's views. The alerts hold without them.
        reading.await.unwrap_or_default()
    }
}

const fn is_slow(alert: &Alert) -> bool {
    matches!(alert.kind, AlertKind::Overdue | AlertKind::Behind)
}

fn consumer_of(alert: &Alert) -> &str {
    alert.subject.consumer.as_deref().unwrap_or_default()
}

fn identify(id: Option<&str>, tenant: Option<&str>, handler: Option<&str>) -> String {
    let mut text = id.map_or("no id yet".to_owned(), |id| format!("id {id:?}"));
    text.extend(tenant.map(|it| format!(", tenant {it:?}")));
    text.extend(handler.map(|it| format!(", handler {it}")));
    text
}

fn handler_of<'r>(message: &WaitingDetails, running: &[&'r ProcessReport]) -> Option<&'r str> {
    let takes = |names: &[String], name: Option<&String>| {
        names.is_empty() || name.is_some_and(|it| names.contains(it))
    };
    let handler = running.iter().flat_map(|it| &it.handlers).find(|it| {
        it.consumer == message.entry.consumer
            && takes(&it.sources, Some(&message.source))
            && takes(&it.types, message.message_type.as_ref())
    });
    Some(&handler?.name)
}

fn describe_obstacle(obstacle: &Obstacle) -> String {
    let mut text = match obstacle.process {
        Some(id) => format!("; the database session with process id {id}"),
        None => "; a prepared transaction".to_owned(),
    };
    text.extend(
        obstacle
            .application
            .as_ref()
            .map(|it| format!(" (application {it:?})")),
    );
    text += match obstacle.holds_lock {
        true => " holds a lock that the inbox waits for",
        false => " holds an old snapshot",
    };
    text.extend(
        obstacle
            .age
            .map(|it| format!(", and its transaction began {} ago", span(it))),
    );
    text
}

/// Describes an overdue message if no running process can lease it.
fn unmatched(
    message: &WaitingDetails,
    running: &[&ProcessReport],
    is_local: bool,
) -> Option<String> {
    let (consumer, source) = (&message.entry.consumer, &message.source);
    let all = running.iter().flat_map(|report| &report.leases);
    let own = Vec::from_iter(all.filter(|it| it.consumer == *consumer));
    if running.is_empty() || own.iter().any(|it| it.matches(message)) {
        return None;
    }
    let type_name = message.message_type.as_deref().unwrap_or_default();
    let mut types = own.iter().flat_map(|it| &it.types);
    let what = format!(
        "no running handler of `{consumer}` takes its waiting messages from the source `{source}` with the type \
         {type_name:?}; start a version that does"
    );
    if own.is_empty() && !message.steps.is_empty() {
        return Some(format!(
            "{what}; message {id} has begun a step that another consumer would repeat, so otherwise check its effects \
             and run `inbox waiting dead-letter {id}`",
            id = message.entry.id
        ));
    }
    // The messages of the source's other types must stay where they are.
    let of_type = match types.any(|(of, _)| of == source) {
        true => format!(" --type {}", shell_word(type_name)),
        false => String::new(),
    };
    let change = match (is_local, own.is_empty(), of_type.is_empty()) {
        (true, ..) => "--to-consumer NAME --to-source NAME",
        (_, true, _) => "--to-consumer NAME",
        (.., false) => "--to-source NAME --to-type NAME",
        _ => "--to-source NAME",
    };
    // The consumer's messages from other sources would match too.
    let retiring = match is_local && (own.is_empty() || !of_type.is_empty()) {
        true => format!(
            "; if it was retired, run `inbox waiting dead-letter --consumer {consumer}{of_type}`"
        ),
        false => String::new(),
    };
    Some(format!(
        "{what}, or if that handler has moved, run `inbox waiting reassign --consumer {consumer} --source {}{of_type} \
         {change}`{retiring}",
        shell_word(source)
    ))
}

/// Quotes text for a command that an operator will paste. A type comes from the producer, and can contain anything.
fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.:/".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
