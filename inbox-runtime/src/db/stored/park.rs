//! Parks a message of an inline handler until its next attempt.

use std::time::Duration;

use super::owners::Owners;
use super::rows::StoredRows;
use crate::db::claim::{BY_KEY, ClaimKey, IS_OPEN};
use crate::db::content::Content;
use crate::db::dialect::Dialect;
use crate::db::unrouted_id;

/// A message to store or park.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitingMessage<'a> {
    pub(crate) key: ClaimKey<'a>,
    pub(crate) source: &'a str,
    pub(crate) content: Content<'a>,
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Parks a message for `delay`. An unfinished row with the same key stays unchanged.
    pub(crate) async fn park(
        &mut self,
        message: &WaitingMessage<'_>,
        delay: Duration,
    ) -> sqlx::Result<()> {
        self.park_for(None, message, delay).await
    }

    async fn park_for(
        &mut self,
        owners: Option<&str>,
        message: &WaitingMessage<'_>,
        delay: Duration,
    ) -> sqlx::Result<()> {
        message
            .key
            .query::<Db>(Db::sql(self.statements).park.text())
            .text(message.source)
            .text(message.content.document().as_str())
            .bytes(&message.content.original.payload)
            .integer(delay.as_micros())
            .text(message.content.message_type().as_deref())
            .text(owners)
            .time(message.key.created_at)
            .execute(self.conn)
            .await
            .map_err(Db::name_sequence)?;
        Ok(())
    }

    /// Parks a message without a consumer and id for `delay`. With `only_for`, no other consumer gets it.
    pub(crate) async fn park_unidentified(
        &mut self,
        only_for: Option<&str>,
        owners: &Owners,
        source: &str,
        content: Content<'_>,
        delay: Duration,
    ) -> sqlx::Result<()> {
        let owners = match only_for {
            Some(consumer) => Owners::of([consumer], source).column(),
            None => owners.column(),
        };
        let id = unrouted_id::of_parked(only_for);
        let key = ClaimKey::new("", &id);
        self.park_for(
            owners.as_deref(),
            &WaitingMessage {
                key,
                source,
                content,
            },
            delay,
        )
        .await
    }

    /// Returns the payload of the unfinished row with this key.
    pub(crate) async fn open_payload(
        &mut self,
        key: ClaimKey<'_>,
    ) -> sqlx::Result<Option<Vec<u8>>> {
        let select = format!(
            "SELECT payload FROM {} WHERE {BY_KEY} AND {IS_OPEN}",
            self.table
        );
        let row = key.query::<Db>(select).optional(self.conn).await?;
        row.map(|row| row.bytes(0)).transpose()
    }
}
