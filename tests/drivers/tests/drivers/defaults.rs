//! Each driver has the same time zone and date style in a loan as on its own connection.

use diesel::sql_types::Text;
use diesel_async::{AsyncConnection as _, AsyncPgConnection, RunQueryDsl as _};
use inbox_drivers::Result;
use inbox_lend::lend;
use inbox_runtime::Tx;
use sqlx09::{AssertSqlSafe, PgPool, raw_sql};

use crate::compare::new_database;
use crate::on_tokio_postgres::connect;

/// A value that depends on both settings.
const VALUES: &str = "concat_ws('|', to_char(timestamptz '2026-07-31 23:30Z', 'DD HH24'), \
    to_char('01/02/03'::text::date, 'YYYY-MM-DD'))";

const CONFIGURATIONS: [&str; 3] = [
    "ALTER DATABASE drivers_defaults SET timezone = 'Asia/Tokyo';
    ALTER DATABASE drivers_defaults SET datestyle = european",
    // This is UTC only in winter.
    "ALTER DATABASE drivers_defaults SET timezone = 'Europe/London'",
    // The role's setting wins, and is another name for UTC.
    "ALTER ROLE inbox IN DATABASE drivers_defaults SET timezone = 'Etc/GMT';
    ALTER DATABASE drivers_defaults SET timezone = 'Asia/Tokyo'",
];

async fn values(driver: &str, url: String) -> Result<String> {
    let select = format!("SELECT {VALUES}");
    Ok(match driver {
        "tokio-postgres" => connect(&url).await?.query_one(&select, &[]).await?.get(0),
        "sqlx" => {
            sqlx::query_scalar(&select)
                .fetch_one(&sqlx::PgPool::connect(&url).await?)
                .await?
        }
        _ => {
            diesel::select(diesel::dsl::sql::<Text>(VALUES))
                .get_result(&mut AsyncPgConnection::establish(&url).await?)
                .await?
        }
    })
}

#[tokio::test]
async fn a_loan_has_the_defaults_of_a_direct_connection() -> Result {
    for configuration in CONFIGURATIONS {
        let url = new_database("defaults").await;
        let pool = PgPool::connect(&url).await?;
        raw_sql(configuration).execute(&pool).await?;
        let mut tx = Tx::for_test(&pool).await?;
        for driver in ["sqlx", "diesel", "tokio-postgres"] {
            let lent = lend(&mut tx, |url| values(driver, url)).await?;
            let direct = values(driver, url.clone()).await?;
            assert_eq!(lent, direct, "{driver}: {configuration}");
            let handlers: String = sqlx09::query_scalar(AssertSqlSafe(format!("SELECT {VALUES}")))
                .fetch_one(&mut tx)
                .await?;
            assert_eq!(handlers, "31 23|2003-01-02", "{driver}: {configuration}");
        }
    }
    Ok(())
}
