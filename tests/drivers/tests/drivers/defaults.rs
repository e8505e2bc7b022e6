//! A loan warns once of each default that differs from a direct connection's, and of no other.

use std::process::Command;

use diesel::sql_types::Text;
use diesel_async::{AsyncConnection as _, AsyncPgConnection, RunQueryDsl as _};
use inbox_drivers::Result;
use inbox_lend::lend;
use inbox_runtime::Tx;
use sqlx09::{AssertSqlSafe, PgPool, raw_sql};

use crate::compare::new_database;
use crate::on_tokio_postgres::connect;

const SETTINGS: [&str; 3] = ["TimeZone", "DateStyle", "isolation"];

/// A value that depends on each of the settings.
const VALUES: &str = "concat_ws('|', to_char(timestamptz '2026-07-31 23:30Z', 'DD HH24'), \
    to_char('01/02/03'::text::date, 'YYYY-MM-DD'), current_setting('transaction_isolation'))";

const FOREIGN: &str = "ALTER DATABASE drivers_defaults SET timezone = 'Asia/Tokyo';
    ALTER DATABASE drivers_defaults SET datestyle = european;
    ALTER DATABASE drivers_defaults SET default_transaction_isolation = serializable";

/// The database's configuration, and what the handler runs before its loan.
const CASES: [(&str, &str); 4] = [
    (FOREIGN, ""),
    // The remedies, of which the first two are wrong for a driver that has its own defaults.
    (
        FOREIGN,
        "SET LOCAL timezone = 'Asia/Tokyo'; SET LOCAL datestyle = dmy; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
    ),
    // This is UTC only in winter.
    (
        "ALTER DATABASE drivers_defaults SET timezone = 'Europe/London'",
        "",
    ),
    // The role's setting wins, and is another name for UTC.
    (
        "ALTER ROLE inbox IN DATABASE drivers_defaults SET timezone = 'Etc/GMT';
        ALTER DATABASE drivers_defaults SET timezone = 'Asia/Tokyo'",
        "",
    ),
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

async fn check((configuration, before): (&'static str, &str)) -> Result {
    let url = new_database("defaults").await;
    raw_sql(configuration)
        .execute(&PgPool::connect(&url).await?)
        .await?;
    let pool = PgPool::connect(&url).await?;
    for driver in ["sqlx", "diesel", "tokio-postgres"] {
        let file = tempfile::NamedTempFile::new()?;
        let subscriber = tracing_subscriber::fmt().with_writer(file.reopen()?);
        let _guard = tracing_subscriber::util::SubscriberInitExt::set_default(subscriber);

        let mut tx = Tx::for_test(&pool).await?;
        let begin = format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {before}");
        raw_sql(AssertSqlSafe(begin)).execute(&mut tx).await?;
        let handlers: String = sqlx09::query_scalar(AssertSqlSafe(format!("SELECT {VALUES}")))
            .fetch_one(&mut tx)
            .await?;
        for _ in 0..2 {
            assert_eq!(lend(&mut tx, |url| values(driver, url)).await?, handlers);
        }

        let (direct, log) = (
            values(driver, url.clone()).await?,
            std::fs::read_to_string(file)?,
        );
        let pairs = direct.split('|').zip(handlers.split('|'));
        let expected = Vec::from_iter(pairs.map(|(direct, lent)| usize::from(direct != lent)));
        let warnings = SETTINGS.map(|name| log.lines().filter(|line| line.contains(name)).count());
        assert_eq!(
            expected, warnings,
            "{driver}: {direct} directly, {handlers} lent\n{log}"
        );
        assert_eq!(log.lines().count(), expected.iter().sum::<usize>(), "{log}");
    }
    Ok(())
}

#[tokio::test]
async fn each_difference_is_reported_once() -> Result {
    if let Ok(case) = std::env::var("DEFAULTS_CASE") {
        return check(CASES[case.parse::<usize>()?]).await;
    }
    // A process checks only once, so each case needs its own.
    for case in 0..CASES.len() {
        let output = Command::new(std::env::current_exe()?)
            .arg("each_difference_is_reported_once")
            .env("DEFAULTS_CASE", case.to_string())
            .output()?;
        let output = String::from_utf8_lossy(&output.stdout);
        assert!(output.contains("1 passed"), "case {case}: {output}");
    }
    Ok(())
}
