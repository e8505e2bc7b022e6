use deadpool_postgres::{Client, GenericClient, Manager, Pool};
use tokio_postgres::NoTls;
use tokio_postgres::types::private::BytesMut;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

use crate::{CLAIM, Entry, INSERT, INSERT_WITH_KIND, Result, UPDATE, Usage};

#[derive(Debug)]
struct Debit;

impl ToSql for Debit {
    fn to_sql(
        &self,
        _: &Type,
        out: &mut BytesMut,
    ) -> std::result::Result<IsNull, inbox_runtime::BoxError> {
        out.extend_from_slice(b"debit");
        Ok(IsNull::No)
    }

    fn accepts(kind: &Type) -> bool {
        kind.name() == "entry_kind"
    }

    to_sql_checked!();
}

async fn book(client: &impl GenericClient, usage: Usage, entry: Entry<'_>) -> Result {
    let Entry {
        id,
        account,
        amount,
    } = entry;
    if usage == Usage::CustomType {
        let insert = client.prepare_cached(INSERT_WITH_KIND).await?;
        client
            .execute(&insert, &[&account, &amount, &id, &Debit])
            .await?;
    } else {
        client
            .execute(
                &client.prepare_cached(INSERT).await?,
                &[&account, &amount, &id],
            )
            .await?;
    }
    client
        .execute(&client.prepare_cached(UPDATE).await?, &[&amount, &account])
        .await?;
    Ok(())
}

pub(crate) async fn connect(url: &str) -> Result<Client> {
    // Without a size, deadpool counts the processor's cores.
    let pool = Pool::builder(Manager::new(url.parse()?, NoTls))
        .config(deadpool_postgres::PoolConfig::new(4))
        .build()?;
    Ok(pool.get().await?)
}

pub(crate) async fn connect_and_book(url: &str, usage: Usage, entry: Entry<'_>) -> Result {
    let mut client = connect(url).await?;
    if usage == Usage::Transaction {
        let transaction = client.transaction().await?;
        book(&transaction, usage, entry).await?;
        return Ok(transaction.commit().await?);
    }
    book(&client, usage, entry).await
}

pub(crate) async fn by_hand(client: &mut Client, usage: Usage, entry: Entry<'_>) -> Result {
    let transaction = client.transaction().await?;
    if transaction
        .execute(&transaction.prepare_cached(CLAIM).await?, &[&entry.id])
        .await?
        == 1
    {
        book(&transaction, usage, entry).await?;
    }
    Ok(transaction.commit().await?)
}
