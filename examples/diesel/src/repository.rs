//! The service's existing code, which knows nothing about the inbox.

use diesel::prelude::*;
use diesel_async::{AsyncConnection as _, AsyncPgConnection, RunQueryDsl};

pub const TABLES: &str =
    "CREATE TABLE IF NOT EXISTS diesel_charges (id bigserial PRIMARY KEY, cents bigint NOT NULL)";

table! {
    #[sql_name = "diesel_charges"]
    charges {
        id -> BigInt,
        cents -> BigInt,
    }
}

/// Charges an amount and its fee, in a transaction of its own.
pub async fn charge(conn: &mut AsyncPgConnection, cents: i64) -> QueryResult<()> {
    conn.transaction(async |conn| {
        for cents in [cents, cents / 100] {
            diesel::insert_into(charges::table)
                .values(charges::cents.eq(cents))
                .execute(conn)
                .await?;
        }
        Ok(())
    })
    .await
}

pub async fn count(conn: &mut AsyncPgConnection) -> QueryResult<i64> {
    charges::table.count().get_result(conn).await
}
