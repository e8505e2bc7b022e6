//! Retires subscriptions, so that their messages are no longer kept.

use std::collections::BTreeSet;

use super::transaction::BATCH_PAUSE;
use super::{Admin, AdminError, CanChange, Role};
use crate::db::{
    BuildRecord, BuildRecords, BuildRows, InboxDatabase, KeptRows, RecordedSubscription,
};
use crate::wording::list;

const BATCH_SIZE: usize = 500;

/// The subscriptions of one consumer that [`Admin::retire`] ends. By default, it selects all of them.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::Retirement;
/// let refunds = Retirement::new("billing").source("orders").message_type("OrderRefunded");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Retirement {
    consumer: String,
    source: Option<String>,
    message_type: Option<String>,
}

impl Retirement {
    /// Selects all subscriptions of a consumer.
    pub fn new(consumer: impl Into<String>) -> Self {
        Self {
            consumer: consumer.into(),
            source: None,
            message_type: None,
        }
    }

    /// Selects only those to this source, by the name that it had in the consumer's build.
    pub fn source(mut self, name: impl Into<String>) -> Self {
        self.source = Some(name.into());
        self
    }

    /// Selects only those that name this type in `on`. As in the manifest, `*` stands for a handler without `on`.
    pub fn message_type(mut self, name: impl Into<String>) -> Self {
        self.message_type = Some(name.into());
        self
    }

    fn selects(&self, source: &str, subscription: &RecordedSubscription) -> bool {
        let message_type = subscription.message_type.as_deref().unwrap_or("*");
        subscription.consumer == self.consumer
            && self.source.as_ref().is_none_or(|it| it == source)
            && self
                .message_type
                .as_ref()
                .is_none_or(|it| it == message_type)
    }

    fn apply(&self, record: &BuildRecord) -> BuildRecord {
        let mut record = record.clone();
        record
            .subscriptions
            .retain(|it| !self.selects(&record.source, it));
        record
    }

    /// Returns `true` if the rows are selected, and no remaining subscription takes them.
    ///
    /// That includes one to another source with the `scope` of theirs, whose copies have been dropped as duplicates.
    fn deletes(&self, rows: &KeptRows, scope: Option<&str>, records: &BuildRecords) -> bool {
        let message_type = rows.message_type.as_deref();
        let is_taken = |build: &BuildRecord| {
            let mut takers = build
                .takers(message_type)
                .filter(|it| !self.selects(&build.source, it));
            takers.any(|it| {
                it.consumer == self.consumer
                    && (build.source == rows.source
                        || (rows.has_id && it.scope.as_deref() == scope))
            })
        };
        self.source.as_ref().is_none_or(|it| *it == rows.source)
            && self
                .message_type
                .as_deref()
                .is_none_or(|it| it == "*" || Some(it) == message_type)
            && !records.by_name.values().any(is_taken)
    }
}

/// Names the subscriptions, as in "the subscriptions of consumer `billing` to the source `orders`".
impl std::fmt::Display for Retirement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the subscriptions of consumer `{}`", self.consumer)?;
        if let Some(source) = &self.source {
            write!(f, " to the source `{source}`")?;
        }
        match self.message_type.as_deref() {
            Some("*") => f.write_str(" that have no `on`"),
            Some(name) => write!(f, " for the type `{name}`"),
            None => Ok(()),
        }
    }
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Counts the kept messages that [`retire`](Self::retire) would delete.
    ///
    /// # Errors
    ///
    /// Fails like `retire`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Retirement};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// println!("{} messages wait for `mail`", admin.count_kept(&Retirement::new("mail")).await?);
    /// # Ok(()) }
    /// ```
    pub async fn count_kept(&self, retirement: &Retirement) -> Result<u64, AdminError> {
        Ok(self
            .kept_rows(retirement)
            .await?
            .iter()
            .map(|it| it.count)
            .sum())
    }

    /// Retires subscriptions, and deletes the messages that were
    /// [kept](crate::guide::deploying#adding-and-removing-subscriptions) for them. Returns the number of those.
    ///
    /// It changes no claim, dead letter, or message that the consumer's own processes have stored or tried. You can call
    /// it before the deploy that removes the subscriptions. Running processes that have them still run their messages,
    /// and a new start of such a process brings them back. If it stops early, call it again.
    ///
    /// If the consumer takes the same ids from another source, the messages stay, so that you can
    /// [reassign](super::Messages::reassign) them.
    ///
    /// # Errors
    ///
    /// Returns an error if the consumer does not exist, if its recorded subscriptions have no such source or type, or if a
    /// statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError, Retirement};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// let deleted = admin.as_operator("ada").retire(&Retirement::new("mail")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn retire(&self, retirement: &Retirement) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        let consumer = &retirement.consumer;
        let work = async {
            self.kept_rows(retirement).await?;
            let retiring = self.write("the subscription", |session, _| {
                Box::pin(async move {
                    let mut records = session.builds().locked().await?;
                    // Processes keep messages under this lock, so none is kept after this transaction.
                    session.messages().lock_order(consumer).await?;
                    let now = session.now().await?;
                    for (name, before) in records.by_name.clone() {
                        let after = retirement.apply(&before);
                        if after != before {
                            session.builds().put(&mut records, &name, after).await?;
                            session
                                .marks()
                                .end_schedules(&before.source, consumer, now)
                                .await?;
                        }
                    }
                    Ok(())
                })
            });
            retiring.await?;
            let mut deleted = 0;
            for rows in &self.kept_rows(retirement).await? {
                deleted += self.delete_kept(consumer, rows).await?;
            }
            Ok(deleted)
        };
        let action = format!("retire {retirement}");
        self.audited(action, work, |count| format!("{count} deleted"))
            .await
    }

    async fn delete_kept(&self, consumer: &str, rows: &KeptRows) -> Result<u64, AdminError> {
        let (mut deleted, mut after) = (0, 0);
        loop {
            let deleting = self.write("the kept messages", move |session, _| {
                Box::pin(async move {
                    session
                        .messages()
                        .delete_kept(consumer, rows, after, BATCH_SIZE)
                        .await
                })
            });
            let Some((count, last)) = deleting.await? else {
                return Ok(deleted);
            };
            (deleted, after) = (deleted + count, last);
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }

    async fn kept_rows(&self, retirement: &Retirement) -> Result<Vec<KeptRows>, AdminError> {
        let consumer = &retirement.consumer;
        self.check_consumer(consumer).await?;
        // The id rules also have the subscriptions that were retired before.
        let rows = self.consumer_rows().await?;
        let entries = rows
            .iter()
            .filter(|it| it.name == *consumer)
            .filter_map(|it| it.routing_entries());
        let entries = Vec::from_iter(entries.flatten());
        let known = Vec::from_iter(entries.iter().map(|it| &it.subscription));
        let sources = BTreeSet::from_iter(known.iter().filter_map(|it| it.source.as_deref()));
        let types = BTreeSet::from_iter(
            known
                .iter()
                .map(|it| it.message_type.as_deref().unwrap_or("*")),
        );
        for (what, text, known) in [
            ("source", &retirement.source, sources),
            ("type", &retirement.message_type, types),
        ] {
            if let Some(text) = text.as_ref().filter(|it| !known.contains(it.as_str())) {
                return Err(AdminError::InvalidText {
                    what,
                    text: text.clone(),
                    problem: format!(
                        "the subscriptions of `{consumer}` have only {}",
                        list(known.into_iter())
                    ),
                });
            }
        }
        let records = self.read(|conn, statements| {
            Box::pin(async move { BuildRows::<Db>::new(conn, *statements).all().await })
        });
        let records = records.await?;
        let mut kept = self
            .read_messages(|rows, _| Box::pin(rows.kept(consumer)))
            .await?;
        kept.retain(|rows| {
            let rule = entries
                .iter()
                .find(|it| it.subscription.source.as_ref() == Some(&rows.source));
            retirement.deletes(rows, rule.and_then(|it| it.scope()), &records)
        });
        Ok(kept)
    }
}
