use std::io::Write as _;

use diesel::pg::Pg;
use diesel::prelude::*;
use diesel::serialize::{self, IsNull, Output, ToSql};
use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool};
use diesel_async::{AsyncConnection as _, AsyncPgConnection, RunQueryDsl};

use crate::{Entry, Result, Usage};

#[derive(diesel::sql_types::SqlType, diesel::query_builder::QueryId)]
#[diesel(postgres_type(name = "entry_kind"))]
pub struct EntryKind;

#[derive(Debug, diesel::expression::AsExpression)]
#[diesel(sql_type = EntryKind)]
struct Debit;

impl ToSql<EntryKind, Pg> for Debit {
    fn to_sql(&self, out: &mut Output<'_, '_, Pg>) -> serialize::Result {
        out.write_all(b"debit")?;
        Ok(IsNull::No)
    }
}

table! {
    ledger {
        id -> BigInt,
        account -> BigInt,
        amount -> BigInt,
        msg_id -> Text,
        kind -> crate::on_diesel::EntryKind,
    }
}

table! {
    accounts {
        id -> BigInt,
        balance -> BigInt,
    }
}

table! {
    inbox_processed_messages (message_id, consumer_name) {
        message_id -> Text,
        consumer_name -> Text,
    }
}

async fn book(conn: &mut AsyncPgConnection, usage: Usage, entry: Entry<'_>) -> QueryResult<()> {
    let values = (
        ledger::account.eq(entry.account),
        ledger::amount.eq(entry.amount),
        ledger::msg_id.eq(entry.id),
    );
    let insert = diesel::insert_into(ledger::table);
    if usage == Usage::CustomType {
        insert
            .values((values, ledger::kind.eq(Debit)))
            .execute(conn)
            .await?;
    } else {
        insert.values(values).execute(conn).await?;
    }
    let update = diesel::update(accounts::table.find(entry.account));
    update
        .set(accounts::balance.eq(accounts::balance + entry.amount))
        .execute(conn)
        .await
        .map(drop)
}

pub(crate) async fn connect_and_book(url: &str, usage: Usage, entry: Entry<'_>) -> Result {
    if usage == Usage::Pool {
        let pool =
            deadpool::Pool::builder(AsyncDieselConnectionManager::<AsyncPgConnection>::new(url));
        return Ok(book(&mut *pool.max_size(4).build()?.get().await?, usage, entry).await?);
    }
    let mut conn = AsyncPgConnection::establish(url).await?;
    if usage == Usage::Transaction {
        return Ok(conn
            .transaction(async |conn| book(conn, usage, entry).await)
            .await?);
    }
    Ok(book(&mut conn, usage, entry).await?)
}

pub(crate) async fn by_hand(
    conn: &mut AsyncPgConnection,
    usage: Usage,
    entry: Entry<'_>,
) -> Result {
    use inbox_processed_messages::{consumer_name, message_id, table};
    let processing = conn.transaction(async |conn| {
        let claim =
            diesel::insert_into(table).values((message_id.eq(entry.id), consumer_name.eq("bench")));
        if claim.on_conflict_do_nothing().execute(conn).await? == 1 {
            book(conn, usage, entry).await?;
        }
        QueryResult::Ok(())
    });
    Ok(processing.await?)
}
