//! A database whose clock a test can set, while the rest of its server keeps the right time.

use sqlx::pool::PoolOptions;
use sqlx::{Executor as _, MySql, Pool, Postgres};

use crate::database::TestDatabase;

/// Twenty days in seconds: more than the default retention.
pub const JUMP: i64 = 20 * 24 * 60 * 60;

const TABLE: &str = "CREATE TABLE clock (ahead BIGINT NOT NULL); INSERT INTO clock VALUES (0);";

/// A database whose sessions can be told another time.
pub trait SettableClock: TestDatabase {
    /// What the database needs for it besides the table `clock`.
    const SETUP: &str = "";

    /// The options of a pool that sees the clock as it is set. Other pools see the right time.
    fn seeing_the_clock() -> PoolOptions<Self>;
}

/// Gives a database a clock of its own, which is right at first.
pub async fn install<Db: SettableClock>(pool: &Pool<Db>) {
    Db::run(pool, &format!("{TABLE}{}", Db::SETUP)).await;
}

/// Sets the clock so many seconds ahead of the right time.
pub async fn set<Db: TestDatabase>(pool: &Pool<Db>, ahead: i64) {
    Db::run(pool, &format!("UPDATE clock SET ahead = {ahead}")).await;
}

impl SettableClock for Postgres {
    const SETUP: &str = "
        CREATE FUNCTION public.now() RETURNS timestamptz STABLE LANGUAGE sql
            AS $$ SELECT pg_catalog.now() + ahead * interval '1 second' FROM public.clock $$;
        ALTER TABLE inbox_processed_messages ALTER received_at SET DEFAULT public.now();
        ALTER TABLE inbox_attempts ALTER last_failed_at SET DEFAULT public.now();
        ALTER TABLE inbox_messages ALTER stored_at SET DEFAULT public.now()";

    fn seeing_the_clock() -> PoolOptions<Self> {
        const OURS_FIRST: &str = "SET search_path = public, pg_catalog";
        PoolOptions::<Self>::new()
            .after_connect(|conn, _| Box::pin(async { conn.execute(OURS_FIRST).await.map(drop) }))
    }
}

/// Workers set their sessions back, so here only the purge and the leases see the clock.
impl SettableClock for MySql {
    fn seeing_the_clock() -> PoolOptions<Self> {
        // Zero stands for the server's own time.
        const SET: &str = "SET timestamp = (SELECT IF(ahead = 0, 0, UNIX_TIMESTAMP(SYSDATE(6)) + ahead) FROM clock)";
        PoolOptions::<Self>::new()
            .after_connect(|conn, _| Box::pin(async { conn.execute(SET).await.map(drop) }))
            .before_acquire(|conn, _| Box::pin(async { conn.execute(SET).await.map(|_| true) }))
    }
}
