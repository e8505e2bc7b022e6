//! `--dashboard`: keeps an inbox running and serves the dashboard.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use inbox_runtime::admin::Admin;
use inbox_runtime::{BoxError, Dashboard, InboxBuilder, Tables, shutdown_signal};
use sqlx::{Sqlite, SqlitePool};
use tokio::net::TcpListener;

use crate::screen::Screen;

pub(crate) async fn show(
    inbox: InboxBuilder<Sqlite>,
    pool: SqlitePool,
    file: &Path,
    screen: &Screen,
) -> Result<(), BoxError> {
    let inbox = inbox
        .report_interval(Duration::from_millis(500))
        .build()
        .await?;
    let dashboard = Dashboard::new(Admin::open(pool, &Tables::default()).await?)
        .allow_changes(|_| Some("you".to_owned()));
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, 7878)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
    };
    screen.line(&format!(
        "\nThe handler now treats a negative amount as a refund. \
         Find order-09 among the dead letters and replay it.\n\n  \
         in a browser:    http://{}/\n  \
         in a terminal:   cargo install --path inbox-runtime --features cli\n                   \
         export DATABASE_URL='sqlite:{}'\n                   \
         inbox status\n\n\
         Press Ctrl-C to stop.",
        listener.local_addr()?,
        std::path::absolute(file)?.display(),
    ));
    let (served, _) = tokio::join!(
        dashboard.serve(listener, shutdown_signal()),
        inbox.run_until(shutdown_signal())
    );
    Ok(served?)
}
