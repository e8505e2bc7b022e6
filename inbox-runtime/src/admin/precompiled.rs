//! Calls every method of `Admin`, so that [`precompiled`](crate::precompiled) has an instance of each. It never runs.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use inbox_core::schema::Tables;
use sqlx::Pool;

use super::{
    Admin, AdminError, DeadLetterEntry, Filter, OutboxState, Period, Reassignment, RerunRequest,
};
use crate::db::InboxDatabase;

pub(crate) fn call_all<'a, Db: InboxDatabase>(
    pool: Pool<Db>,
    entry: &'a DeadLetterEntry,
    change: &'a Reassignment,
) -> BoxFuture<'a, Result<(), AdminError>> {
    async move {
        let (tables, filter, text, id) = (&Tables::default(), &Filter::new(), "", 0_i64);
        Admin::check(&pool, tables).await?;
        let admin = Admin::open(pool, tables).await?;
        admin.accept_ids(text, text, text).await?;
        admin.accept_lost_partitions(text, None, text).await?;
        admin.audit_log(0).await?;
        admin.clear_missed(text, text).await?;
        admin.close_breaker(text, text).await?;
        admin.consumers().await?;
        admin.count_erasable(filter).await?;
        admin.count_expired(filter).await?;
        admin.create_partitions(Duration::ZERO, text).await?;
        admin.erase(filter, text).await?;
        admin.find(filter).await?;
        admin.history(text, Period::Hour).await?;
        admin.installation().await?;
        admin.partitions().await?;
        admin.pause(text, text).await?;
        admin.purge(filter, text, drop).await?;
        admin.reset_durability(text, text).await?;
        admin.reset_retention(text, text).await?;
        admin.resume(text, text).await?;
        admin.start_partitioning(text, text).await?;
        admin.status().await?;
        admin.stopped_by_pausing(text).await?;

        let letters = admin.dead_letters();
        letters.cause_text(filter).await?;
        letters.causes(filter).await?;
        letters.discard(id, text).await?;
        letters.discard_all(filter, text, drop).await?;
        letters.entry(id).await?;
        letters.force_replay(id, text).await?;
        letters.force_replay_all(filter, text, drop).await?;
        letters.forget(id, text).await?;
        letters.forget_all(filter, text, drop).await?;
        letters.is_processed(entry).await?;
        letters.replay(id, text).await?;
        letters.replay_all(filter, text, drop).await?;

        let (messages, request) = (admin.messages(), RerunRequest::new(text, text, text));
        messages.count_processed(filter).await?;
        messages.dead_letter(id, text).await?;
        messages.processed(filter).await?;
        messages.reassign(change, text).await?;
        messages.rerun(filter, request, drop).await?;
        messages.resume(id, text).await?;
        messages.retry_now(filter, text, drop).await?;
        messages.skip(id, text).await?;
        messages.waiting(filter).await?;

        let outbox = admin.outbox();
        outbox.accept_broker(text, text).await?;
        outbox.cancel_resend(None, text).await?;
        outbox.count_unsent(text).await?;
        outbox.discard(id, text).await?;
        outbox.get(id).await?;
        outbox.list(OutboxState::Dead, filter).await?;
        outbox.redirect(text, text, text).await?;
        outbox.resend(filter, text, drop).await?;
        outbox.reset_durability(text).await?;
        outbox.reset_retention(text).await?;
        outbox.retry(id, text).await?;
        outbox.retry_all(text).await?;
        outbox.size().await?;
        outbox.unsubscribe(text, text, None, text).await?;
        Ok(())
    }
    .boxed()
}
