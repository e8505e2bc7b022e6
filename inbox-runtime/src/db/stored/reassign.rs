//! Changes the source, type or consumer of waiting messages at an operator's request.

use std::fmt;

use super::order::Advancing;
use super::rows::{BATCH_SIZE, StoredRows};
use super::unidentified::Recipients;
use super::waiting::IS_WAITING;
use crate::db::dialect::has_id;
use crate::db::driver::{Query, Row};
use crate::db::placeholder;

/// The waiting messages that [`Messages::reassign`](crate::admin::Messages::reassign) moves, and where they go.
///
/// # Examples
///
/// ```
/// use inbox_runtime::admin::Reassignment;
///
/// let own_queue = Reassignment::new("billing", "orders").to_source("invoices");
/// let renamed_type = Reassignment::new("billing", "orders").message_type("Paid").to_type("OrderPaid");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Reassignment {
    pub(crate) consumer: String,
    pub(crate) source: String,
    pub(crate) message_type: Option<String>,
    pub(crate) to_consumer: Option<String>,
    pub(crate) to_source: Option<String>,
    pub(crate) to_type: Option<String>,
}

impl Reassignment {
    /// Selects the waiting messages that `consumer` has from `source`.
    pub fn new(consumer: impl Into<String>, source: impl Into<String>) -> Self {
        Self {
            consumer: consumer.into(),
            source: source.into(),
            message_type: None,
            to_consumer: None,
            to_source: None,
            to_type: None,
        }
    }

    /// Selects only messages of this type. An empty name selects those without a type.
    pub fn message_type(mut self, name: impl Into<String>) -> Self {
        self.message_type = Some(name.into());
        self
    }

    /// Runs the messages in the handlers of another source. They keep their ids, attempts and order.
    pub fn to_source(mut self, name: impl Into<String>) -> Self {
        self.to_source = Some(name.into());
        self
    }

    /// Runs the messages in the handler of another type. Their payloads and headers do not change.
    pub fn to_type(mut self, name: impl Into<String>) -> Self {
        self.to_type = Some(name.into());
        self
    }

    /// Gives the messages to another consumer, which identifies and deduplicates them like new deliveries.
    ///
    /// They lose their attempts, their step results and their positions in their ordering keys.
    pub fn to_consumer(mut self, name: impl Into<String>) -> Self {
        self.to_consumer = Some(name.into());
        self
    }
}

impl fmt::Display for Reassignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the waiting messages of `{}` from `{}`",
            self.consumer, self.source
        )?;
        for (words, name) in [
            ("with the type", &self.message_type),
            ("to the consumer", &self.to_consumer),
            ("to the source", &self.to_source),
            ("to the type", &self.to_type),
        ] {
            if let Some(name) = name {
                write!(f, " {words} `{name}`")?;
            }
        }
        Ok(())
    }
}

impl<Db: Advancing> StoredRows<'_, Db> {
    /// Reassigns up to 1,000 rows after the id `after`, and returns their ids in ascending order.
    pub(crate) async fn reassign(
        &mut self,
        change: &Reassignment,
        after: i64,
    ) -> sqlx::Result<Vec<i64>> {
        self.lock_recipients().await?;
        self.lock_order(&change.consumer).await?;
        let select = Query::<Db>::new(format!(
            "SELECT id, recipients, ordering_key FROM {} WHERE {IS_WAITING} AND consumer_name = $1 AND source = $2 \
             AND ($3 IS NULL OR COALESCE(message_type, '') = $3) AND id > {after} ORDER BY id LIMIT {BATCH_SIZE} {}",
            self.table,
            Db::FOR_UPDATE,
        ));
        let select = select
            .id(&*change.consumer)
            .text(&*change.source)
            .text(change.message_type.as_deref());
        let rows = select.uncached().all(self.conn).await?;
        let ids: Vec<i64> = rows
            .iter()
            .map(|row| row.integer(0))
            .collect::<Result<_, _>>()?;
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET source = COALESCE($1, source), message_type = COALESCE($2, message_type) WHERE {}",
            self.table,
            has_id(ids.iter().copied()),
        ));
        let update = update
            .text(change.to_source.as_deref())
            .text(change.to_type.as_deref());
        update.uncached().execute(self.conn).await?;
        if let Some(to) = change
            .to_consumer
            .as_deref()
            .filter(|to| *to != change.consumer)
        {
            self.change_consumer(rows, &change.consumer, to).await?;
        }
        Ok(ids)
    }

    /// An id, a creation time and a key are valid only under their consumer's rules, so the rows lose theirs.
    async fn change_consumer(
        &mut self,
        rows: Vec<Row<Db>>,
        from: &str,
        to: &str,
    ) -> sqlx::Result<()> {
        let mut keys = Vec::new();
        for row in rows {
            let (id, is_unrouted) = (row.integer(0)?, !row.text(1)?.is_empty());
            keys.extend(row.optional_text(2)?);
            if is_unrouted {
                self.replace_recipient(id, from, &Recipients::from_iter([to]))
                    .await?;
                continue;
            }
            let update = Query::<Db>::new(format!(
                "UPDATE {} SET consumer_name = $1, message_id = $2, recipients = '', status = 'pending', \
                 ordering_key = NULL, created_at = NULL, rerun = NULL, lost_leases = 0, \
                 delayed_since = COALESCE(received_at, delayed_since, stored_at) WHERE id = $3",
                self.table
            ));
            update
                .id(to)
                .id(&*placeholder::of_parked())
                .integer(id)
                .execute(self.conn)
                .await?;
        }
        let keys = Vec::from_iter(keys.iter().map(String::as_str));
        self.reorder(from, &keys).await
    }
}
