//! Compiles the runtime here for each enabled database, so that applications do not compile it again after every edit.
//!
//! rustc instantiates generic code in the crate that uses it, unless a dependency already has the instance and either
//! the build is unoptimized or the function is `#[inline(never)]`. The functions named below have that attribute, and
//! the types that they return hide their futures, so an application only links to them. The linker drops what it does
//! not use.

#![allow(dead_code, reason = "naming a function in a static instantiates it")]

use futures_util::future::BoxFuture;
use inbox_core::schema::Tables;
use sqlx::Pool;
use tokio::task::JoinHandle;

use crate::config::BuildError;
use crate::config::builder::InboxBuilder;
use crate::db::{InboxDatabase, MigrationError};
use crate::dispatch::{Outcome, ProcessError, ProcessRequest, Processor};
use crate::inbox::{Inbox, ShutdownReport};
use crate::maintenance::migrate_boxed;

type Building<Db> = BoxFuture<'static, Result<Inbox<Db>, BuildError>>;
type Processing = BoxFuture<'static, Result<Outcome, ProcessError>>;
type Migrating<'a> = BoxFuture<'a, Result<(), MigrationError>>;

struct EntryPoints<Db: InboxDatabase> {
    build: fn(InboxBuilder<Db>) -> Building<Db>,
    spawn: fn(Inbox<Db>) -> JoinHandle<ShutdownReport>,
    process: fn(&Processor<Db>, ProcessRequest) -> Processing,
    migrate: for<'a> fn(&'a Pool<Db>, &'a Tables) -> Migrating<'a>,
}

impl<Db: InboxDatabase> EntryPoints<Db> {
    const ALL: Self = Self {
        build: InboxBuilder::build_boxed,
        spawn: Inbox::spawn,
        process: Processor::process_boxed,
        migrate: migrate_boxed,
    };
}

#[cfg(feature = "postgres")]
static POSTGRES: EntryPoints<sqlx::Postgres> = EntryPoints::ALL;
#[cfg(feature = "mysql")]
static MYSQL: EntryPoints<sqlx::MySql> = EntryPoints::ALL;
#[cfg(feature = "sqlite")]
static SQLITE: EntryPoints<sqlx::Sqlite> = EntryPoints::ALL;
