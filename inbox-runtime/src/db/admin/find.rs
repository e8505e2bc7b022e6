//! Collects the rows of a message from all tables. Claims are read separately, because they may be on other nodes.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use inbox_core::__internal::StoredId;

use super::waiting::waiting_state;
use crate::db::driver::dialect::{Dialect, list};
use crate::db::driver::query::{Query, Row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::tables::erase::{
    IS_NOT_ERASED, outbox_by_cause, outbox_tenants, with_local_messages,
};
use crate::db::tables::filter::{Filter, MAX_ID_RANGES};
use crate::db::tables::stored::IS_REPLAY_OF_LETTER;
use crate::db::tables::stored::heads::head_message;
use crate::db::values::letter_status::{IS_CLOSED_LETTER, IS_DISCARDED};
use crate::db::values::status::MessageStatus::{Dead, Done, Pending, Processing, Stopped};
use crate::db::values::status::OutboxStatus::Sent;
use crate::db::values::status::{IS_OVER, IS_WAITING, MessageStatus};
use crate::db::values::tenant::without_tenant;
use crate::db::values::waiting_state::WaitingState;

/// A message that has begun a step counts as abandoned after this long without another step or attempt. Otherwise, the
/// data of a message that is never sent again could not be erased.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);

/// The number of messages whose claims one query looks for.
const CLAIMS_PER_QUERY: usize = 1000;

/// One fact about a message, such as its claim, a dead letter, a step, or a message that it published.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{MessageRecord, RecordKind};
/// # fn example(records: Vec<MessageRecord>) {
/// let is_processed = records.iter().any(|record| record.kind == RecordKind::Processed);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct MessageRecord {
    /// What happened to the message.
    #[serde(flatten)]
    pub kind: RecordKind,
    /// When it happened, or when a waiting message is due.
    #[serde(with = "crate::serde_time")]
    pub time: SystemTime,
    /// The message id. Only a dead letter can lack one.
    pub message_id: Option<String>,
    /// The message's tenant, if it has one.
    pub tenant: Option<String>,
    /// The consumer, or `None` for a published message and for one that was not routed.
    pub consumer: Option<String>,
    /// The row id that actions on a waiting message, a dead letter or an outbox message take.
    pub id: Option<i64>,
    /// The message type.
    #[serde(rename = "type")]
    pub message_type: Option<String>,
    /// The correlation id of a processed message.
    pub correlation_id: Option<String>,
    /// A dead letter's reason, a step's name, a published message's destination, or the id of the message that holds up
    /// a waiting message's ordering key.
    pub detail: Option<String>,
    /// The id of a published message.
    pub published_id: Option<String>,
    /// The error from the last attempt.
    pub failure: Option<String>,
    /// Whether the payload or step result was [erased](crate::admin::Admin::erase).
    pub is_erased: bool,
}

/// The meaning of a [`MessageRecord`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{MessageRecord, RecordKind};
/// # fn example(record: MessageRecord) {
/// if let RecordKind::Waiting(reason) = record.kind {
///     println!("waiting: {reason:?}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
#[serde(rename_all = "snake_case", tag = "state", content = "waiting_state")]
pub enum RecordKind {
    /// The consumer has committed its claim.
    Processed,
    /// The message was processed in stored mode, and its row is kept for reruns.
    Retained,
    /// The message is waiting in the database.
    Waiting(WaitingState),
    /// A worker has leased the message.
    Running,
    /// An attempt failed or never finished, and none has succeeded since.
    Attempted,
    /// The message is an open dead letter.
    DeadLettered,
    /// The message was dead-lettered and blocks its ordering key.
    Blocking,
    /// The message's dead letter was replayed.
    Replayed,
    /// The message's dead letter was discarded.
    Discarded,
    /// An external call has started, and has no result yet.
    StepStarted,
    /// An external call has returned its result.
    StepCompleted,
    /// The handler published a message that is still in the outbox.
    Unsent,
    /// The handler published a message, and the broker has confirmed it.
    Sent,
}

/// The SQL expressions that turn the rows of one table into records.
#[derive(Clone, Copy)]
struct Select<'a> {
    from: &'a str,
    /// Whether the search includes the local messages that a matching message has published.
    follows_causes: bool,
    condition: &'a str,
    kind: &'a str,
    time: &'a str,
    /// One expression or a list. A filter matches any of them, and the first that is not NULL is shown.
    tenant: &'a str,
    consumer: &'a str,
    id: &'a str,
    message_type: &'a str,
    correlation_id: &'a str,
    detail: &'a str,
    published_id: &'a str,
    failure: &'a str,
    has_content: &'a str,
}

impl<'a> Select<'a> {
    const fn new<Db: Dialect>(from: &'a str, kind: &'a str, time: &'a str) -> Self {
        Self {
            from,
            follows_causes: false,
            condition: "TRUE",
            kind,
            time,
            tenant: Db::TENANT_OF_ID,
            consumer: "consumer_name",
            id: "NULL",
            message_type: "NULL",
            correlation_id: "NULL",
            detail: "NULL",
            published_id: "NULL",
            failure: "NULL",
            has_content: "TRUE",
        }
    }
}

/// A search on one connection. It takes no locks.
pub(crate) struct Search<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    tables: &'c TableNames,
    filter: &'c Filter,
    records: Vec<MessageRecord>,
}

impl<'c, Db: Dialect> Search<'c, Db> {
    pub(crate) fn new(
        conn: &'c mut Db::Connection,
        statements: &'c Db::Statements,
        filter: &'c Filter,
    ) -> Self {
        Self {
            conn,
            tables: Db::table_names(statements),
            filter,
            records: Vec::new(),
        }
    }

    /// Reads the tables in the order in which a message passes through them, so that it is found while it moves on.
    pub(crate) async fn all(mut self) -> sqlx::Result<Vec<MessageRecord>> {
        self.attempts().await?;
        self.steps("TRUE").await?;
        self.messages(&format!("status <> {Dead}")).await?;
        self.dead_letters("TRUE").await?;
        if Db::HAS_PARTITIONS {
            // Until a partition is indexed by id, reading its primary key takes half as long as reading its rows.
            run::<Db>(self.conn, Db::BY_INDEX.join("; ")).await?;
            self.claims(&self.tables.partitioned).await?;
        }
        self.claims(&self.tables.processed).await?;
        self.outbox("TRUE").await?;
        Ok(self.records)
    }

    /// Returns the rows that still need their payload or their result.
    pub(crate) async fn unfinished(mut self) -> sqlx::Result<Vec<MessageRecord>> {
        let begun = self.begun_elsewhere().await?;
        let shown = begun
            .iter()
            .take(self.filter.page_size() as usize)
            .map(|(id, consumer)| {
                let [id, consumer] = [id, consumer].map(|it| Db::text_literal(it));
                format!("message_id = {id} AND consumer_name = {consumer}")
            });
        if !begun.is_empty() {
            self.steps(&format!("({})", Vec::from_iter(shown).join(" OR ")))
                .await?;
        }
        self.messages(&format!("NOT ({IS_OVER})")).await?;
        self.dead_letters(&format!("NOT ({IS_CLOSED_LETTER})"))
            .await?;
        self.outbox(&format!("status <> {Sent}")).await?;
        Ok(self.records)
    }

    /// Returns the id and consumer of each message that has begun a step, and is running or waits for its retry outside
    /// the database: at a broker, or with a caller of `process`. Its next attempt needs the step's result.
    async fn begun_elsewhere(&mut self) -> sqlx::Result<BTreeSet<(String, String)>> {
        let tables = self.tables;
        let since = Db::now_plus(&format!("(-{})", ABANDONED_AFTER.as_micros()));
        let [attempts, letters, messages] = [&tables.attempts, &tables.dead_letters, &tables.messages].map(|table| {
            format!(
                "SELECT 1 FROM {table} AS other \
                 WHERE other.message_id = begun.message_id AND other.consumer_name = begun.consumer_name"
            )
        });
        let recent = self.filter.query::<Db>(Db::TENANT_OF_ID, |matches| {
            format!(
                "SELECT message_id, consumer_name FROM {} AS begun WHERE TRUE{matches} \
                 AND (begun.written_at > {since} OR EXISTS ({attempts} AND other.last_failed_at > {since})) \
                 AND NOT EXISTS ({letters}) AND NOT EXISTS ({messages})",
                tables.steps
            )
        });
        let key_of = |row: &Row<Db>| Ok::<_, sqlx::Error>((row.text(0)?, row.text(1)?));
        let rows = recent.all(self.conn).await?;
        let mut begun: BTreeSet<_> = rows.iter().map(key_of).collect::<Result<_, _>>()?;
        let mut claims = vec![&tables.processed];
        claims.extend(Db::HAS_PARTITIONS.then_some(&tables.partitioned));
        for table in claims {
            let ids = Vec::from_iter(begun.iter().map(|(id, _)| id.clone()));
            for ids in ids.chunks(CLAIMS_PER_QUERY) {
                let select = Query::<Db>::new(format!(
                    "SELECT message_id, consumer_name FROM {table} WHERE message_id IN ({})",
                    list(1..=ids.len(), |n| format!("${n}"))
                ));
                let select = ids.iter().map(String::as_str).fold(select, Query::id);
                for row in select.uncached().all(self.conn).await? {
                    begun.remove(&key_of(&row)?);
                }
            }
        }
        Ok(begun)
    }

    async fn attempts(&mut self) -> sqlx::Result<()> {
        let attempts = Select {
            condition: "attempts + starts > 0",
            failure: "last_failure",
            ..Select::new::<Db>(&self.tables.attempts, "'attempted'", "last_failed_at")
        };
        self.add(attempts).await
    }

    async fn steps(&mut self, condition: &str) -> sqlx::Result<()> {
        let kind = "CASE WHEN result IS NULL THEN 'started' ELSE 'completed' END";
        let steps = Select {
            condition,
            detail: "step",
            has_content: "length(result) > 0",
            ..Select::new::<Db>(&self.tables.steps, kind, "written_at")
        };
        self.add(steps).await
    }

    async fn messages(&mut self, condition: &str) -> sqlx::Result<()> {
        let (messages, letters) = (&self.tables.messages, &self.tables.dead_letters);
        let why = waiting_state::<Db>(self.tables);
        let kind = format!("CASE WHEN {IS_WAITING} THEN {why} ELSE status END");
        let time =
            &format!("CASE WHEN status = {Processing} THEN claimed_at ELSE next_attempt_at END");
        let stored = Select {
            follows_causes: true,
            condition,
            id: "id",
            message_type: "message_type",
            detail: &head_message(messages),
            failure: &format!("CASE WHEN status = {Pending} THEN last_error END"),
            has_content: IS_NOT_ERASED,
            ..Select::new::<Db>(messages, &kind, time)
        };
        self.add(stored).await?;

        // A replayed dead letter without a claim key waits in rows without an id.
        let from = &format!(
            "(SELECT letter.message_id, letter.tenant, queued.consumer_name, letter.message_type, queued.id, \
                 queued.erased_at, queued.ordering_key, queued.status, queued.claimed_at, queued.next_attempt_at, \
                 queued.not_before, queued.last_error \
             FROM {letters} AS letter JOIN {messages} AS queued ON {IS_REPLAY_OF_LETTER}) AS unidentified"
        );
        self.add(Select {
            from,
            follows_causes: false,
            tenant: "tenant",
            ..stored
        })
        .await
    }

    async fn dead_letters(&mut self, condition: &str) -> sqlx::Result<()> {
        let kind = &format!(
            "CASE WHEN {IS_DISCARDED} THEN 'discarded' WHEN {IS_CLOSED_LETTER} THEN 'replayed' ELSE 'open' END"
        );
        let time = "COALESCE(discarded_at, replayed_at, last_failed_at)";
        let select = Select {
            follows_causes: true,
            condition,
            tenant: "tenant",
            id: "id",
            message_type: "message_type",
            detail: "reason",
            failure: "failure",
            has_content: IS_NOT_ERASED,
            ..Select::new::<Db>(&self.tables.dead_letters, kind, time)
        };
        self.add(select).await
    }

    async fn claims(&mut self, table: &str) -> sqlx::Result<()> {
        let select = Select {
            message_type: "message_type",
            correlation_id: "correlation_id",
            ..Select::new::<Db>(table, "'processed'", "received_at")
        };
        self.add(select).await
    }

    async fn outbox(&mut self, condition: &str) -> sqlx::Result<()> {
        let from = outbox_by_cause(self.tables, self.filter);
        let kind = &format!("CASE WHEN status = {Sent} THEN 'sent' ELSE 'unsent' END");
        let select = Select {
            condition,
            tenant: &outbox_tenants::<Db>(),
            consumer: "NULL",
            id: "id",
            detail: "destination",
            published_id: "published_id",
            failure: "failure",
            has_content: IS_NOT_ERASED,
            ..Select::new::<Db>(&from, kind, "COALESCE(sent_at, created_at)")
        };
        self.add(select).await?;

        if self.filter.message_ids.is_none() {
            return Ok(());
        }
        // A message is found by its own id too. No index covers that for the sent ones, so they are the last resort.
        let unsent = format!("status <> {Sent}");
        let condition = if self.records.is_empty() {
            condition
        } else {
            &unsent
        };
        self.add(Select {
            from: &self.tables.outbox,
            condition: &format!("{condition} AND caused_by <> message_id"),
            tenant: "tenant",
            published_id: "message_id",
            ..select
        })
        .await
    }

    async fn add(&mut self, select: Select<'_>) -> sqlx::Result<()> {
        let tenant = format!("COALESCE({}, NULL)", select.tenant);
        let time = Db::epoch_microseconds(select.time);
        let is_erased = format!("CASE WHEN NOT ({}) THEN 1 ELSE 0 END", select.has_content);
        let columns = [
            ("kind", select.kind),
            ("time_micros", &time),
            ("tenant", &tenant),
            ("consumer_name", select.consumer),
            ("id", select.id),
            ("message_type", select.message_type),
            ("correlation_id", select.correlation_id),
            ("detail", select.detail),
            ("published_id", select.published_id),
            ("failure", select.failure),
            ("is_erased", &is_erased),
        ]
        .map(|(name, value)| format!("{value} AS {name}"))
        .join(", ");
        let (from, condition, limit) = (select.from, select.condition, self.filter.page_size());
        let period = self.filter.period::<Db>(select.time);
        let query = self.filter.query::<Db>(select.tenant, |matches| {
            let rows = match select.follows_causes {
                true => with_local_messages::<Db>(from, self.filter, matches),
                false => format!("{from} WHERE TRUE{matches}"),
            };
            format!(
                "SELECT message_id, {columns} FROM {rows} AND {condition}{period} LIMIT {limit}"
            )
        });
        for row in query.all(self.conn).await? {
            self.records.push(record(&row)?);
        }
        Ok(())
    }
}

/// Returns those of `ids` under which the filter's consumer and tenant have received a message.
pub(crate) async fn existing_ids<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    filter: &Filter,
    ids: &[String],
) -> sqlx::Result<BTreeSet<String>> {
    let (names, mut existing) = (Db::table_names(statements), BTreeSet::new());
    let mut tables = vec![
        &names.attempts,
        &names.steps,
        &names.messages,
        &names.dead_letters,
    ];
    tables.extend(Db::HAS_PARTITIONS.then_some(&names.partitioned));
    tables.push(&names.processed);
    for ids in ids.chunks(MAX_ID_RANGES) {
        let filter = Filter {
            consumer: filter.consumer.clone(),
            tenant: filter.tenant.clone(),
            ..Filter::new().message_ids(ids)
        };
        for table in &tables {
            let query = filter.query::<Db>(Db::TENANT_OF_ID, |matches| {
                format!("SELECT message_id FROM {table} WHERE TRUE{matches}")
            });
            for row in query.all(conn).await? {
                existing.insert(StoredId::from_encoded(&row.text(0)?).id().to_owned());
            }
        }
    }
    Ok(existing)
}

fn record<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<MessageRecord> {
    let (stored_id, tenant) = (
        row.optional_text("message_id")?,
        row.optional_text("tenant")?,
    );
    let kind = match &*row.text("kind")? {
        "processed" => RecordKind::Processed,
        "attempted" => RecordKind::Attempted,
        "open" => RecordKind::DeadLettered,
        "replayed" => RecordKind::Replayed,
        "discarded" => RecordKind::Discarded,
        "started" => RecordKind::StepStarted,
        "completed" => RecordKind::StepCompleted,
        "unsent" => RecordKind::Unsent,
        "sent" => RecordKind::Sent,
        name => match MessageStatus::parse(name) {
            Some(Done) => RecordKind::Retained,
            Some(Processing) => RecordKind::Running,
            Some(Stopped) => RecordKind::Blocking,
            _ => RecordKind::Waiting(WaitingState::parse(name)),
        },
    };
    let detail = row.optional_text("detail")?.map(|detail| match kind {
        RecordKind::Waiting(_) => without_tenant(&detail, tenant.as_deref()),
        _ => detail,
    });
    Ok(MessageRecord {
        kind,
        // An imported claim may have no time.
        time: row
            .optional_time("time_micros")?
            .unwrap_or(SystemTime::UNIX_EPOCH),
        message_id: stored_id.map(|id| without_tenant(&id, tenant.as_deref())),
        tenant,
        consumer: row.optional_text("consumer_name")?,
        id: row.optional_integer("id")?,
        message_type: row.optional_text("message_type")?,
        correlation_id: row.optional_text("correlation_id")?,
        detail,
        published_id: row.optional_text("published_id")?,
        failure: row
            .optional_failure("failure")?
            .filter(|text| !text.is_empty()),
        is_erased: row.flag("is_erased")?,
    })
}
