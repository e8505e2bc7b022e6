//! Listens for notifications about messages that other processes have stored or published.

use std::sync::Arc;
use std::time::Duration;

use crate::backoff;
use crate::db::{InboxDatabase, Notification};
use crate::dispatch::Dispatcher;
use crate::log_limit::log_limited;
use crate::log_mask::masked;
use crate::task::timeout;

/// A connection that only listens does not notice that the network has dropped it, so it is replaced this often.
const LIFETIME: Duration = Duration::from_mins(3);

/// Runs until the shutdown, or until a pooler appears.
pub(crate) async fn listen<Db: InboxDatabase>(dispatcher: Arc<Dispatcher<Db>>) {
    let (mut failures, mut health) = (0_u32, dispatcher.cx.task_health("listener"));
    // Behind a pooler, the notifications would reach its other clients.
    while !dispatcher.cx.stop.is_cancelled() && !dispatcher.cx.is_behind_pooler() {
        let listening = Db::listen(
            &dispatcher.cx.pool,
            dispatcher.cx.session_config.statements(),
            |heard| match heard {
                Notification::Stored(consumer) => dispatcher.due.record_stored(consumer),
                Notification::Published => dispatcher.cx.published.notify_one(),
                // Poll for messages that arrived while no connection was listening.
                Notification::Listening => {
                    failures = 0;
                    health.record_success();
                    dispatcher.due.scheduled.notify_one();
                    dispatcher.cx.published.notify_one();
                }
            },
        );
        if let Some(Ok(lost)) = dispatcher
            .cx
            .unless_stopped(timeout(LIFETIME, listening))
            .await
        {
            failures = failures.saturating_add(1);
            dispatcher.cx.record_run(&mut health, &lost);
            log_limited!(
                warn,
                (),
                failures,
                error = lost.err().map(masked),
                "notifications cannot be received; relying on polling while reconnecting"
            );
            dispatcher.cx.sleep(backoff::reconnect(failures)).await;
        }
    }
}
