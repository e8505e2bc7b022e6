//! Each driver behaves on a lent connection as it does on a direct one.

mod compare;
mod defaults;
mod kills;
mod on_diesel;
mod on_sea_orm;
mod on_sqlx;
mod on_tokio_postgres;
mod recipes;
mod synchronous;
