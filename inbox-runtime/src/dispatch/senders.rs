//! Parks a sender's request wherever a broker's delivery would be nacked, because the sender may never send it again.

use std::sync::Arc;
use std::time::Duration;

use super::dispatcher::Dispatcher;
use super::job::Job;
use crate::db::{Delay, InboxDatabase};
use crate::process::{Connection, Outcome, park, park_unidentified};

/// Parks a request so that it is due at once. Waits out an outage until the shutdown, and then tries once.
pub(super) async fn park_request<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    conn: &mut Connection<'_, Db>,
    job: &mut Job<Db>,
) -> bool {
    let outcome = write(conn, job).await;
    if outcome.is_ok() {
        let id = job.target.id().cloned();
        job.record(id.as_ref(), outcome);
        dispatcher.due.scheduled.notify_one();
    }
    outcome.is_ok()
}

async fn write<Db: InboxDatabase>(conn: &mut Connection<'_, Db>, job: &mut Job<Db>) -> Outcome {
    if let Ok((subscriber, id)) = job.target.taker()
        && !subscriber.handler.spec.is_stored()
    {
        conn.connect_despite_shutdown().await?;
        let (handler, age) = (&subscriber.handler, job.since().elapsed());
        let parked = park(conn, handler, job.message(), &id, age, Delay::default()).await;
        if parked.is_ok() {
            return parked;
        }
    }
    // Any other request is routed again when it runs. So is one whose id has a claim, which may be a collision.
    conn.connect_despite_shutdown().await?;
    let route = Arc::clone(&job.route);
    park_unidentified(conn, &job.message(), &route.recipients, Duration::ZERO).await
}
