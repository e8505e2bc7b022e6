//! One repository in each driver, for the kill test and the benchmark. It adds a ledger row and updates a balance.

mod on_diesel;
mod on_sqlx;
mod on_tokio_postgres;

use diesel_async::{AsyncConnection as _, AsyncPgConnection};
use inbox_runtime::HandlerError;

pub type Result<T = ()> = std::result::Result<T, HandlerError>;

/// Adds the column that [`Usage::CustomType`] writes.
pub const ADD_KIND: &str = "
    DROP TYPE IF EXISTS entry_kind CASCADE;
    CREATE TYPE entry_kind AS ENUM ('debit');
    ALTER TABLE ledger ADD kind entry_kind";

const CLAIM: &str = "INSERT INTO inbox_processed_messages (message_id, consumer_name) \
    VALUES ($1, 'bench') ON CONFLICT DO NOTHING";
const INSERT: &str = "INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)";
const INSERT_WITH_KIND: &str =
    "INSERT INTO ledger (account, amount, msg_id, kind) VALUES ($1, $2, $3, $4)";
const UPDATE: &str = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";

#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Driver {
    DieselAsync,
    /// Always through deadpool, which has its statement cache.
    TokioPostgres,
    Sqlx,
}

/// How the repository differs from one that takes a connection and uses built-in types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Usage {
    Plain,
    Pool,
    Transaction,
    CustomType,
}

#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    pub id: &'a str,
    pub account: i64,
    pub amount: i64,
}

impl Driver {
    /// Connects and calls the repository, as a handler does in its loan.
    pub async fn book(self, url: &str, usage: Usage, entry: Entry<'_>) -> Result {
        match self {
            Self::DieselAsync => on_diesel::connect_and_book(url, usage, entry).await,
            Self::TokioPostgres => on_tokio_postgres::connect_and_book(url, usage, entry).await,
            Self::Sqlx => on_sqlx::connect_and_book(url, usage, entry).await,
        }
    }

    /// Opens the connection of one worker of a hand-written loop.
    pub async fn connect(self, url: &str) -> Result<Worker> {
        Ok(Worker(match self {
            Self::DieselAsync => {
                Connection::DieselAsync(Box::new(AsyncPgConnection::establish(url).await?))
            }
            Self::TokioPostgres => {
                Connection::TokioPostgres(Box::new(on_tokio_postgres::connect(url).await?))
            }
            Self::Sqlx => Connection::Sqlx(sqlx::Connection::connect(url).await?),
        }))
    }
}

pub struct Worker(Connection);

enum Connection {
    DieselAsync(Box<AsyncPgConnection>),
    TokioPostgres(Box<deadpool_postgres::Client>),
    Sqlx(sqlx::PgConnection),
}

impl Worker {
    /// Claims the message and calls the repository in one transaction.
    pub async fn process(&mut self, usage: Usage, entry: Entry<'_>) -> Result {
        match &mut self.0 {
            Connection::DieselAsync(conn) => on_diesel::by_hand(conn, usage, entry).await,
            Connection::TokioPostgres(client) => {
                on_tokio_postgres::by_hand(client, usage, entry).await
            }
            Connection::Sqlx(conn) => on_sqlx::by_hand(conn, usage, entry).await,
        }
    }
}
