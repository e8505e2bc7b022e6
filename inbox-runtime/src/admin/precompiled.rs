//! Calls every method of `Admin`, so that [`precompiled`](crate::precompiled) has an instance of each. It never runs.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use inbox_core::schema::Tables;
use sqlx::Pool;

use super::{
    Admin, AdminError, DeadLetterEntry, Filter, Operator, OutboxState, Period, Reassignment,
    RerunRequest, Role,
};
use crate::db::InboxDatabase;

pub(crate) fn call_all<'a, Db: InboxDatabase>(
    pool: Pool<Db>,
    entry: &'a DeadLetterEntry,
    change: &'a Reassignment,
) -> BoxFuture<'a, Result<(), AdminError>> {
    async move {
        let tables = &Tables::default();
        Admin::check(&pool, tables).await?;
        let admin = Admin::open(pool, tables).await?;
        let operator = admin.as_operator("");
        read_all(&admin, entry).await?;
        read_all(&operator, entry).await?;
        change_all(&operator, change).await
    }
    .boxed()
}

async fn read_all<Db: InboxDatabase>(
    admin: &Admin<Db, impl Role>,
    entry: &DeadLetterEntry,
) -> Result<(), AdminError> {
    let (filter, text, id) = (&Filter::new(), "", 0_i64);
    admin.audit_log(filter).await?;
    admin.consumers().await?;
    admin.count_erasable(filter).await?;
    admin.count_expired(filter).await?;
    admin.find(filter).await?;
    admin.history(text, Period::Hour).await?;
    admin.installation().await?;
    admin.partitions().await?;
    admin.status().await?;
    admin.stopped_by_pausing(text).await?;
    admin.table_stats().await?;

    let letters = admin.dead_letters();
    letters.cause_text(filter).await?;
    letters.causes(filter).await?;
    letters.count(filter).await?;
    letters.entry(id).await?;
    letters.get(id).await?;
    letters.check_replay(entry).await?;
    letters.list(filter).await?;

    let messages = admin.messages();
    messages.blocked_by(id).await?;
    messages.count_delayed(filter).await?;
    messages.count_processed(filter).await?;
    messages.get(id).await?;
    messages.processed(filter).await?;
    messages.waiting(filter).await?;

    let outbox = admin.outbox();
    outbox.count_sent(filter).await?;
    outbox.count_unsent(text).await?;
    outbox.get(id).await?;
    outbox.list(OutboxState::Dead, filter).await?;
    outbox.size().await?;
    Ok(())
}

async fn change_all<Db: InboxDatabase>(
    admin: &Admin<Db, Operator>,
    change: &Reassignment,
) -> Result<(), AdminError> {
    let (filter, text, id) = (&Filter::new(), "", 0_i64);
    let request = RerunRequest::new(text, text);
    admin.accept_ids(text, text).await?;
    admin.accept_lost_partitions(text, None).await?;
    admin.clear_missed(text).await?;
    admin.close_breaker(text).await?;
    admin.create_partitions(Duration::ZERO).await?;
    admin.erase(filter).await?;
    admin.pause(text).await?;
    admin.purge(filter, drop).await?;
    admin.reset_durability(text).await?;
    admin.reset_retention(text).await?;
    admin.release_claims(text).await?;
    admin.accept_position(text).await?;
    admin.end_hold(text, None).await?;
    #[cfg(feature = "cron")]
    {
        admin.schedules().await?;
        admin.run_schedule(text, text, None).await?;
    }
    admin.count_kept(&super::Retirement::new(text)).await?;
    admin.retire(&super::Retirement::new(text)).await?;
    admin.resume(text).await?;
    admin.start_partitioning(text).await?;

    let letters = admin.dead_letters();
    letters.discard(id).await?;
    letters.discard_all(filter, drop).await?;
    letters.force_replay(id).await?;
    letters.force_replay_all(filter, drop).await?;
    letters.forget(id).await?;
    letters.forget_all(filter, drop).await?;
    letters.replay(id).await?;
    letters.replay_all(filter, drop).await?;

    let messages = admin.messages();
    messages.dead_letter(id).await?;
    messages.dead_letter_all(filter, drop).await?;
    messages.reassign(change).await?;
    messages.rerun(filter, request, drop).await?;
    messages.resume(id).await?;
    messages.retry_now(filter, drop).await?;
    messages.skip(id).await?;

    let outbox = admin.outbox();
    outbox.accept_broker(text).await?;
    outbox.cancel_resend(None).await?;
    outbox.discard(id).await?;
    outbox.redirect(text, text).await?;
    outbox.resend(filter, drop).await?;
    outbox.reset_durability().await?;
    outbox.reset_retention().await?;
    outbox.retry(id).await?;
    outbox.retry_all(filter).await?;
    Ok(())
}
