//! Asks the relay's publisher whether its broker could lose messages that are marked as sent.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::__internal::with_causes;
use inbox_core::adapter::{PublishRisk, Publisher};

use super::risks::report_risks;
use crate::context::Context;
use crate::db::InboxDatabase;
use crate::observe::Subject;
use crate::task::timeout;

/// The number of poll intervals between checks.
const POLLS_PER_CHECK: u32 = 5;

/// Returns the reason to refuse a new installation, if the broker shows one within `limit`.
pub(crate) async fn refusal(publisher: &dyn Publisher, limit: Duration) -> Option<String> {
    let why = match timeout(limit, publisher.risk()).await {
        Ok(Ok(Some(PublishRisk::Volatile(risk)))) => {
            return Some(format!("the relay's publisher: {risk}"));
        }
        Ok(Ok(_)) => return None,
        Ok(Err(error)) => with_causes(&*error),
        Err(_) => format!("it did not respond within {limit:?}"),
    };
    tracing::warn!("not checked yet: whether the relay's broker can lose messages ({why})");
    None
}

/// Keeps the broker's alert up to date until the inbox stops.
pub(crate) async fn watch<Db: InboxDatabase>(cx: Arc<Context<Db>>, publisher: Arc<dyn Publisher>) {
    let alerts = cx.monitor.alerts().about(Subject {
        task: Some("relay".to_owned()),
        ..Subject::default()
    });
    let watching = async {
        loop {
            // A check that fails has not passed, so the alert stays. The relay reports an outage when it sends.
            if let Ok(risk) = publisher.risk().await {
                let risk = risk.map(|it| it.to_string());
                report_risks(&alerts, "the relay's broker", risk.as_slice());
            }
            tokio::time::sleep(cx.settings.poll_interval.saturating_mul(POLLS_PER_CHECK)).await;
        }
    };
    cx.unless_stopped(watching).await;
}
