//! The driver's transactions are savepoints, and nothing that a driver does commits a part of a message's effects.

use std::future::poll_fn;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use inbox_guarantees::{BuilderExt as _, TestDatabase as _, order};
use inbox_lend::lend;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection as _, PgConnection, PgPool, Postgres};

use crate::support::{Result, Work, assert_dead_letters, connect, folder, foreign, run, write};

#[tokio::test]
async fn a_rollback_undoes_everything_since_its_begin_after_inner_rollbacks() {
    let work = Work::lent(async |url, _| {
        let mut conn = connect(&url).await?;
        write(&mut conn, "before").await?;
        let mut outer = conn.begin().await?;
        write(&mut *outer, "outer").await?;
        // sqlx gives one of these the name of the loan's savepoint, and does not release it.
        let mut middle = outer.begin().await?;
        middle.begin().await?.rollback().await?;
        middle.rollback().await?;
        outer.rollback().await?;

        let mut outer = conn.begin().await?;
        let mut middle = outer.begin().await?;
        write(&mut *middle, "middle").await?;
        let mut inner = middle.begin().await?;
        write(&mut *inner, "inner").await?;
        inner.rollback().await?;
        middle.commit().await?;
        outer.commit().await?;

        // This one is still open when the loan ends.
        run(&mut conn, "BEGIN; SAVEPOINT a").await?;
        write(&mut conn, "uncommitted").await
    });
    assert_eq!(work.on(&["m"]).await.ledger().await, ["before", "middle"]);
}

#[tokio::test]
async fn a_local_setting_ends_with_the_transaction_of_the_driver() {
    let work = Work::lent(async |url, message| {
        let mut conn = connect(&url).await?;
        let state = "SELECT concat(current_setting('search_path'), current_setting('app.tenant', true), \
            current_setting('TimeZone'))";
        let before: String = sqlx::query_scalar(state).fetch_one(&mut conn).await?;
        let mut tx = conn.begin().await?;
        match &*message.id {
            "bound" => {
                let set = sqlx::query("SELECT set_config($1, $2, true)");
                set.bind("search_path")
                    .bind("tenant")
                    .execute(&mut *tx)
                    .await?;
            }
            text => run(&mut *tx, text).await?,
        }
        let inside: String = sqlx::query_scalar(state).fetch_one(&mut *tx).await?;
        tx.commit().await?;
        let after: String = sqlx::query_scalar(state).fetch_one(&mut conn).await?;
        assert!(
            inside != before && after == before,
            "{before}, {inside}, {after}"
        );
        write(&mut conn, &message.id).await
    });
    let ids = [
        "SET LOCAL search_path = tenant",
        "SET LOCAL app.tenant = 'a'; SET LOCAL app.tenant = 'b'",
        "set local time zone 'Asia/Tokyo'",
        "bound",
    ];
    assert_eq!(work.on(&ids).await.ledger().await, ids);
}

#[tokio::test]
async fn a_literal_that_names_the_present_is_read_for_each_message() {
    let work = Work::lent(async |url, _| {
        let mut conn = connect(&url).await?;
        let now = sqlx::query_scalar("SELECT 'now'::timestamptz::text");
        let now: String = now.fetch_one(&mut conn).await?;
        write(&mut conn, &now).await
    });
    let times = work.on(&["m-1", "m-2", "m-3"]).await.ledger().await;
    assert!(
        times.len() == 3 && times.is_sorted_by(|a, b| a < b),
        "{times:?}"
    );
}

#[tokio::test]
async fn no_commit_of_the_driver_commits_the_claim() {
    let work = Work::lent(async |url, message| {
        let mut conn = connect(&url).await?;
        write(&mut conn, "first half").await?;
        match &*message.id {
            "prepared" => {
                sqlx::query("BEGIN").execute(&mut conn).await?;
                sqlx::query("COMMIT").execute(&mut conn).await?;
            }
            text => run(&mut conn, text).await?,
        }
        Err("the second half failed".into())
    });
    let sandbox = work
        .on(&[
            "prepared",
            "COMMIT",
            "BEGIN; SELECT ';'; /* ; */ END",
            "SELECT 1; commit work",
        ])
        .await;
    assert_dead_letters(&sandbox, &["the second half failed"; 4]).await;
    assert_eq!(
        (sandbox.ledger_total().await, sandbox.claims_total().await),
        (0, 0)
    );
}

#[tokio::test]
async fn an_ignored_error_fails_the_message_unless_it_was_in_a_transaction() {
    let work = Work::lent(async |url, message| {
        let mut conn = connect(&url).await?;
        // This leaves a savepoint on the server, which a failed BEGIN must not return to.
        conn.begin().await?.rollback().await?;
        write(&mut conn, &message.id).await?;
        drop(run(&mut conn, &message.id).await);
        drop(run(&mut conn, "ROLLBACK").await);
        if message.id.ends_with("-- then begin") {
            drop(run(&mut conn, "BEGIN").await);
        }
        Ok(())
    });
    let sandbox = work
        .on(&[
            "SELECT 1/0",
            "SELECT 1/0 -- then begin",
            "BEGIN; SELECT 1/0",
        ])
        .await;
    assert_dead_letters(&sandbox, &["a transaction of the driver"; 2]).await;
    assert_eq!(sandbox.ledger().await, ["BEGIN; SELECT 1/0"]);
}

#[tokio::test]
async fn a_refusal_fails_the_loan_even_if_it_is_ignored() {
    let refusals = [
        ("COPY ledger TO STDOUT", "COPY; use INSERT"),
        ("SELECT 1; LISTEN news", "LISTEN; listen on"),
        (
            "BEGIN ISOLATION LEVEL SERIALIZABLE",
            "add `isolation = \"serializable\"`",
        ),
        (
            "BEGIN; SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "add `isolation = \"repeatable read\"`",
        ),
        ("BEGIN; COMMIT AND CHAIN", "AND CHAIN"),
        ("BEGIN; PREPARE TRANSACTION 'a'", "two-phase commit"),
        ("SAVEPOINT a", "send BEGIN first"),
        ("SET search_path = other", "use SET LOCAL"),
        ("options", "parameter `options`"),
        ("user", "parameter `user`"),
        ("database", "parameter `database`"),
    ];
    let work = Work::lent(async |url, message| {
        write(&mut connect(&url).await?, &message.id).await?;
        let options: PgConnectOptions = url.parse()?;
        let (options, sql) = match &*message.id {
            "options" => (options.options([("search_path", "other")]), "SELECT 1"),
            "user" => (options.username("reader"), "SELECT 1"),
            "database" => (options.database("other"), "SELECT 1"),
            sql => (options, sql),
        };
        let refused = run(&mut PgConnection::connect_with(&options).await?, sql).await;
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("does not support")
        );
        Ok(())
    });
    let sandbox = work.on(&refusals.map(|(id, _)| id)).await;
    assert_dead_letters(&sandbox, &refusals.map(|(_, remedy)| remedy)).await;
    assert_eq!(sandbox.ledger_total().await, 0);
}

#[tokio::test]
async fn a_read_only_transaction_rejects_writes_until_it_ends() {
    let work = Work::lent(async |url, _| {
        let mut conn = connect(&url).await?;
        for end in ["COMMIT", "ROLLBACK"] {
            run(
                &mut conn,
                "BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY; SAVEPOINT a",
            )
            .await?;
            assert!(write(&mut conn, "inside").await.is_err());
            run(
                &mut conn,
                &format!("ROLLBACK TO a; {end}; SET TRANSACTION READ ONLY"),
            )
            .await?;
            write(&mut conn, end).await?;
        }
        Ok(())
    });
    assert_eq!(work.on(&["m"]).await.ledger().await, ["COMMIT", "ROLLBACK"]);
}

#[tokio::test]
async fn a_rollback_does_not_undo_the_statements_of_another_connection() {
    async fn transfer(pool: &PgPool, entry: &str, end: &str) -> Result {
        let mut conn = pool.acquire().await?;
        run(&mut *conn, "BEGIN").await?;
        for _ in 0..5 {
            write(&mut *conn, entry).await?;
        }
        run(&mut *conn, end).await
    }
    let work = Work::lent(async |url, _| {
        let pool = PgPool::connect(&url).await?;
        let plain = async {
            for _ in 0..5 {
                write(&pool, "plain").await?;
            }
            Ok(())
        };
        tokio::try_join!(
            transfer(&pool, "undone", "ROLLBACK"),
            transfer(&pool, "kept", "COMMIT"),
            plain
        )
        .map(drop)
    });
    let mut ledger = work.on(&["m"]).await.ledger().await;
    ledger.sort();
    assert_eq!(ledger, [["kept"; 5], ["plain"; 5]].concat());
}

#[tokio::test]
async fn a_pool_that_outlives_its_loan_reaches_no_transaction() {
    let kept = Arc::new(Mutex::new(None::<PgPool>));
    let work = Work::new(move |tx, message| {
        let kept = Arc::clone(&kept);
        Box::pin(async move {
            let mut escaped = None;
            let loan = lend(tx, async |url| {
                assert_eq!(folder(&url).metadata()?.permissions().mode() & 0o777, 0o700);
                let pool = PgPool::connect(&url).await?;
                write(&pool, &message.id).await?;
                let earlier = kept.lock().unwrap().replace(pool.clone());
                if let Some(earlier) = earlier {
                    assert!(write(&earlier, "through an earlier pool").await.is_err());
                }
                let mut open = pool.begin().await?;
                write(&mut *open, "committed too late").await?;
                escaped = Some((url, open));
                // After an error, the loan does not wait for its connections.
                Err::<(), _>("out of stock".into())
            });
            assert_eq!(loan.await.unwrap_err().to_string(), "out of stock");
            let (url, mut open) = escaped.unwrap();
            assert!(!folder(&url).exists());
            assert!(write(&mut *open, "written too late").await.is_err());
            assert!(open.commit().await.is_err());
            Ok(())
        })
    });
    let sandbox = work.on(&["a", "b"]).await;
    assert_dead_letters(&sandbox, &[]).await;
    assert_eq!(sandbox.ledger().await, ["a", "b"]);
}

#[tokio::test]
async fn a_loan_that_is_dropped_at_any_await_commits_no_part_of_a_transaction() {
    let has_finished = Arc::new(AtomicBool::new(false));
    let finished = Arc::clone(&has_finished);
    let work = Work::new(move |tx, message| {
        let finished = Arc::clone(&finished);
        Box::pin(async move {
            let (id, path) = (&message.id, Mutex::new(None));
            write(&mut *tx, &format!("{id} before")).await?;
            let mut loan = Box::pin(lend(tx, async |url| {
                *path.lock().unwrap() = Some(folder(&url));
                let mut conn = connect(&url).await?;
                for end in ["ROLLBACK", "COMMIT"] {
                    run(&mut conn, "BEGIN").await?;
                    write(&mut conn, &format!("{id} {end}")).await?;
                    write(&mut conn, &format!("{id} {end}")).await?;
                    run(&mut conn, end).await?;
                }
                Ok(())
            }));
            let mut polls = 0..id.parse::<usize>()?;
            let interrupted = poll_fn(|cx| match loan.as_mut().poll(cx) {
                Poll::Pending if polls.next().is_some() => Poll::Pending,
                result => Poll::Ready(result.map(Result::unwrap)),
            });
            finished.store(interrupted.await.is_ready(), Relaxed);
            drop(loan);
            assert!(!path.lock().unwrap().take().unwrap().exists());
            write(tx, &format!("{id} after")).await
        })
    });
    let sandbox = Postgres::fresh(10).await;
    let running = work.register(sandbox.inbox()).start().await;
    let mut polls = 0;
    while !has_finished.load(Relaxed) {
        sandbox.deliver(order(&polls.to_string())).await;
        let mut rows = Vec::new();
        for part in ["before", "ROLLBACK", "COMMIT", "after"] {
            rows.push(sandbox.ledger_rows(&format!("{polls} {part}")).await);
        }
        let is_claimed = sandbox.claims(&polls.to_string()).await == 1;
        assert!(
            matches!(
                (is_claimed, &rows[..]),
                (true, [1, 0, 0 | 2, 1]) | (false, [0, 0, 0, 0])
            ),
            "{polls}: {rows:?}"
        );
        polls += 1;
    }
    running.stop().await;
    assert!(polls > 10, "{polls}");
    // Only an interrupted COMMIT or ROLLBACK leaves the handler's transaction in doubt.
    let texts = sandbox.dead_letter_texts().await;
    assert!(
        texts
            .iter()
            .all(|text| text.contains("interrupted its release")),
        "{texts:?}"
    );
}

#[tokio::test]
async fn a_statement_that_the_work_abandons_is_finished_before_the_loan_returns() {
    let work = Work::new(|tx, _| {
        Box::pin(async move {
            lend(tx, async |url| {
                let mut conn = connect(&url).await?;
                run(&mut conn, "BEGIN").await?;
                let failing = run(&mut conn, "SELECT pg_sleep(0.3); SELECT 1/0");
                tokio::time::timeout(std::time::Duration::from_millis(100), failing)
                    .await
                    .map_or(Ok(()), |_| Err(foreign("too fast")))
            })
            .await?;
            write(tx, "after").await
        })
    });
    assert_eq!(work.on(&["m"]).await.ledger().await, ["after"]);
}

#[tokio::test]
async fn a_handler_can_roll_back_a_failed_loan() {
    let work = Work::new(|tx, _| {
        Box::pin(async move {
            let mut savepoint = tx.savepoint().await?;
            let failed = lend(&mut savepoint, async |url| {
                let (mut one, mut other) = (connect(&url).await?, connect(&url).await?);
                write(&mut one, "lent").await?;
                run(&mut one, "SELECT 1/0")
                    .await
                    .and(run(&mut other, "BEGIN").await)
            });
            assert!(failed.await.is_err());
            savepoint.rollback().await?;
            write(tx, "fallback").await
        })
    });
    assert_eq!(work.on(&["m"]).await.ledger().await, ["fallback"]);
}

#[tokio::test]
async fn a_rolled_back_transaction_keeps_no_lock() {
    let work = Work::lent(async |url, _| {
        let mut conn = connect(&url).await?;
        for _ in 0..5 {
            let mut own = conn.begin().await?;
            write(&mut *own, "undone").await?;
            own.rollback().await?;
        }
        let locks = "SELECT count(*)::text FROM pg_locks WHERE locktype = 'transactionid' AND pid = pg_backend_pid()";
        let locks: String = sqlx::query_scalar(locks).fetch_one(&mut conn).await?;
        write(&mut conn, &locks).await
    });
    assert_eq!(work.on(&["m"]).await.ledger().await, ["1"]);
}

#[tokio::test]
async fn diesels_setup_is_ignored_only_on_a_new_connection() {
    let work = Work::lent(async |url, message| {
        let mut conn = connect(&url).await?;
        if message.id == "used" {
            run(&mut conn, "SELECT 1").await?;
        }
        run(&mut conn, "SET TIME ZONE 'UTC'").await?;
        write(&mut conn, &message.id).await
    });
    let sandbox = work.on(&["new", "used"]).await;
    assert_dead_letters(&sandbox, &["use SET LOCAL"]).await;
    assert_eq!(sandbox.ledger().await, ["new"]);
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_connection_waits_for_a_busy_transaction_but_not_for_an_idle_one() {
        let work = Work::lent(async |url, message| {
            let (mut holder, mut waiter) = (connect(&url).await?, connect(&url).await?);
            run(&mut holder, "BEGIN").await?;
            if message.id == "busy" {
                let busy = run(&mut holder, "SELECT pg_sleep(6); COMMIT");
                return tokio::try_join!(busy, write(&mut waiter, "busy")).map(drop);
            }
            let error = write(&mut waiter, "idle").await.unwrap_err();
            assert!(error.to_string().contains("deadlock"), "{error}");
            run(&mut holder, "COMMIT").await
        });
        let sandbox = work.on(&["busy", "idle"]).await;
        assert_dead_letters(&sandbox, &["deadlock between the connections"]).await;
        assert_eq!(sandbox.ledger().await, ["busy"]);
    }
}
