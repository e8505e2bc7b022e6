//! What earlier versions have filed about their handlers, for a start to compare itself with.
//!
//! Each document has a row of its own, which stays. So a rollback finds that it has run before.

use std::collections::BTreeSet;

use inbox_core::{HandlerSpec, InboxDatabase, PayloadHash, Report, ReportRows};
use serde::{Deserialize, Serialize};
use sqlx::{Connection as _, Pool};

use crate::connection::ClosedUnlessDone;
use crate::model::{LONGEST_RETENTION, listens_to};

/// Under which consumer and id a handler has claimed messages.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandlerIdentity {
    pub(crate) handler: String,
    pub(crate) consumer: String,
    pub(crate) id: String,
}

impl Report for HandlerIdentity {
    const KIND: &'static str = "handler";
}

impl HandlerIdentity {
    pub(crate) fn of(spec: &HandlerSpec) -> Self {
        Self {
            handler: spec.name.to_owned(),
            consumer: spec.consumer.to_owned(),
            id: spec.id.to_string(),
        }
    }
}

/// Who takes what in one process.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Routing(pub(crate) BTreeSet<Taker>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Taker {
    pub(crate) source: String,
    pub(crate) consumer: String,
    pub(crate) handler: String,
    /// Empty for all.
    pub(crate) types: BTreeSet<String>,
}

impl Report for Routing {
    const KIND: &'static str = "routing";
}

impl Routing {
    pub(crate) fn of<'a>(sources: impl Iterator<Item = &'a str>, specs: &[HandlerSpec]) -> Self {
        let takers = sources.flat_map(|source| {
            let listeners = specs.iter().filter(move |spec| listens_to(spec, source));
            listeners.map(move |spec| Taker {
                source: source.to_owned(),
                consumer: spec.consumer.to_owned(),
                handler: spec.name.to_owned(),
                types: spec.on.iter().map(|name| (*name).to_owned()).collect(),
            })
        });
        Self(takers.collect())
    }
}

/// Both lists have the latest first.
#[derive(Default)]
pub(crate) struct History {
    pub(crate) identities: Vec<HandlerIdentity>,
    pub(crate) routings: Vec<Routing>,
}

impl History {
    pub(crate) async fn read<Db: InboxDatabase>(
        pool: &Pool<Db>,
        statements: &Db::Statements,
    ) -> sqlx::Result<Self> {
        let mut conn = ClosedUnlessDone::new(pool.acquire().await?);
        // Behind a pooler only a transaction stays on one session.
        let mut reading = conn.conn.begin().await?;
        let mut rows = ReportRows::<Db>::new(&mut reading, statements);
        let (identities, routings) = (rows.all(u32::MAX).await?, rows.all(u32::MAX).await?);
        reading.rollback().await?;
        conn.done();
        Ok(Self {
            identities: identities.into_iter().map(|filed| filed.report).collect(),
            routings: routings.into_iter().map(|filed| filed.report).collect(),
        })
    }
}

/// Files a document under its hash.
pub(super) async fn file<Db: InboxDatabase>(
    rows: &mut ReportRows<'_, Db>,
    document: &(impl Report + Sync),
) -> sqlx::Result<()> {
    let hash = PayloadHash::of(&serde_json::to_vec(document).unwrap_or_default());
    let name = String::from_iter(hash.as_bytes().iter().map(|byte| format!("{byte:02x}")));
    rows.put(&name, document, LONGEST_RETENTION).await
}
