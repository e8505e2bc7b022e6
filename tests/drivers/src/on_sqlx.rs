use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArgumentBuffer, PgTypeInfo};
use sqlx::{Connection as _, Encode, PgConnection, PgPool, Postgres, Type, query};

use crate::{CLAIM, Entry, INSERT, INSERT_WITH_KIND, Result, UPDATE, Usage};

struct Debit;

impl Type<Postgres> for Debit {
    fn type_info() -> PgTypeInfo {
        PgTypeInfo::with_name("entry_kind")
    }
}

impl Encode<'_, Postgres> for Debit {
    fn encode_by_ref(
        &self,
        buffer: &mut PgArgumentBuffer,
    ) -> std::result::Result<IsNull, BoxDynError> {
        <&str as Encode<Postgres>>::encode("debit", buffer)
    }
}

async fn book(conn: &mut PgConnection, usage: Usage, entry: Entry<'_>) -> Result {
    let insert = |sql| {
        query(sql)
            .bind(entry.account)
            .bind(entry.amount)
            .bind(entry.id)
    };
    if usage == Usage::CustomType {
        insert(INSERT_WITH_KIND)
            .bind(Debit)
            .execute(&mut *conn)
            .await?;
    } else {
        insert(INSERT).execute(&mut *conn).await?;
    }
    query(UPDATE)
        .bind(entry.amount)
        .bind(entry.account)
        .execute(conn)
        .await?;
    Ok(())
}

pub(crate) async fn connect_and_book(url: &str, usage: Usage, entry: Entry<'_>) -> Result {
    if usage == Usage::Pool {
        return book(
            &mut *PgPool::connect_lazy(url)?.acquire().await?,
            usage,
            entry,
        )
        .await;
    }
    let mut conn = PgConnection::connect(url).await?;
    if usage == Usage::Transaction {
        let mut transaction = conn.begin().await?;
        book(&mut transaction, usage, entry).await?;
        return Ok(transaction.commit().await?);
    }
    book(&mut conn, usage, entry).await
}

pub(crate) async fn by_hand(conn: &mut PgConnection, usage: Usage, entry: Entry<'_>) -> Result {
    let mut transaction = conn.begin().await?;
    if query(CLAIM)
        .bind(entry.id)
        .execute(&mut *transaction)
        .await?
        .rows_affected()
        == 1
    {
        book(&mut transaction, usage, entry).await?;
    }
    Ok(transaction.commit().await?)
}
