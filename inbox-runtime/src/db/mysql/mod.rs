//! MariaDB 10.6 and later, and MySQL 8.0 and later, with InnoDB and an XA transaction around each message.
//!
//! A handler runs between `XA START` and `XA END`. There, the server rejects COMMIT, ROLLBACK and statements that
//! commit implicitly. After a deadlock it rejects every write. So only the inbox's `XA COMMIT` can make anything
//! durable.

mod baseline;
mod claim;
mod commit;
mod dialect;
mod inspect;
mod interrupt;
mod migrate;
mod retention;
mod schema;
mod session;
mod stored;

use inbox_core::__private::errors::mysql as errors;
use inbox_core::Tables;
use sqlx::{MySql, MySqlConnection};

use crate::db::database::{InboxDatabase, Storage};
use crate::db::inspect::{InspectOptions, Inspection};
use crate::db::migrate::MigrationError;

impl InboxDatabase for MySql {}

impl Storage for MySql {
    const MIGRATIONS: &[&str] = &migrate::FILES;

    async fn migrate(conn: &mut MySqlConnection, tables: &Tables) -> Result<(), MigrationError> {
        migrate::migrate(conn, tables).await
    }

    async fn inspect(
        conn: &mut MySqlConnection,
        tables: &Tables,
        options: &InspectOptions,
    ) -> sqlx::Result<Inspection<Self>> {
        inspect::inspect(conn, tables, options).await
    }

    fn is_known_rollback(error: &sqlx::Error) -> bool {
        errors::is_known_rollback(error)
    }
}
