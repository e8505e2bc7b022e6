#![allow(dead_code)]

use inbox_runtime::Inbox;
use sqlx::Postgres;

async fn serve(inbox: Inbox<Postgres>) {
    inbox.run().await;
}

fn main() {}
