//! `--dashboard`: serves the dashboard while the shop goes through a bad deploy and its fix.

use std::future::pending;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use inbox_console::{Access, Dashboard};
use inbox_runtime::admin::Admin;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::schema::Tables;
use inbox_runtime::{BoxError, shutdown_signal};
use sqlx::SqlitePool;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::screen::Screen;
use crate::{Version, shop};

/// How long the first version runs, which shows what normal looks like.
const BEFORE_INCIDENT: Duration = Duration::from_secs(15);

/// Keeps a forgotten demo from filling the disk.
const TIME_LIMIT: Duration = Duration::from_hours(1);

const INCIDENT: &str = "
Version 2 is deployed. It accepts the refunds that version 1 rejected. You are on call:

  1. One customer no longer earns points. Find the blocked key, and resume it.
  2. Billing has dead letters. Replay the refunds, and discard the invalid orders.
  3. Parcels will soon be late. Find out why, then press Enter here to deploy the fix.";

pub(crate) async fn show(pool: SqlitePool, file: &Path, screen: &Screen) -> Result<(), BoxError> {
    sqlx::raw_sql(shop::SCHEMA).execute(&pool).await?;
    let admin = Admin::open(pool.clone(), &Tables::default()).await?;
    // It listens only on localhost.
    let dashboard = Dashboard::new(admin, |_| Access::Change("you".to_owned()));
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, 7878)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
    };
    screen.line(&format!(
        "\nThe shop now takes ten orders per second, for an hour or until you press Ctrl-C. Watch it:\n\n  \
         in a browser:    http://{}/\n  \
         in a terminal:   cargo install --path inbox-runtime/console --features cli --debug\n                   \
         export DATABASE_URL='sqlite:{}'\n                   \
         inbox status --watch",
        listener.local_addr()?,
        std::path::absolute(file)?.display(),
    ));

    let (broker, stop) = (MemoryBroker::new(), CancellationToken::new());
    let traffic = async {
        tokio::select! {
            _ = timeout(TIME_LIMIT, shop::place_orders(&broker)) => {}
            () = shutdown_signal() => {}
        }
        stop.cancel();
        Ok(())
    };
    let serving = async {
        Ok(dashboard
            .serve(listener, stop.clone().cancelled_owned())
            .await?)
    };
    tokio::try_join!(
        deploy_each_version(&pool, &broker, &stop, screen),
        traffic,
        serving
    )?;
    Ok(())
}

async fn deploy_each_version(
    pool: &SqlitePool,
    broker: &MemoryBroker,
    stop: &CancellationToken,
    screen: &Screen,
) -> Result<(), BoxError> {
    for version in [Version::First, Version::WithRefunds, Version::Fixed] {
        let inbox = shop::service(pool, broker, version).build().await?;
        let replaced = stop.run_until_cancelled(until_next_deploy(version, screen));
        inbox
            .run_until(async {
                replaced.await;
            })
            .await;
        if stop.is_cancelled() {
            break;
        }
    }
    Ok(())
}

async fn until_next_deploy(version: Version, screen: &Screen) {
    match version {
        Version::First => {
            screen.line(&format!(
                "\nVersion 1 is running. The next deploy is in {BEFORE_INCIDENT:?}."
            ));
            sleep(BEFORE_INCIDENT).await;
        }
        Version::WithRefunds => {
            screen.line(INCIDENT);
            enter_key().await;
        }
        Version::Fixed => {
            screen.line("Version 3 is deployed, with the carrier's fast endpoint. Watch `shipping` catch up.");
            pending().await
        }
    }
}

/// Waits for a line on standard input, and forever if that is closed.
async fn enter_key() {
    let (sender, read) = oneshot::channel();
    // Unlike tokio's `stdin`, a detached thread does not keep the program from exiting.
    std::thread::spawn(move || sender.send(std::io::stdin().lines().next()));
    if !matches!(read.await, Ok(Some(Ok(_)))) {
        pending().await
    }
}
