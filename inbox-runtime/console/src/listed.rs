//! Keeps a retry of the outbox to the dead letters that were confirmed.
//!
//! A time cannot do that, because the outbox does not record when a message became a dead letter. Relays try messages
//! in the order of their ids, so the confirmed ones usually remain the oldest. A digest proves it.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::{Admin, AdminError, Filter, Operator, OutboxState, Role};

use crate::outcome::{EntryError, ErrorKind, Outcome, total};
use crate::queries::paged;

const PAGE_SIZE: u32 = 1000;

/// Stands for a list of rows that may be too long for a form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) count: u64,
    pub(super) digest: i64,
}

/// Lists the oldest matching dead letters. One that was retried and has failed again counts as another.
pub(super) async fn dead_in_outbox<Db: InboxDatabase>(
    admin: &Admin<Db, impl Role>,
    filter: &Filter,
    limit: u64,
) -> Result<Listed, AdminError> {
    let (mut count, mut hasher, mut next) = (0, DefaultHasher::new(), Some(0));
    while next.is_some() && count < limit {
        let (outbox, page) = (admin.outbox(), paged(filter.clone(), next, PAGE_SIZE));
        let page = outbox.list(OutboxState::Dead, &page).await?;
        for (entry, _) in page.entries.iter().zip(count..limit) {
            (i64::from(entry.id), entry.attempts).hash(&mut hasher);
            count += 1;
        }
        next = page.next;
    }
    let digest = hasher.finish().cast_signed();
    Ok(Listed { count, digest })
}

/// Retries the matching dead letters, or only the `confirmed` ones if there was a confirmation.
pub(super) async fn retry<Db: InboxDatabase>(
    admin: &Admin<Db, Operator>,
    filter: &Filter,
    confirmed: Option<Listed>,
) -> Result<Outcome, AdminError> {
    let mut filter = filter.clone();
    if let Some(confirmed) = confirmed {
        if dead_in_outbox(admin, &filter, confirmed.count).await? != confirmed {
            let mut outcome = total(0, "due now");
            outcome.errors.push(EntryError {
                id: 0,
                kind: ErrorKind::SelectionChanged,
                text: "The dead letters in the outbox have changed since they were counted. Try again.".to_owned(),
            });
            return Ok(outcome);
        }
        filter = filter.limit(confirmed.count.try_into().unwrap_or(u32::MAX));
    }
    Ok(total(admin.outbox().retry_all(&filter).await?, "due now"))
}
