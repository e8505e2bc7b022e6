//! Compiles the generic runtime for each database once, for all test programs.

use inbox_runtime::{InboxBuilder, InboxDatabase};
use sqlx::{MySql, Postgres, Sqlite};

use crate::running::Running;

/// Never called. A build without optimisation reuses the instances of generic code that a dependency has.
pub fn instantiate(
    postgres: InboxBuilder<Postgres>,
    mysql: InboxBuilder<MySql>,
    sqlite: InboxBuilder<Sqlite>,
) {
    run(postgres);
    run(mysql);
    run(sqlite);
}

fn run<Db: InboxDatabase>(builder: InboxBuilder<Db>) {
    tokio::runtime::Handle::current().block_on(async {
        Running::start(builder.build().await.unwrap()).stop().await;
    });
}
