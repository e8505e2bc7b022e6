//! What earlier versions have filed about their handlers: what they took, and which of that has worked.
//!
//! Each document has a row of its own, which stays. So nobody overwrites another's, and a rollback finds that it has run.

use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_core::{InboxDatabase, PayloadHash, Report, ReportRows};
use serde::{Deserialize, Serialize};

use crate::model::{MAX_RETENTION, Subscriber, Taker};

/// A taker that has processed a message.
#[derive(Serialize, Deserialize)]
struct Proven(Taker);

impl Report for Proven {
    const KIND: &'static str = "proven";
}

/// The takers that have processed a message, the latest first.
pub(crate) async fn proven<Db: InboxDatabase>(
    rows: &mut ReportRows<'_, Db>,
) -> sqlx::Result<Vec<Taker>> {
    let all = rows.all::<Proven>(u32::MAX).await?;
    Ok(all.into_iter().map(|filed| filed.report.0).collect())
}

/// Files the takers that have processed a message in this process, and are not among those `filed`. Answers which.
pub(super) async fn file_proven<Db: InboxDatabase>(
    rows: &mut ReportRows<'_, Db>,
    subscribers: &[Arc<Subscriber>],
    filed: &BTreeSet<Taker>,
) -> sqlx::Result<BTreeSet<Taker>> {
    let proven = BTreeSet::from_iter(subscribers.iter().flat_map(|one| one.proven()));
    let new = &proven - filed;
    for taker in &new {
        file(rows, &Proven(taker.clone())).await?;
    }
    Ok(new)
}

/// Files a document under its hash.
async fn file<Db: InboxDatabase>(
    rows: &mut ReportRows<'_, Db>,
    document: &(impl Report + Sync),
) -> sqlx::Result<()> {
    let hash = PayloadHash::of(&serde_json::to_vec(document).unwrap_or_default());
    let name = String::from_iter(hash.as_bytes().iter().map(|byte| format!("{byte:02x}")));
    rows.put(&name, document, MAX_RETENTION).await
}
