//! Lets an operator name a message by the id that its sender knows, which lacks the scope of its source, and may
//! have been copied with spaces around it.

use std::collections::BTreeSet;

use super::{Admin, AdminError, Filter, Role};
use crate::db::{InboxDatabase, existing_ids};

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns a filter that also selects each of its ids in every scope.
    pub(super) async fn in_every_scope(&self, filter: &Filter) -> Result<Filter, AdminError> {
        let scopes = self.scopes(filter).await?;
        let ids = filter.unresolved_ids().flat_map(|id| forms(id, &scopes));
        Ok(filter.with_resolved_ids(ids))
    }

    /// Adds the scope to each id that exists only with one.
    ///
    /// Equal ids in two scopes are different messages, so an action must never take one for both.
    pub(super) async fn resolve_ids(&self, filter: &Filter) -> Result<Filter, AdminError> {
        let scopes = self.scopes(filter).await?;
        if scopes.is_empty() && filter.unresolved_ids().all(|id| id.trim() == id) {
            return Ok(filter.clone());
        }
        let candidates = Vec::from_iter(filter.unresolved_ids().flat_map(|id| forms(id, &scopes)));
        let search = self.read(|conn, statements| {
            Box::pin(existing_ids::<Db>(conn, *statements, filter, &candidates))
        });
        let (existing, mut resolved) = (search.await?, Vec::new());
        for id in filter.unresolved_ids() {
            let mut matches = forms(id, &scopes);
            matches.retain(|form| existing.contains(form));
            resolved.push(match &matches[..] {
                [only] => only.clone(),
                [_, _, ..] if !existing.contains(id) => {
                    return Err(AdminError::AmbiguousId {
                        id: id.to_owned(),
                        matches,
                    });
                }
                _ => id.to_owned(),
            });
        }
        Ok(filter.with_resolved_ids(resolved))
    }

    /// Returns every scope that a consumer has ever started with, or none if the filter has no id to look up.
    async fn scopes(&self, filter: &Filter) -> Result<BTreeSet<String>, AdminError> {
        if filter.unresolved_ids().next().is_none() {
            return Ok(BTreeSet::new());
        }
        let reading = self.consumer_rows();
        let rows = reading.await?;
        let entries = rows
            .iter()
            .filter_map(|row| row.routing_entries())
            .flatten();
        Ok(entries
            .filter_map(|entry| entry.scope().map(str::to_owned))
            .collect())
    }
}

/// Returns a filter that also selects each of its ids without surrounding spaces. Outbox messages have no scope.
pub(super) fn with_trimmed_ids(filter: &Filter) -> Filter {
    let ids = filter.unresolved_ids();
    filter.with_resolved_ids(ids.flat_map(|id| forms(id, &BTreeSet::new())))
}

/// Returns the id as it is and without surrounding spaces, and both in each scope.
fn forms(id: &str, scopes: &BTreeSet<String>) -> Vec<String> {
    let in_scopes = |id: &str| {
        let scoped = scopes.iter().map(|scope| format!("{scope}/{id}"));
        Vec::from_iter(scoped.chain([id.to_owned()]))
    };
    let ids = BTreeSet::from([id, id.trim()]);
    ids.into_iter().flat_map(in_scopes).collect()
}
