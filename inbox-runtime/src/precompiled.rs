//! Compiles the runtime here for each enabled database, so that applications do not compile it again after every edit.
//!
//! rustc instantiates generic code in the crate that uses it, unless a dependency already has the instance and either
//! the build is unoptimized or the function is `#[inline(never)]`. The functions named below have that attribute, and
//! the types that they return hide their futures, so an application only links to them. The linker drops what it does
//! not use.
//!
//! `Admin` and the test kit have too many methods to box each, so they are included only with their features, and an
//! optimized application compiles the outer part of the methods that it calls.

#![allow(dead_code, reason = "naming a function in a static instantiates it")]

use futures_util::future::BoxFuture;
use inbox_core::schema::Tables;
use sqlx::Pool;
use tokio::task::JoinHandle;

#[cfg(feature = "admin")]
use crate::admin::{AdminError, DeadLetterEntry, Reassignment};
use crate::builder::BuildError;
use crate::builder::InboxBuilder;
use crate::db::{InboxDatabase, MigrationError};
use crate::direct::{Outcome, ProcessError, ProcessRequest, Processor};
use crate::inbox::{Inbox, ShutdownReport};
use crate::maintenance::migrate_boxed;

type Building<Db> = BoxFuture<'static, Result<Inbox<Db>, BuildError>>;
type Processing = BoxFuture<'static, Result<Outcome, ProcessError>>;
type Migrating<'a> = BoxFuture<'a, Result<Vec<String>, MigrationError>>;
#[cfg(feature = "admin")]
type Administering<'a> = BoxFuture<'a, Result<(), AdminError>>;

struct EntryPoints<Db: InboxDatabase> {
    build: fn(InboxBuilder<Db>) -> Building<Db>,
    spawn: fn(Inbox<Db>) -> JoinHandle<ShutdownReport>,
    process: fn(&Processor<Db>, ProcessRequest) -> Processing,
    migrate: for<'a> fn(&'a Pool<Db>, &'a Tables) -> Migrating<'a>,
    #[cfg(feature = "admin")]
    admin: for<'a> fn(Pool<Db>, &'a DeadLetterEntry, &'a Reassignment) -> Administering<'a>,
    #[cfg(feature = "testing")]
    test_kit:
        fn(Pool<Db>, inbox_core::Envelope) -> futures_util::future::LocalBoxFuture<'static, ()>,
}

impl<Db: InboxDatabase> EntryPoints<Db> {
    const ALL: Self = Self {
        build: InboxBuilder::build_boxed,
        spawn: Inbox::spawn_tasks,
        process: Processor::process_boxed,
        migrate: migrate_boxed,
        #[cfg(feature = "admin")]
        admin: crate::admin::precompiled::call_all,
        #[cfg(feature = "testing")]
        test_kit: crate::testing::precompiled::call_all,
    };
}

#[cfg(feature = "postgres")]
static POSTGRES: EntryPoints<sqlx::Postgres> = EntryPoints::ALL;
#[cfg(feature = "mysql")]
static MYSQL: EntryPoints<sqlx::MySql> = EntryPoints::ALL;
#[cfg(feature = "sqlite")]
static SQLITE: EntryPoints<sqlx::Sqlite> = EntryPoints::ALL;
