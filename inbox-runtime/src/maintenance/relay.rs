//! Keeps the outbox's record up to date.
//!
//! It binds the outbox to the broker of its first relay. A relay to another broker would send the same rows there.

use std::time::Duration;

use inbox_core::__private::with_causes;
use sqlx::Pool;

use crate::connection::{STATEMENT_LIMIT, read, with_timeout};
use crate::context::Context;
use crate::db::{InboxDatabase, RelayRow, RelayRows, Standbys};
use crate::wording::list;

/// The values that a process with a relay records.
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
        let before = read_record::<Db>(&cx.pool, cx.session_config.statements()).await?;
        if self.merged_into(&before) != before {
            update_record(cx, |record| *record = self.merged_into(record)).await?;
        }
        Ok(before)
    }

    /// Keeps the longer retention, and adds the standbys.
    fn merged_into(&self, record: &RelayRow) -> RelayRow {
        RelayRow {
            brokers: record.brokers.clone(),
            retention: self.retention.max(record.retention),
            standbys: self.standbys.clone().union(&record.standbys),
        }
    }
}

/// Returns `true` if the outbox belongs to this broker, `false` if it has none yet, and otherwise a startup problem.
pub(crate) async fn check_broker<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
    name: &str,
    cli_options: &str,
) -> Result<bool, String> {
    let accepted = read_record::<Db>(pool, statements)
        .await
        .map(|record| record.brokers);
    compare(accepted, name, cli_options)
}

/// Records the outbox's first broker. Returns a startup problem if a relay to another one was faster.
pub(crate) async fn record_broker<Db: InboxDatabase>(
    cx: &Context<Db>,
    name: &str,
    cli_options: &str,
) -> Result<(), String> {
    let writing = update_record(cx, |record| {
        if record.brokers.is_empty() {
            record.brokers.push(name.to_owned());
        }
        record.brokers.clone()
    });
    compare(writing.await, name, cli_options).map(drop)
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

async fn update_record<Db: InboxDatabase, T>(
    cx: &Context<Db>,
    change: impl FnOnce(&mut RelayRow) -> T,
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
    with_timeout(limit, "writing the outbox's record", Box::pin(writing)).await
}

fn compare(
    accepted: sqlx::Result<Vec<String>>,
    name: &str,
    cli_options: &str,
) -> Result<bool, String> {
    let accepted = accepted.map_err(|error| {
        format!(
            "the outbox's broker cannot be checked: {}",
            with_causes(&error)
        )
    })?;
    if accepted.is_empty() || accepted.iter().any(|one| one == name) {
        return Ok(!accepted.is_empty());
    }
    Err(format!(
        "the relay sends to `{name}`, but the outbox belongs to {}, so messages could reach the wrong broker; give \
         each service its own `.tables(..)`, or, if the broker has moved, run: inbox outbox accept-broker \
         '{name}'{cli_options}",
        list(accepted.iter().map(String::as_str))
    ))
}
