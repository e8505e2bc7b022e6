//! Raises the alert for messages that a source can no longer deliver. Processing does not depend on it.

use std::sync::Arc;

use inbox_core::{Envelope, Gap};

use super::route::Route;
use crate::connection::{STATEMENT_LIMIT, limited, read};
use crate::db::{InboxDatabase, Received, StatisticsRows};
use crate::process::Context;

pub(super) async fn report<Db: InboxDatabase>(
    cx: Arc<Context<Db>>,
    route: Arc<Route<Db>>,
    gap: Gap,
) {
    let checking = async {
        match gap.last {
            Some(last) => limited(STATEMENT_LIMIT, "the check", is_missed(&cx, &route, last)).await,
            None => Ok(true),
        }
    };
    match cx.unless_stopped(checking).await {
        Some(Ok(true)) => cx.monitor.report_gap(&route.source, &gap.description),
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
