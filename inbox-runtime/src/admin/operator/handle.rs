//! An operator's way to the tables, and what is read of them.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use inbox_core::Tables;
use sqlx::Pool;
use tokio::sync::Mutex;

use crate::admin::access::{Access, CLAIM_TIMEOUT};
use crate::admin::dead_letters::DeadLetters;
use crate::admin::error::OperatorError;
use crate::admin::outbox::Outbox;
use crate::admin::stored::StoredMessages;
use crate::db::{
    ClaimKey, DeadLetterEntry, Ended, Filed, Finding, InboxDatabase, OutboxEntry, OutboxState,
    Report, ReportRows, Requisites, Scan, Selection, Sleepers, StoredEntry, SurveyRows,
    WaitingEntry,
};
use crate::maintenance::inspect;
use crate::maintenance::reporter::measure;
use crate::maintenance::reports::Survey;
use crate::observe::Clock;

pub(crate) struct Operator<Db: InboxDatabase> {
    pub(super) access: Arc<Access<Db>>,
    pub(crate) dead_letters: DeadLetters<Db>,
    pub(crate) stored: StoredMessages<Db>,
    pub(crate) outbox: Outbox<Db>,
    /// For the times when no inbox measures the tables.
    pub(super) own_survey: Mutex<Option<(Instant, Survey)>>,
}

impl<Db: InboxDatabase> Operator<Db> {
    pub(crate) async fn open(
        pool: Pool<Db>,
        tables: &Tables,
        behind_pooler: bool,
    ) -> Result<Self, OperatorError> {
        let access = Arc::new(Access::open(pool, tables, behind_pooler).await?);
        let dead_letters = DeadLetters {
            access: Arc::clone(&access),
        };
        Ok(Self {
            stored: StoredMessages {
                dead_letters: dead_letters.clone(),
            },
            outbox: Outbox {
                access: Arc::clone(&access),
            },
            dead_letters,
            access,
            own_survey: Mutex::default(),
        })
    }

    /// What `build()` would say of the database, to an inbox with the default limits.
    pub(crate) async fn check(
        pool: &Pool<Db>,
        tables: &Tables,
        behind_pooler: bool,
    ) -> Result<Vec<Finding>, OperatorError> {
        tables.check()?;
        let requisites = Requisites {
            claim_timeout: CLAIM_TIMEOUT,
            max_handler: Duration::from_secs(30),
            behind_pooler,
        };
        Ok(
            inspect(pool, tables, &requisites, &Clock::new(Duration::ZERO))
                .await?
                .findings,
        )
    }

    pub(crate) async fn reports<R: Report + Send>(
        &self,
        most: u32,
    ) -> Result<Vec<Filed<R>>, OperatorError> {
        let reading = self.access.read(|conn, statements| {
            Box::pin(async move { ReportRows::<Db>::new(conn, *statements).all(most).await })
        });
        reading.await
    }

    pub(super) async fn now(&self) -> Result<SystemTime, OperatorError> {
        self.access.read(|conn, _| Box::pin(Db::now(conn))).await
    }

    /// Measures the tables now.
    pub(crate) async fn survey(&self) -> Result<Survey, OperatorError> {
        self.access
            .read(|conn, statements| Box::pin(measure::<Db>(conn, *statements)))
            .await
    }

    pub(crate) async fn waiting(
        &self,
        which: &Sleepers,
        most: u32,
    ) -> Result<Vec<WaitingEntry>, OperatorError> {
        self.access
            .read_rows(|rows, _| Box::pin(rows.waiting(which, most)))
            .await
    }

    /// The oldest unsent messages of each state, or of one; the most urgent state first.
    pub(crate) async fn unsent(
        &self,
        only: Option<&str>,
        most: u32,
    ) -> Result<Vec<(&'static str, OutboxEntry)>, OperatorError> {
        let mut entries = Vec::new();
        for (state, name) in [
            (OutboxState::Dead, "dead"),
            (OutboxState::Waiting, "waiting"),
            (OutboxState::Pending, "pending"),
            (OutboxState::Delayed, "delayed"),
        ] {
            if only.is_none_or(|only| only == name) {
                entries.extend(
                    self.outbox
                        .list(state, 0, most)
                        .await?
                        .into_iter()
                        .map(|entry| (name, entry)),
                );
            }
        }
        Ok(entries)
    }

    /// The latest stored messages that are done.
    pub(crate) async fn done(
        &self,
        selection: &Selection,
        most: u32,
    ) -> Result<Vec<StoredEntry>, OperatorError> {
        let scan = &Scan::new(selection, Ended::Done);
        self.access
            .read_rows(|rows, _| Box::pin(rows.latest(scan, most)))
            .await
    }

    /// Whether the message of a replayed dead letter has been processed since. `None`: each consumer knows for itself.
    pub(crate) async fn is_processed(
        &self,
        letter: &DeadLetterEntry,
    ) -> Result<Option<bool>, OperatorError> {
        let Some(key) = ClaimKey::of_dead_letter(letter) else {
            return Ok(None);
        };
        let reading = self.access.read(|conn, statements| {
            Box::pin(async move {
                SurveyRows::<Db>::new(conn, *statements)
                    .is_processed(key)
                    .await
            })
        });
        reading.await.map(Some)
    }
}
