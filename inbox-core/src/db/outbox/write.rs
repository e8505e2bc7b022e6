//! Adds a message to the outbox. That takes no lock, so transactions that publish never wait for each other or a relay.

use std::time::Duration;

use crate::db::dialect::{Dialect, as_configured};
use crate::db::driver::Query;
use crate::db::stored::Aggregate;
use crate::db::stored::notify::Notifying;
use crate::message::Envelope;
use crate::tables::Tables;

/// The outbox as a writer names it.
#[derive(Debug, Clone)]
pub(crate) struct OutboxName {
    quoted: String,
    pub(crate) plain: String,
}

impl OutboxName {
    /// As start-up found it.
    pub(crate) fn resolved<Db: Dialect>(statements: &Db::Statements) -> Self {
        let tables = Db::table_names(statements);
        Self {
            quoted: tables.outbox.clone(),
            plain: tables.plain.outbox_name().to_owned(),
        }
    }

    /// As an application has named it.
    pub(crate) fn configured<Db: Dialect>(tables: &Tables) -> Self {
        Self {
            quoted: as_configured::<Db>(tables, tables.outbox_name()),
            plain: tables.outbox_name().to_owned(),
        }
    }
}

/// A row to insert.
pub(crate) struct NewRow<'a> {
    pub(crate) destination: &'a str,
    pub(crate) envelope: &'a Envelope,
    pub(crate) delay: Duration,
    pub(crate) notifies: bool,
}

pub(crate) async fn insert<Db: Notifying>(
    conn: &mut Db::Connection,
    outbox: &OutboxName,
    row: &NewRow<'_>,
) -> sqlx::Result<()> {
    let (envelope, is_delayed) = (row.envelope, !row.delay.is_zero());
    let (status, due) = match is_delayed {
        true => ("delayed", Db::now_plus("$6")),
        false => ("pending", "NULL".to_owned()),
    };
    let and_notify = row.notifies.then(|| Db::and_notify(&outbox.plain));
    // A reminder for next week must not hold up what happens until then.
    let key = envelope.key.as_deref().filter(|_| !is_delayed);
    let (key, headers) = (key.map(Aggregate::new), envelope.to_document());
    let mut insert = Query::<Db>::new(format!(
        "INSERT INTO {} (message_id, destination, ordering_key, headers, payload, status, next_attempt_at) \
         VALUES ($1, $2, $3, $4, $5, '{status}', {due}) {}",
        outbox.quoted,
        and_notify.unwrap_or_default(),
    ))
    .id(envelope.id.as_deref())
    .text(row.destination)
    .id(key.as_ref().map(Aggregate::as_str))
    .text(&*headers)
    .bytes(&envelope.payload);
    if is_delayed {
        insert = insert.integer(row.delay.as_micros());
    }
    match insert.execute(conn).await? {
        1 => Ok(()),
        _ => Err(sqlx::Error::Protocol(
            "the message was not written to the outbox (a trigger on the table?)".to_owned(),
        )),
    }
}
