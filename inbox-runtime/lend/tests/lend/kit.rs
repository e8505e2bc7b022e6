//! The test kit checks the statements of a loan.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;
use inbox_guarantees::{Sandbox, TestDatabase as _, order};
use inbox_lend::lend;
use inbox_runtime::testing::TestInbox;
use sqlx::{PgPool, Postgres};

use crate::support::{Work, connect, run, write};

/// The checks that a test runs. All of them together start more than a dozen inboxes.
#[derive(Clone, Copy)]
enum Checks {
    All,
    Crashes,
    /// The two that return notes: swallowed errors and leaked session state.
    Statements,
}

/// Returns the notes of the checks, or the text of their panic.
async fn check(
    sandbox: &Sandbox<Postgres>,
    work: Work,
    which: Checks,
) -> Result<Vec<String>, String> {
    let broker = sandbox.broker.clone();
    let inbox = TestInbox::start(&sandbox.pool, move |inbox| {
        work.register(inbox.source("orders", broker.queue("orders")))
    })
    .await;
    let rows = || sqlx::query_scalar("SELECT count(*) FROM ledger").fetch_one(&sandbox.pool);
    let mut checks = inbox.checks(|n| order(&format!("m-{n}")), rows);
    let checking = async {
        match which {
            Checks::All => checks.all().await,
            Checks::Crashes => {
                checks.crash_at_each_fail_point().await;
                Vec::new()
            }
            Checks::Statements => {
                let mut notes = checks.swallowed_errors().await;
                notes.extend(checks.leaked_session_state().await);
                notes
            }
        }
    };
    let checked = AssertUnwindSafe(Box::pin(checking)).catch_unwind().await;
    checked.map_err(|panic| *panic.downcast().unwrap())
}

#[tokio::test]
async fn a_correct_handler_passes_and_its_transactions_are_reported_as_unchecked() {
    let work = Work::lent(async |url, message| {
        let pool = PgPool::connect(&url).await?;
        write(&pool, &message.id).await?;
        let mut conn = pool.acquire().await?;
        drop(run(&mut *conn, "BEGIN; SELECT 1/0").await);
        run(&mut *conn, "ROLLBACK").await
    });
    let notes = check(&Postgres::fresh(10).await, work, Checks::All)
        .await
        .unwrap();
    assert!(
        matches!(&notes[..], [note] if note.contains("statements in savepoints")),
        "{notes:?}"
    );
}

#[tokio::test]
async fn an_ignored_error_is_found() {
    let work = Work::lent(async |url, message| {
        let mut conn = connect(&url).await?;
        drop(run(&mut conn, "UPDATE accounts SET balance = 1").await);
        write(&mut conn, &message.id).await
    });
    let panic = check(&Postgres::fresh(10).await, work, Checks::Statements)
        .await
        .unwrap_err();
    assert!(
        panic.contains("this statement failed: UPDATE accounts"),
        "{panic}"
    );
}

#[tokio::test]
async fn a_write_to_the_applications_own_url_is_found() {
    let sandbox = Postgres::fresh(10).await;
    let own = sandbox.url.clone();
    let work = Work::new(move |tx, message| {
        let own = own.clone();
        Box::pin(lend(tx, async move |_| {
            write(&mut connect(&own).await?, &message.id).await
        }))
    });
    let panic = check(&sandbox, work, Checks::Crashes).await.unwrap_err();
    assert!(panic.contains("whose process crashed"), "{panic}");
}

#[tokio::test]
async fn a_setting_that_outlives_its_connection_is_found() {
    let work = Work::lent(async |url, message| {
        let mut conn = connect(&url).await?;
        // The loan itself refuses a plain SET.
        run(&mut conn, "DO $$ BEGIN SET app.tenant = 'acme'; END $$").await?;
        write(&mut conn, &message.id).await
    });
    let panic = check(&Postgres::fresh(10).await, work, Checks::Statements)
        .await
        .unwrap_err();
    assert!(
        panic.contains("beyond its transaction") && panic.contains("app.tenant"),
        "{panic}"
    );
}

#[tokio::test]
async fn a_loan_without_a_connection_is_noted() {
    let work = Work::new(|tx, message| {
        Box::pin(async move {
            lend(tx, async |url| Ok(PgPool::connect_lazy(&url)?)).await?;
            // Clearing the cache after this large statement must not add a note about a borrowed connection.
            let large = sqlx::AssertSqlSafe(format!("SELECT '{}'", "x".repeat(17_000)));
            lend(tx, async |url| {
                let mut conn = connect(&url).await?;
                sqlx::query(large).execute(&mut conn).await?;
                write(&mut conn, &message.id).await
            })
            .await
        })
    });
    let notes = check(&Postgres::fresh(10).await, work, Checks::Statements)
        .await
        .unwrap();
    assert!(
        matches!(&notes[..], [note] if note.contains("nothing connected")),
        "{notes:?}"
    );
}
