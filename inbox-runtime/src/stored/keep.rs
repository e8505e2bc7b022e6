//! Keeps messages for absent consumers (`routing/builds.rs`). They are stored like any other, before the ack.
//!
//! An operator may have retired a subscription since the last poll. Each transaction therefore looks again, under the
//! lock that retiring takes, so that no row is left behind.

use super::arrivals::Arrival;
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::context::Context;
use crate::db::{BuildRecords, InboxDatabase, Position, Session, StoreOutcome};
use crate::dispatch::Job;
use crate::process::{self, Connection, Finished, Outcome, not_stored};
use crate::routing::Absent;

const KEEPING: &str = "keeping the message for another build";

/// Like [`process::store`], for a batch in which some messages are for an absent consumer.
pub(super) async fn store<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    batch: &[Arrival<Db>],
    reached: Position,
) -> sqlx::Result<Vec<StoreOutcome>> {
    let consumer = batch[0].key().consumer;
    let records = lock(session, consumer).await?;
    let is_wanted = |it: &&Arrival<Db>| {
        it.job
            .target
            .absent()
            .is_none_or(|it| is_recorded(it, &records))
    };
    let wanted = Vec::from_iter(batch.iter().filter(is_wanted).map(Arrival::received));
    let mut found = match wanted.is_empty() {
        true => Vec::new(),
        false => process::store(cx, session, consumer, &wanted, reached).await?,
    }
    .into_iter();
    let (mut outcomes, mut kept) = (Vec::new(), Vec::new());
    for arrival in batch {
        let outcome = is_wanted(&arrival).then(|| found.next()).flatten();
        if outcome == Some(StoreOutcome::Stored) && arrival.job.target.absent().is_some() {
            kept.push(arrival.key());
        }
        outcomes.push(outcome.unwrap_or(StoreOutcome::Copy));
    }
    if !kept.is_empty() {
        session.messages().mark_kept(&kept).await?;
    }
    Ok(outcomes)
}

/// Keeps a message without its id. That leaves it to the consumer's own process to identify it, or to dead-letter it.
pub(super) async fn unidentified<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    job: &mut Job<Db>,
) -> Outcome {
    let limit = conn.cx.settings.claim_timeout + STATEMENT_LIMIT;
    let mut session = conn.open_transaction().await?;
    let keeping = async {
        let Some(absent) = job.target.absent() else {
            return Ok(());
        };
        let (consumer, source) = (&absent.subscription.consumer, &absent.build.1.source);
        if is_recorded(absent, &lock(&mut session, consumer).await?) {
            let mut rows = session.messages();
            rows.keep_unidentified(consumer, source, absent.received.content())
                .await?;
        }
        Ok(())
    };
    match with_timeout(limit, KEEPING, keeping).await {
        Ok(()) => conn.commit(session).await.and(Ok(Finished::Stored)),
        Err(error) => Err(not_stored(&job.message(), KEEPING, &error)),
    }
}

async fn lock<Db: InboxDatabase>(
    session: &mut Session<Db>,
    consumer: &str,
) -> sqlx::Result<BuildRecords> {
    session.messages().lock_order(consumer).await?;
    session.builds().all().await
}

/// A record that is missing was not retired, but lost in a failover.
fn is_recorded(absent: &Absent, records: &BuildRecords) -> bool {
    let record = records.by_name.get(&absent.build.0);
    record.is_none_or(|it| it.covers(&absent.subscription))
}
