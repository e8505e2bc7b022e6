//! A *follower* is a waiting row that runs in the transaction of its key's head.
//!
//! It stays `waiting`, so neither a lease nor the reaper can make it run by itself. It only gets a token, with which
//! that transaction ends it like a leased row. If the transaction fails, nothing has to be undone.
//!
//! A process has one nonce for all followers. A row with another's token may have crashed that process, so it waits
//! until it is the head, where its crashes are counted.

use std::collections::HashSet;

use super::key::StoredKey;
use super::lease::{LeasedMessage, Nonce};
use super::rows::StoredRows;
use crate::db::driver::dialect::{Dialect, has_id};
use crate::db::driver::query::Query;
use crate::db::values::status::MessageStatus::Waiting;

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Takes up to `limit` followers for each key, in order. The first row that cannot follow, or that `fits` declines,
    /// ends those of its key. Returns none if a row has just changed, and the transaction must then be rolled back.
    pub(crate) async fn take_followers(
        &mut self,
        consumer: &str,
        keys: &[&StoredKey],
        limit: usize,
        nonce: Nonce,
        mut fits: impl FnMut(&LeasedMessage) -> bool,
    ) -> sqlx::Result<Vec<LeasedMessage>> {
        let select = |key: &&StoredKey| {
            Db::sql(self.statements).followers.fill(&[
                ("consumer", &Db::text_literal(consumer)),
                ("key", &Db::text_literal(key.as_str())),
                ("limit", &limit.to_string()),
                ("nonce", &nonce.to_string()),
            ])
        };
        let select = Query::<Db>::new(Vec::from_iter(keys.iter().map(select)).join(" UNION ALL "));
        let mut found = Vec::new();
        for row in select.uncached().all(self.conn).await? {
            found.push((
                LeasedMessage::read(&row, consumer, false, nonce)?,
                row.flag("may_follow")?,
            ));
        }
        found.sort_unstable_by_key(|(message, _)| message.row.lease.row);
        let (mut ended, mut followers) = (HashSet::new(), Vec::new());
        for (message, may_follow) in found {
            let key = message.row.kind.ordering_key().cloned();
            match may_follow && !ended.contains(&key) && fits(&message) {
                true => followers.push(message),
                false => drop(ended.insert(key)),
            }
        }
        let rows = format!(
            "{} AND status = {Waiting}",
            has_id(followers.iter().map(|it| it.row.lease.row))
        );
        let token = format!("claim_token = concat('{nonce}', id)");
        if !followers.is_empty() && self.update_unlocked(&token, &rows).await? < followers.len() {
            followers.clear();
        }
        Ok(followers)
    }
}
