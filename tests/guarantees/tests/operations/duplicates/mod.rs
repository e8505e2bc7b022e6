//! A claim is still there, and is found, when it is needed much later or after a deploy.

mod holds;
mod renames;
mod ticks;

use std::time::Duration;

use inbox_guarantees::{Sandbox, TestDatabase};
use inbox_runtime::admin::Filter;

const DAY: Duration = Duration::from_hours(24);

fn days_ago<Db: TestDatabase>(days: i64) -> String {
    Db::in_seconds(-days * 86_400)
}

async fn purge<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    admin.purge(&all, drop).await.unwrap();
}

async fn claimed<Db: TestDatabase>(sandbox: &Sandbox<Db>, consumer: &str) -> Vec<String> {
    let select = format!(
        "SELECT message_id FROM inbox_processed_messages WHERE consumer_name = '{consumer}' ORDER BY message_id"
    );
    sandbox.texts(&select).await
}
