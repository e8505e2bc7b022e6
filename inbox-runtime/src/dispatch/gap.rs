//! Raises the alert for messages that a source can no longer deliver. Processing does not depend on it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use inbox_core::{Envelope, Gap, Source};

use super::route::Route;
use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::context::Context;
use crate::db::{InboxDatabase, Received, StatisticsRows};
use crate::observe::{AlertKind, Monitor, Subject};

const INTERVAL: Duration = Duration::from_secs(15);
const ALERT_LIFETIME: Duration = Duration::from_hours(1);
const TIME_LIMIT: Duration = Duration::from_secs(5);

pub(super) async fn find(source: &dyn Source) -> Option<Gap> {
    tokio::time::timeout(TIME_LIMIT, source.gap()).await.ok()?
}

/// Reports the gaps that appear while a source is paused or behind, until the shutdown.
pub(super) async fn watch<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    name: String,
    source: Weak<dyn Source>,
) {
    while cx.sleep(INTERVAL).await.is_some()
        && let Some(source) = source.upgrade()
    {
        // The tables cannot confirm a gap now, because its last message may be in flight.
        if let Some(Some(gap @ Gap { last: None, .. })) = cx.unless_stopped(find(&*source)).await {
            raise_alert(&cx.monitor, &name, &gap.description);
        }
    }
}

/// Reports the gap that a source had when it opened.
pub(super) async fn report<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    route: Arc<Route<Db>>,
    gap: Gap,
) {
    let checking = async {
        match gap.last {
            Some(last) => {
                with_timeout(STATEMENT_LIMIT, "the check", is_missed(&cx, &route, last)).await
            }
            None => Ok(true),
        }
    };
    match cx.unless_stopped(checking).await {
        Some(Ok(true)) => raise_alert(&cx.monitor, &route.source, &gap.description),
        Some(Err(error)) => tracing::warn!(
            source = route.source,
            error = &error as &dyn std::error::Error,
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

/// Logs a gap and raises its alert, unless the source has reported it before.
fn raise_alert(monitor: &Monitor, source: &str, description: &str) {
    let alerts = monitor.alerts().about(Subject::source(source));
    let detail = format!("the source `{source}` has missed messages: {description}");
    if !alerts.was_raised(AlertKind::MessagesMissed, &detail) {
        tracing::error!("{detail}");
        alerts.raise_for(AlertKind::MessagesMissed, detail, ALERT_LIFETIME);
    }
}
