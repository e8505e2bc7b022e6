//! The service's data access, in plain sqlx. Row-level security limits every statement to one tenant.

use sqlx::{PgExecutor, PgTransaction};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the account does not exist")]
    UnknownAccount,
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

/// Selects the tenant until the transaction ends.
pub(crate) async fn set_tenant(tx: impl PgExecutor<'_>, tenant: &str) -> sqlx::Result<()> {
    let set = sqlx::query("SELECT set_config('app.tenant', $1, true)");
    set.bind(tenant).execute(tx).await?;
    Ok(())
}

pub(crate) async fn open(tx: &mut PgTransaction<'_>, account: &str) -> Result<(), Error> {
    let insert = sqlx::query("INSERT INTO accounts (id) VALUES ($1) ON CONFLICT DO NOTHING");
    insert.bind(account).execute(&mut **tx).await?;
    Ok(())
}

pub(crate) async fn balance(tx: &mut PgTransaction<'_>, account: &str) -> Result<i64, Error> {
    let select = sqlx::query_scalar("SELECT cents FROM accounts WHERE id = $1");
    let cents = select.bind(account).fetch_optional(&mut **tx).await?;
    cents.ok_or(Error::UnknownAccount)
}

pub(crate) async fn charge(
    tx: &mut PgTransaction<'_>,
    account: &str,
    cents: i64,
) -> Result<(), Error> {
    let update = sqlx::query("UPDATE accounts SET cents = cents - $2 WHERE id = $1");
    let updated = update.bind(account).bind(cents).execute(&mut **tx).await?;
    if updated.rows_affected() == 0 {
        return Err(Error::UnknownAccount);
    }
    Ok(())
}
