//! Changes the source or the type of waiting messages at an operator's request.
//!
//! A message keeps its consumer, to which its claim, steps, idempotency keys, hook and order all belong.

use std::fmt;

use super::batch::MAX_ROWS;
use crate::db::database::Storing;
use crate::db::driver::dialect::has_id;
use crate::db::driver::query::Query;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::status::MessageStatus::Processing;
use crate::db::values::status::{IS_CLAIMED, IS_WAITING};

/// The waiting messages that [`Messages::reassign`](crate::admin::Messages::reassign) moves, and where they go.
///
/// They always keep their consumer, even if you have [renamed it](crate::guide::renaming).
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
    ///
    /// A message that has yet to be identified becomes a delivery from that source. It moves only if both sources have
    /// the same id rule, because it might otherwise miss the claim of a copy.
    pub fn to_source(mut self, name: impl Into<String>) -> Self {
        self.to_source = Some(name.into());
        self
    }

    /// Runs the messages in the handler of another type. Their payloads and headers do not change.
    ///
    /// This has no effect on a message that has yet to be routed, because its type is read when it runs.
    pub fn to_type(mut self, name: impl Into<String>) -> Self {
        self.to_type = Some(name.into());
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

/// The result of [`Messages::reassign`](crate::admin::Messages::reassign). The `Display` output is a one-line summary.
///
/// # Examples
///
/// ```
/// # fn example(report: inbox_runtime::admin::ReassignReport) {
/// println!("{} moved, {} left", report.moved, report.left);
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReassignReport {
    /// The number of messages that were moved.
    pub moved: u64,
    /// The number of messages that were left, because they have no id yet, and the new source would read another one.
    ///
    /// Finish them with a version that still has their handler, or [dead-letter](crate::admin::Messages::dead_letter)
    /// them.
    pub left: u64,
    /// The number of messages that were not examined, because a running or a killed process holds their leases.
    pub leased: u64,
}

impl fmt::Display for ReassignReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} reassigned", self.moved)?;
        if self.leased > 0 {
            write!(
                f,
                "; {} leased by a running or a killed process, so repeat this command when their leases have ended",
                self.leased
            )?;
        }
        if self.left > 0 {
            write!(
                f,
                "; {} left, because they have no id yet, and the new source would give them another one, so start a \
                 version that has the old source, or dead-letter them",
                self.left
            )?;
        }
        Ok(())
    }
}

impl Reassignment {
    /// Builds a query for the rows that this selects. `sql` gets their condition.
    fn query<Db: Storing>(&self, sql: impl FnOnce(&str) -> String) -> Query<'_, Db> {
        let [message_type, source] = ["COALESCE(message_type, '')", "source"].map(Db::exact);
        let matches =
            format!("consumer_name = $1 AND ($2 IS NULL OR {message_type} = $2) AND {source} = $3");
        Query::new(sql(&matches))
            .id(&*self.consumer)
            .id(self.message_type.as_deref())
            .id(&*self.source)
            .uncached()
    }
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Reassigns a batch of rows after the id `after`. Also returns the last id examined.
    ///
    /// `has_same_ids` says whether the new source identifies a message as the old one does.
    pub(crate) async fn reassign(
        &mut self,
        change: &Reassignment,
        has_same_ids: bool,
        after: i64,
    ) -> sqlx::Result<(ReassignReport, Option<i64>)> {
        self.lock_order(&change.consumer).await?;
        let select = change.query::<Db>(|matches| {
            format!(
                "SELECT id, message_id FROM {} WHERE {IS_WAITING} AND {matches} AND id > {after} \
                 ORDER BY id LIMIT {MAX_ROWS} {}",
                self.table,
                Db::FOR_UPDATE,
            )
        });
        let (mut report, mut moved, mut last) = (ReassignReport::default(), Vec::new(), None);
        for row in select.all(self.conn).await? {
            let id = *last.insert(row.integer(0)?);
            match has_same_ids || row.optional_text(1)?.is_some() {
                true => moved.push(id),
                false => report.left += 1,
            }
        }
        report.moved = moved.len() as u64;
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET source = COALESCE($1, source), message_type = COALESCE($2, message_type) WHERE {}",
            self.table,
            has_id(moved),
        ));
        let update = update
            .text(change.to_source.as_deref())
            .text(change.to_type.as_deref());
        update.uncached().execute(self.conn).await?;
        Ok((report, last))
    }

    /// Counts the rows that a reassignment would select if they were not leased.
    pub(crate) async fn count_leased(&mut self, change: &Reassignment) -> sqlx::Result<u64> {
        let select = change.query::<Db>(|matches| {
            format!(
                "SELECT count(*) FROM {} WHERE {IS_CLAIMED} AND status = {Processing} AND {matches}",
                self.table
            )
        });
        select.one(self.conn).await?.integer(0)
    }
}
