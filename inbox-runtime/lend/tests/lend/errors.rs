//! A failure behind another driver's error has the same consequences as with sqlx.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use inbox_core::__internal::{Backend as _, ErrorClass, chain};
use inbox_guarantees::{BuilderExt as _, EventLog, TestDatabase as _, environment, order};
use inbox_lend::lend;
use inbox_runtime::handler::ErrorAction;
use inbox_runtime::{HandlerError, Tx};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor as _, PgPool, Postgres};

use crate::support::{Result, Work, assert_dead_letters, connect, foreign, run, write};

const CONFLICT: &str = "DO $$ BEGIN RAISE 'try again' USING ERRCODE = 'lock_not_available'; END $$";
const VIOLATION: &str = "INSERT INTO accounts VALUES ('acc-1', 0)";

fn class(error: &HandlerError) -> Option<ErrorClass> {
    chain(error.inner()).find_map(Postgres::classify_source)
}

#[tokio::test]
async fn a_conflict_or_a_lost_connection_costs_no_attempt() {
    let work = Work::lent(async |url, message| {
        let mut conn = connect(&url).await?;
        write(&mut conn, &message.id).await?;
        if message.number > 1 {
            return Ok(());
        }
        match &*message.id {
            "plain" => run(&mut conn, CONFLICT).await,
            "disconnected" => {
                run(
                    &mut conn,
                    "BEGIN; SELECT pg_terminate_backend(pg_backend_pid())",
                )
                .await
            }
            // A driver's own loop of retries cannot resolve these.
            code @ ("deadlock_detected" | "serialization_failure") => loop {
                run(&mut conn, "BEGIN").await?;
                run(&mut conn, &CONFLICT.replace("lock_not_available", code))
                    .await
                    .unwrap_err();
                run(&mut conn, "ROLLBACK").await?;
            },
            "hidden by a pool" => {
                let setup = PgPoolOptions::new()
                    .after_connect(|conn, _| Box::pin(conn.execute(CONFLICT).map_ok(drop)));
                setup
                    .acquire_timeout(Duration::from_hours(1))
                    .connect(&url)
                    .await
                    .map(drop)
                    .map_err(foreign)
            }
            "hidden" => {
                drop(run(&mut conn, &format!("BEGIN; SAVEPOINT a; {CONFLICT}")).await);
                run(&mut conn, "ROLLBACK TO a; ROLLBACK").await?;
                Err("internal error".into())
            }
            "followed by another" => {
                drop(run(&mut conn, CONFLICT).await);
                run(&mut conn, "SELECT 1").await
            }
            _ => {
                let failed = run(&mut conn, &format!("BEGIN; {CONFLICT}")).await;
                run(&mut conn, "ROLLBACK; SELECT 1").await.and(failed)
            }
        }
    });
    let ids = [
        "plain",
        "disconnected",
        "deadlock_detected",
        "serialization_failure",
        "hidden by a pool",
        "hidden",
        "followed by another",
        "returned later",
    ];
    let sandbox = work.on(&ids).await;
    assert_dead_letters(&sandbox, &[]).await;
    assert_eq!(sandbox.ledger().await, ids);
}

#[tokio::test]
async fn an_error_that_the_work_has_recovered_from_is_not_the_cause() {
    let sandbox = Postgres::fresh(1).await;
    for (failing, then, expected) in [
        (VIOLATION, "", Some(ErrorClass::Statement)),
        (&format!("BEGIN; {VIOLATION}"), "ROLLBACK", None),
        (
            &format!("BEGIN; SAVEPOINT a; {VIOLATION}"),
            "ROLLBACK TO a; COMMIT",
            None,
        ),
        (&format!("BEGIN; {CONFLICT}"), "ROLLBACK; SELECT 1", None),
    ] {
        let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
        let loan = lend(&mut tx, async |url| {
            let mut conn = connect(&url).await?;
            run(&mut conn, failing).await.unwrap_err();
            run(&mut conn, then).await?;
            Err::<(), _>("out of stock".into())
        });
        let error = loan.await.unwrap_err();
        assert_eq!(class(&error), expected, "{failing}; {then}");
        assert_eq!(
            error.to_string().contains("duplicate key"),
            expected.is_some(),
            "{error}"
        );
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the account exists")]
struct Exists;

#[tokio::test]
async fn rejections_and_classifiers_apply_to_an_error_with_a_cause() {
    let work = Work::lent(async |url, message| {
        let failed = run(&mut connect(&url).await?, VIOLATION).await;
        failed.map_err(|_| match &*message.id {
            "rejected" => HandlerError::reject("never"),
            _ => Exists.into(),
        })
    });
    let sandbox = Postgres::fresh(10).await;
    let running = work
        .register(sandbox.inbox())
        .classify(|_: &Exists| ErrorAction::Reject)
        .start()
        .await;
    sandbox.deliver(order("rejected")).await;
    sandbox.deliver(order("classified")).await;
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["rejected"; 2]);
}

#[tokio::test]
async fn the_socket_falls_back_to_another_folder_and_is_an_outage_without_any() -> Result {
    // A test cannot change its own environment or limits safely.
    if std::env::var_os("SOCKET_TEST_CHILD").is_none() {
        let long = std::env::temp_dir().join(format!("{:x<100}", std::process::id()));
        std::fs::create_dir(&long)?;
        for folder in [&long, Path::new("/missing/folder")] {
            let output = Command::new("sh")
                .args(["-c", r#"ulimit -n 64 && exec "$0" the_socket_falls_back"#])
                .arg(std::env::current_exe()?)
                .env("SOCKET_TEST_CHILD", "1")
                .env("TMPDIR", folder)
                .output()?;
            let output = String::from_utf8_lossy(&output.stdout);
            assert!(output.contains("1 passed"), "{output}");
        }
        // This fails if an attempt has left anything behind.
        return Ok(std::fs::remove_dir(long)?);
    }
    let mut tx = Tx::for_test(&PgPool::connect(&environment("POSTGRES_URL")).await?).await?;
    lend(&mut tx, async |url| {
        run(&mut connect(&url).await?, "SELECT 1").await
    })
    .await?;

    let _all_files = Vec::from_iter(std::iter::from_fn(|| File::open("/dev/null").ok()));
    let error = lend(&mut tx, async |_| Ok(())).await.unwrap_err();
    assert_eq!(class(&error), Some(ErrorClass::Outage));
    for expected in [&*environment("TMPDIR"), "/dev/shm", "limit on open files"] {
        assert!(error.to_string().contains(expected), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn the_log_masks_the_values_in_an_error_of_another_driver() {
    let (log, _guard) = EventLog::of_thread();
    let work = Work::lent(async |url, _| {
        let mut conn = connect(&url).await?;
        let failed = conn.execute("SELECT 'ada@example.com'::uuid").await;
        let message = failed.unwrap_err().into_database_error().unwrap();
        Err(message.message().to_owned().into())
    });
    let sandbox = work.on(&["m-1"]).await;
    assert_dead_letters(&sandbox, &["ada@example.com"]).await;
    let log = log.text();
    assert!(
        log.contains("for type uuid") && !log.contains("ada@"),
        "{log}"
    );
}
