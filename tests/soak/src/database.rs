//! The databases that the soak test runs on.

use inbox_guarantees::{TestDatabase, clock};
use serde::{Deserialize, Serialize};
use sqlx::{MySql, Pool, Postgres, Sqlite};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Engine {
    Postgres,
    MySql,
    Sqlite,
}

impl Engine {
    pub(crate) const ALL: [Self; 3] = [Self::Postgres, Self::MySql, Self::Sqlite];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::MySql => "mysql",
            Self::Sqlite => "sqlite",
        }
    }

    pub(crate) fn named(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|engine| engine.name() == name);
        found.ok_or_else(|| {
            format!(
                "--database {name}: expected {} or all",
                Self::ALL.map(Self::name).join(", ")
            )
        })
    }
}

/// The database-specific parts of a run.
pub(crate) trait SoakDatabase: TestDatabase {
    const ENGINE: Engine;
    /// The server's name in `tests/services`.
    const SERVER: Option<&'static str>;
    /// Adds a column to the table that handlers read with `SELECT *`.
    const ADD_COLUMN: &str = "ALTER TABLE accounts ADD COLUMN note TEXT";
    /// Reads the column `payload` inside `concat`.
    const PAYLOAD_AS_TEXT: &str = "payload";
    /// Statements that fail with a conflict, and by losing their connection.
    const FAULTS: &[&str];
    /// Keeps other sessions from writing to the ledger, until [`UNLOCK`](Self::UNLOCK).
    const LOCK: &str;
    const UNLOCK: &str = "ROLLBACK";

    /// Installs an adjustable clock, if the database has a server.
    async fn install_clock(_pool: &Pool<Self>) {}
}

impl SoakDatabase for Postgres {
    const ENGINE: Engine = Engine::Postgres;
    const SERVER: Option<&'static str> = Some("postgres");
    const PAYLOAD_AS_TEXT: &str = "convert_from(payload, 'UTF8')";
    const FAULTS: &[&str] = &[
        "DO $$ BEGIN RAISE deadlock_detected; END $$",
        "SELECT pg_terminate_backend(pg_backend_pid())",
    ];
    const LOCK: &str = "BEGIN; LOCK TABLE ledger, inbox_messages IN SHARE MODE";

    async fn install_clock(pool: &Pool<Self>) {
        clock::install(pool).await;
    }
}

impl SoakDatabase for MySql {
    const ENGINE: Engine = Engine::MySql;
    const SERVER: Option<&'static str> = Some("mysql");
    const FAULTS: &[&str] = &[
        "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
        "KILL CONNECTION_ID()",
    ];
    const LOCK: &str = "LOCK TABLES ledger READ";
    const UNLOCK: &str = "UNLOCK TABLES";

    async fn install_clock(pool: &Pool<Self>) {
        clock::install(pool).await;
    }
}

impl SoakDatabase for Sqlite {
    const ENGINE: Engine = Engine::Sqlite;
    const SERVER: Option<&'static str> = None;
    // SQLite writers do not queue, so the usual five seconds may not be enough under load.
    const ADD_COLUMN: &str = "PRAGMA busy_timeout = 60000; ALTER TABLE accounts ADD COLUMN note TEXT; PRAGMA busy_timeout = 5000";
    // No statement can fake these. Processes conflict only when they wait too long for the write lock.
    const FAULTS: &[&str] = &[];
    const LOCK: &str = "PRAGMA busy_timeout = 60000; BEGIN IMMEDIATE";
}
