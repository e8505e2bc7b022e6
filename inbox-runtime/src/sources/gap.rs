//! Raises the alert for messages that a source can no longer deliver. Processing does not depend on it.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::Envelope;
use inbox_core::adapter::{Gap, Source, SourceError};

use super::checks::ask;
use crate::backoff;
use crate::connection::{Checkout, STATEMENT_LIMIT, read, with_timeout};
use crate::context::Context;
use crate::db::{FailureText, InboxDatabase, Received, ReportRows, StatisticsRows};
use crate::log_limit::log_limited;
use crate::log_mask::masked;
use crate::observe::{AlertDetail, AlertKind, SourceTracker, Subject, TaskHealth};
use crate::routing::Route;

const INTERVAL: Duration = Duration::from_secs(15);

/// Limits the writes of a consumer that misses messages with every read.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Applies only if reports are disabled. Otherwise the reporter keeps the alert until an operator clears it.
const ALERT_LIFETIME: Duration = Duration::from_hours(1);

/// Returns the gap that a source has found, or warns that it could not check.
pub(super) fn or_warn(
    name: &str,
    tracker: &SourceTracker,
    found: Result<Option<Gap>, SourceError>,
) -> Option<Gap> {
    if let Some(error) = tracker.error_to_report(&found) {
        log_limited!(
            warn,
            name,
            source = name,
            error = FailureText::of_error(error).masked(),
            "not checked: whether the source has missed messages"
        );
    }
    found.unwrap_or_default()
}

/// Reports the gaps that appear while a source is paused or behind, until the shutdown.
pub(super) async fn watch<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    name: String,
    source: Arc<dyn Source>,
    tracker: Arc<SourceTracker>,
) {
    let mut health = TaskHealth::new(cx.monitor.alerts(), "gap check", Some(&name));
    loop {
        let polling = async {
            tokio::time::sleep(INTERVAL).await;
            let found = ask(source.gap()).await;
            tracker.record_run(&mut health, &found);
            // The tables cannot confirm a gap now, because its last message may be in flight.
            or_warn(&name, &tracker, found).filter(|gap| gap.last.is_none())
        };
        let gaps = tokio::select! {
            // A skipped gap is recorded even during the shutdown, because no later process could find it.
            biased;
            gaps = source.skipped() => gaps,
            () = cx.stop.cancelled() => return,
            gap = polling => Vec::from_iter(gap),
        };
        for gap in &gaps {
            raise_alert(&cx, &name, gap).await;
        }
        cx.sleep(MIN_INTERVAL).await;
    }
}

/// Reports the gap that a source had when it opened.
pub(super) async fn report<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    route: Arc<Route<Db>>,
    mut gap: Gap,
) {
    let checking = async {
        match gap.last.take() {
            Some(last) => {
                with_timeout(STATEMENT_LIMIT, "the check", is_missed(&cx, &route, last)).await
            }
            None => Ok(true),
        }
    };
    match cx.unless_stopped(checking).await {
        Some(Ok(true)) => raise_alert(&cx, &route.source, &gap).await,
        Some(Err(error)) => log_limited!(
            warn,
            &route.source,
            source = route.source,
            error = FailureText::of_error(&error).masked(),
            "checking for missed messages failed"
        ),
        Some(Ok(false)) | None => {}
    }
}

/// Returns `true` if one of the message's consumers is known to have missed it.
async fn is_missed<Db: InboxDatabase>(
    cx: &Context<Db>,
    route: &Route<Db>,
    message: Envelope,
) -> sqlx::Result<bool> {
    let Some(time) = message.published_at else {
        return Ok(false);
    };
    // A transform is the user's code, which must not run for a message that was never delivered.
    let mut received = Received::new(message);
    if route.format.has_transform() || route.format.apply_places(&mut received).is_err() {
        return Ok(false);
    }
    let envelope = received.envelope();
    let subscribers = Vec::from_iter(route.subscribers_of(envelope.type_name().as_deref()));
    for subscriber in subscribers {
        let Ok((id, created_at)) = route.identify(envelope, &subscriber.handler.spec) else {
            continue;
        };
        let key = subscriber.handler.key(&id, created_at);
        let reading = read(
            &cx.pool,
            cx.session_config.statements(),
            |conn, statements| {
                Box::pin(async move {
                    StatisticsRows::<Db>::new(conn, *statements)
                        .is_missed(key, time)
                        .await
                })
            },
        );
        if reading.await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Records a gap and raises its alert, unless a process has done so before. Retries until the shutdown.
pub(super) async fn raise_alert<Db: InboxDatabase>(cx: &Context<Db>, source: &str, gap: &Gap) {
    let detail = AlertDetail::of_gap(source, &gap.description);
    for tries in 1..u32::MAX {
        let recording = record(cx, source, gap);
        match with_timeout(STATEMENT_LIMIT, "recording a gap", recording).await {
            Ok(false) => return,
            Ok(true) => break,
            Err(error) => {
                log_limited!(warn, source, error = masked(&error), %detail, "an alert cannot be recorded")
            }
        }
        if cx.sleep(backoff::reconnect(tries)).await.is_none() {
            break;
        }
    }
    tracing::error!("{detail}");
    let alerts = cx.monitor.alerts().about(Subject::source(source));
    alerts.raise_for(AlertKind::MessagesMissed, detail, ALERT_LIFETIME);
}

async fn record<Db: InboxDatabase>(
    cx: &Context<Db>,
    source: &str,
    gap: &Gap,
) -> sqlx::Result<bool> {
    let statements = cx.session_config.statements();
    let connecting = Checkout::new(&cx.pool, statements);
    let (_turn, mut conn) = cx.write_permit_with(connecting).await?;
    let mut rows = ReportRows::<Db>::new(conn.get(), statements);
    let is_new = rows.add_gap(source, gap).await?;
    conn.finish().await?;
    Ok(is_new)
}
