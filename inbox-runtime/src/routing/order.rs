//! Decides what a message first does about its ordering key. `process/order.rs` has the rule.

use std::sync::Arc;

use inbox_core::Envelope;

use super::route::Route;
use super::target::Target;
use crate::db::{InboxDatabase, StoredKey};
use crate::origin::Origin;
use crate::process::{Invalid, Order, Registered};

impl<Db: InboxDatabase> Route<Db> {
    /// `key` is the one that the message's handler finds in it.
    pub(crate) fn first_order(
        &self,
        envelope: &Envelope,
        origin: &Origin,
        target: &Target<Db>,
        key: Option<&str>,
    ) -> Order {
        let row = origin.row();
        if let Some(row) = row.filter(|row| row.kind.identified().is_some()) {
            let blocks = |handler: &Arc<Registered<Db>>| {
                let spec = &handler.spec;
                spec.consumer == row.consumer && spec.blocks_key() && !self.is_unordered_for(spec)
            };
            let blocks = match target {
                _ if row.kind.ordering_key().is_none() => return Order::Free,
                Target::Absent(_) => false,
                Target::Handler { subscriber, .. } | Target::Unidentified(subscriber, _) => {
                    blocks(&subscriber.handler)
                }
                Target::Unrouted(why) => {
                    !matches!(**why, Invalid::UnreadableRow(_)) && self.handlers().any(blocks)
                }
            };
            return Order::Head { blocks };
        }
        let handler = target.id().and(target.handler());
        // A direct call ignores ordering keys.
        let is_ordered =
            |it: &&Registered<Db>| !it.spec.is_stored() && !matches!(origin, Origin::Call { .. });
        match (handler.filter(is_ordered), key) {
            (Some(_), Some(key)) if row.is_none() && self.has_order() => {
                Order::Keeps(StoredKey::new(key))
            }
            (Some(it), None) if self.required_key(envelope, &it.spec).is_some() => Order::Missing,
            _ => Order::Free,
        }
    }
}
