//! A commit that an ack or a call rests on is flushed, whatever the pool's own setting is.

use std::path::Path;

use inbox_guarantees::{BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, order};
use inbox_runtime::{Envelope, HandlerError, MessageId, Steps, Tx, inbox_handler};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};
use sqlx::{Postgres, Sqlite};

#[inbox_handler(consumer = "inline")]
async fn inline(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "stored", mode = "stored")]
async fn stored(
    order: OrderPlaced,
    steps: Steps<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    let call = |_| async { Ok::<_, HandlerError>(1) };
    steps.run("call", call).await?;
    bill!(Postgres, order, id, steps.begin().await);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_flushes_although_synchronous_commit_is_off() {
    let mut sandbox = Postgres::fresh(10).await;
    let watch = "CREATE TABLE commits (written text); \
        CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
            INSERT INTO public.commits VALUES (TG_TABLE_NAME || ' ' || current_setting('synchronous_commit')); \
            RETURN NULL; END $$";
    sandbox.run(watch).await;
    let tables = [
        "inbox_dead_letters",
        "inbox_messages",
        "inbox_steps",
        "ledger",
    ];
    for table in tables {
        let trigger = format!(
            "CREATE CONSTRAINT TRIGGER watch AFTER INSERT ON {table} DEFERRABLE INITIALLY DEFERRED \
             FOR EACH ROW EXECUTE FUNCTION watch()"
        );
        sandbox.run(&trigger).await;
    }
    sandbox.set("synchronous_commit", "off").await;
    let inbox = sandbox.inbox().register(inline::handler());
    let running = inbox.register(stored::handler()).start().await;
    for number in 0..5 {
        sandbox.publish(order(&format!("m-{number}")));
    }
    sandbox.publish(Envelope::new("no JSON").id("broken"));
    sandbox.until_count(10, "ledger").await;
    sandbox.until_count(2, "inbox_dead_letters").await;
    running.stop().await;
    let commits = sandbox.texts("SELECT DISTINCT written FROM commits ORDER BY 1");
    assert_eq!(commits.await, tables.map(|table| format!("{table} local")));
    assert_eq!(sandbox.texts("SHOW synchronous_commit").await, ["off"]);
}

#[inbox_handler(consumer = "billing")]
async fn note_level(_: OrderPlaced, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    let note = sqlx::query("INSERT INTO levels SELECT synchronous FROM pragma_synchronous");
    note.execute(tx).await.map(drop)
}

/// With a rollback journal, only EXTRA also flushes the removal of that journal.
#[tokio::test(flavor = "multi_thread")]
async fn sqlite_flushes_whatever_synchronous_says() {
    use SqliteJournalMode::{Delete, Wal};
    use SqliteSynchronous::{Extra, Full, Normal, Off};

    let folder = Sqlite::fresh(1).await;
    for (journal, pools, raised) in [(Delete, Full, Extra), (Wal, Normal, Full), (Wal, Off, Full)] {
        let file = Path::new(&folder.url).with_extension(format!("{pools:?}"));
        let options = SqliteConnectOptions::new()
            .filename(file)
            .create_if_missing(true);
        let options = options.journal_mode(journal).synchronous(pools);
        let pool = SqlitePoolOptions::new().max_connections(2);
        let sandbox = Sandbox::on_pool(pool.connect_lazy_with(options));
        sandbox.run("CREATE TABLE levels (level INTEGER)").await;
        let inbox = sandbox
            .inbox()
            .migrate_on_start()
            .register(note_level::handler());
        let running = inbox.start().await;
        sandbox.deliver(order("m-1")).await;
        running.stop().await;
        assert_eq!(
            sandbox.number("SELECT level FROM levels").await,
            raised as i64
        );
        for mut conn in
            [sandbox.pool.acquire().await, sandbox.pool.acquire().await].map(Result::unwrap)
        {
            let level = sqlx::query_scalar::<_, i64>("PRAGMA synchronous");
            assert_eq!(level.fetch_one(&mut *conn).await.unwrap(), pools as i64);
        }
    }
}
