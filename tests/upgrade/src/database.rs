//! A pool for any of the three databases.

use sqlx::pool::PoolOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{MySqlPool, PgPool, SqlitePool};

use crate::Result;
use crate::site::{Site, address};

const CONNECTIONS: u32 = 12;

pub(crate) enum Database {
    Postgres(PgPool),
    MySql(MySqlPool),
    Sqlite(SqlitePool),
}

/// Compiles an expression for each type of pool.
macro_rules! with_pool {
    ($database:expr, |$pool:ident| $body:expr) => {
        match $database {
            Database::Postgres($pool) => $body,
            Database::MySql($pool) => $body,
            Database::Sqlite($pool) => $body,
        }
    };
}
pub(crate) use with_pool;

impl Database {
    pub(crate) async fn connect(site: &Site) -> Result<Self> {
        Ok(match site.database.as_str() {
            "postgres" => Self::Postgres(options().connect(&address("POSTGRES_URL")?).await?),
            "mysql" => Self::MySql(options().connect(&address("MYSQL_URL")?).await?),
            "sqlite" => {
                let file = SqliteConnectOptions::new()
                    .filename(site.file("db"))
                    .create_if_missing(true)
                    .journal_mode(SqliteJournalMode::Wal);
                Self::Sqlite(options().connect_with(file).await?)
            }
            other => return Err(format!("unknown database {other}").into()),
        })
    }
}

fn options<Db: sqlx::Database>() -> PoolOptions<Db> {
    PoolOptions::new().max_connections(CONNECTIONS)
}
