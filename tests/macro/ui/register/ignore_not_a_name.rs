#![allow(dead_code)]

use inbox_runtime::InboxBuilder;
use sqlx::Postgres;

struct OrderViewed;

fn configure(builder: InboxBuilder<Postgres>) -> InboxBuilder<Postgres> {
    builder.ignore(OrderViewed)
}

fn main() {}
