//! Calls every method of the test kit, so that [`precompiled`](crate::precompiled) has an instance of each. It never
//! runs.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use inbox_core::Envelope;
use sqlx::Pool;

use super::TestInbox;
use crate::db::InboxDatabase;

pub(crate) fn call_all<Db: InboxDatabase>(
    pool: Pool<Db>,
    message: Envelope,
) -> LocalBoxFuture<'static, ()> {
    async move {
        let inbox = TestInbox::start(&pool, |builder| builder).await;
        inbox.advance(std::time::Duration::ZERO).await;
        inbox.consumers_of(&message).await;
        inbox.deliver(message.clone()).await;
        inbox.published().await;
        let mut checks = inbox.checks(|_| message.clone(), async || Ok(0));
        checks.all().await;
        let messages = |_| [message.clone()];
        inbox.check_every_order(messages, async |_| Ok(())).await;
    }
    .boxed_local()
}
