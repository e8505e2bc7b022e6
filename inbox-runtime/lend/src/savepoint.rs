//! Makes a savepoint behave like the driver's transaction.

use inbox_core::__internal::driver;
use inbox_core::Tx;
use inbox_core::handler::Savepoint;
use sqlx::{AssertSqlSafe, Executor as _, Postgres, Row as _};

use crate::command::{LEVELS, Modes};
use crate::failure::Failure;

/// Applies the options of the driver's transaction.
pub(crate) async fn set_modes(tx: &mut Tx<Postgres>, modes: Modes) -> Result<(), Failure> {
    if modes.isolation > 0 {
        let row = tx.fetch_one("SHOW transaction_isolation").await?;
        let actual: &str = row.try_get(0)?;
        if !LEVELS[modes.isolation..].contains(&actual) {
            return Err(Failure::refused(format_args!(
                "more isolation than the handler's, which is {actual}; add `isolation = \"{}\"` to its attribute",
                LEVELS[modes.isolation]
            )));
        }
    }
    // The server restores the handler's mode when the savepoint ends.
    if modes.is_read_only {
        tx.execute("SET TRANSACTION READ ONLY").await?;
    }
    Ok(())
}

/// Rolls a savepoint back and releases it.
///
/// Unlike [`Savepoint::rollback`], this uses the executor of `Tx`, which then forgets the error that the driver has
/// handled.
pub(crate) async fn roll_back(mut savepoint: Savepoint<'_, Postgres>) -> Result<(), Failure> {
    let name = driver::begin_statement(driver::depth::<Postgres>(&savepoint).saturating_sub(1));
    let rollback = AssertSqlSafe(format!("ROLLBACK TO {}", name.as_str()));
    savepoint
        .execute(rollback)
        .await
        .map_err(Failure::Savepoint)?;
    savepoint.release().await.map_err(Failure::Savepoint)
}
