//! Under which consumer and id each handler has claimed messages. With another of either, every message is new to it.

use std::collections::BTreeSet;

use inbox_core::{HandlerSpec, InboxDatabase, PayloadHash, Report, ReportRows};
use serde::{Deserialize, Serialize};
use sqlx::{Connection as _, Pool};

use crate::connection::ClosedUnlessDone;
use crate::model::{LONGEST_RETENTION, place};

/// One row for each that a handler has had, so a rollback finds its own.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandlerIdentity {
    handler: String,
    consumer: String,
    id: String,
}

impl Report for HandlerIdentity {
    const KIND: &'static str = "handler";
}

impl HandlerIdentity {
    pub(super) fn of(spec: &HandlerSpec) -> Self {
        Self {
            handler: spec.name.to_owned(),
            consumer: spec.consumer.to_owned(),
            id: spec.id.to_string(),
        }
    }

    pub(super) async fn file<Db: InboxDatabase>(
        &self,
        rows: &mut ReportRows<'_, Db>,
    ) -> sqlx::Result<()> {
        // Together they may be longer than a name.
        let hash =
            PayloadHash::of(format!("{} {} {}", self.handler, self.consumer, self.id).as_bytes());
        let name = String::from_iter(hash.as_bytes().iter().map(|byte| format!("{byte:02x}")));
        rows.put(&name, self, LONGEST_RETENTION).await
    }

    /// All that are filed, the latest first.
    pub(crate) async fn filed<Db: InboxDatabase>(
        pool: &Pool<Db>,
        statements: &Db::Statements,
    ) -> sqlx::Result<Vec<Self>> {
        let mut conn = ClosedUnlessDone::new(pool.acquire().await?);
        // Behind a pooler only a transaction stays on one session.
        let mut reading = conn.conn.begin().await?;
        let filed = ReportRows::<Db>::new(&mut reading, statements)
            .all(u32::MAX)
            .await?;
        reading.rollback().await?;
        conn.done();
        Ok(filed.into_iter().map(|filed| filed.report).collect())
    }
}

/// A problem for each handler that has only had other identities, unless its consumer is meant to start `afresh`.
pub(crate) fn changed(
    specs: &[HandlerSpec],
    filed: &[HandlerIdentity],
    afresh: &BTreeSet<String>,
) -> Vec<String> {
    let current = Vec::from_iter(specs.iter().map(HandlerIdentity::of));
    let problem = |spec: &HandlerSpec| {
        let mut own = filed.iter().filter(|filed| filed.handler == spec.name);
        let former = own.clone().next()?;
        if own.any(|filed| current.contains(filed)) || afresh.contains(spec.consumer) {
            return None;
        }
        let (option, was, is) = match former.consumer == spec.consumer {
            true => ("id", &former.id, spec.id.to_string()),
            false => ("consumer", &former.consumer, spec.consumer.to_owned()),
        };
        Some(format!(
            "{} has processed messages with `{option} = {was:?}`, and now has {is:?}: every message would be new to it, \
             so one that comes again would be applied twice. Put {was:?} back; or, if the change is meant, stop the producers \
             until the old version has finished everything, and deploy once with `.start_afresh({:?})`",
            place(spec),
            spec.consumer
        ))
    };
    specs.iter().filter_map(problem).collect()
}
