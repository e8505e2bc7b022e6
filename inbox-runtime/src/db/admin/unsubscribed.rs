//! Dead-letters the waiting messages of a local type that an operator has unsubscribed. No handler will run them, so
//! each would block its ordering key forever.

use super::batch::{MAX_ROWS, until_time_is_up};
use crate::db::database::Storing;
use crate::db::driver::query::Query;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::dead_letter::DeadLetterReason::Canceled;
use crate::db::values::local::{ANY, LocalSubscription};
use crate::db::values::status::IS_OPEN;

const UNSUBSCRIBED: &str = "an operator unsubscribed the consumer from the type of this waiting message; discard it, \
    or replay it only once a handler takes that type again, because it would block its ordering key until then";

impl<Db: Storing> StoredRows<'_, Db> {
    /// Dead-letters a batch of the rows after the id `after` that the type `name` selects, and that the `remaining`
    /// subscription does not take. Returns their number, and the last id examined.
    pub(crate) async fn cancel_unsubscribed(
        &mut self,
        destination: &str,
        consumer: &str,
        name: &str,
        remaining: &LocalSubscription,
        after: i64,
    ) -> sqlx::Result<(u64, Option<i64>)> {
        self.lock_order(consumer).await?;
        // Leased rows are included, because the last instance with the handler may have been killed while it held them.
        // A row with recipients has no key, and may still be routed to another consumer.
        let select = Query::<Db>::new(format!(
            "SELECT id, message_type FROM {} WHERE {IS_OPEN} AND consumer_name = $1 AND source = $2 \
             AND ($3 IS NULL OR message_type = $3) AND recipients IS NULL AND id > {after} \
             ORDER BY id LIMIT {MAX_ROWS} {}",
            self.table,
            Db::FOR_UPDATE,
        ));
        let select = select
            .id(consumer)
            .text(destination)
            .text((name != ANY).then_some(name));
        let (mut canceled, mut last) = (0, None);
        let rows = select.uncached().all(self.conn).await?;
        for row in until_time_is_up(&rows) {
            let (id, message_type) = (row.integer(0)?, row.optional_text(1)?);
            last = Some(id);
            if remaining.selecting(message_type.as_deref()).is_none() {
                self.dead_letter_locked(id, Canceled, UNSUBSCRIBED).await?;
                canceled += 1;
            }
        }
        Ok((canceled, last))
    }
}
