//! Keeps the outbox's record up to date.
//!
//! It binds the outbox to the broker of its first relay. A relay to another broker would send the same rows there.

use std::time::Duration;

use sqlx::Pool;

use crate::connection::{STATEMENT_LIMIT, read, startup_error, with_timeout};
use crate::context::Context;
use crate::db::{InboxDatabase, RelayRow, RelayRows, Standbys};
use crate::settings::BrokerName;
use crate::wording::list;

/// The values that a process with a publisher records.
pub(super) struct DeclaredRelay {
    pub(super) retention: Option<Duration>,
    pub(super) standbys: Standbys,
}

impl DeclaredRelay {
    /// Updates the record unless it is already up to date. Returns the record as it was before.
    pub(super) async fn write<Db: InboxDatabase>(
        &self,
        cx: &Context<Db>,
    ) -> sqlx::Result<RelayRow> {
        // The longer retention wins, and standbys add up.
        let merge = |record: &mut RelayRow| {
            record.retention = record.retention.max(self.retention);
            record.standbys = self.standbys.clone().union(&record.standbys);
        };
        let before = read_record::<Db>(&cx.pool, cx.session_config.statements()).await?;
        let mut merged = before.clone();
        merge(&mut merged);
        if merged != before {
            update_record(cx, merge).await?;
        }
        Ok(before)
    }
}

/// Returns whether this name is already recorded, or a startup problem if the outbox belongs to another broker.
pub(crate) async fn check_broker<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
    name: &BrokerName,
    cli_options: &str,
) -> Result<bool, String> {
    let accepted = read_record::<Db>(pool, statements)
        .await
        .map(|record| record.brokers);
    compare::<Db>(accepted, name, cli_options)
}

/// Records a new name of the outbox's broker. Returns a startup problem if a relay to another one was faster.
///
/// Every list of nodes is recorded, so that all of a cluster's nodes can be replaced one after another.
pub(crate) async fn record_broker<Db: InboxDatabase>(
    cx: &Context<Db>,
    name: &BrokerName,
    cli_options: &str,
) -> Result<(), String> {
    let writing = update_record(cx, |record| {
        if name.fits(&record.brokers) && !name.is_in(&record.brokers) {
            record.brokers.push(name.as_str().to_owned());
        }
        record.brokers.clone()
    });
    compare::<Db>(writing.await, name, cli_options).map(drop)
}

async fn read_record<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<RelayRow> {
    let reading = read(pool, statements, |conn, statements| {
        Box::pin(async move { RelayRows::<Db>::new(conn, *statements).get().await })
    });
    with_timeout(STATEMENT_LIMIT, "reading the outbox's record", reading).await
}

async fn update_record<Db: InboxDatabase, T: Send>(
    cx: &Context<Db>,
    change: impl FnOnce(&mut RelayRow) -> T + Send,
) -> sqlx::Result<T> {
    let _turn = cx.write_permit().await;
    let writing = async {
        let mut session = cx.open_session().await?;
        session.begin(&cx.begin).await?;
        let result = session.relay().update(change).await?;
        session.commit().await?;
        session.release().await;
        Ok(result)
    };
    let limit = STATEMENT_LIMIT.saturating_add(cx.settings.claim_timeout);
    with_timeout(limit, "writing the outbox's record", writing).await
}

fn compare<Db: InboxDatabase>(
    accepted: sqlx::Result<Vec<String>>,
    name: &BrokerName,
    cli_options: &str,
) -> Result<bool, String> {
    let accepted = accepted.map_err(|error| {
        format!(
            "the outbox's broker cannot be checked: {}",
            startup_error::<Db>(&error)
        )
    })?;
    if name.fits(&accepted) {
        return Ok(name.is_in(&accepted));
    }
    let name = name.as_str();
    Err(format!(
        "the relay sends to `{name}`, but the outbox belongs to {}, so messages could reach the wrong broker. Which is \
         true?\n  \
         The address is wrong: correct it\n  \
         This is another service, which has never used these tables: give it its own with `.tables(..)`\n  \
         The broker has moved: run\n    inbox outbox accept-broker '{name}'{cli_options}",
        list(accepted.iter().map(String::as_str))
    ))
}
