//! On PostgreSQL, COMMIT and its deferred triggers run as they would in a transaction that the handler had opened.

use inbox_guarantees::{BuilderExt as _, Sandbox, TestDatabase as _, eventually};
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{Envelope, HandlerError, MessageId, Steps, Tx, inbox_handler};
use sqlx::{AssertSqlSafe, Executor as _, Postgres};

/// Runs the SQL in the message, and books an entry.
#[inbox_handler(consumer = "billing")]
async fn book(sql: String, tx: &mut Tx<Postgres>, id: MessageId) -> Result<(), HandlerError> {
    let sql = format!("{sql}; INSERT INTO entries (id) VALUES ('{id}')");
    tx.execute(AssertSqlSafe(sql)).await?;
    Ok(())
}

#[inbox_handler(consumer = "billing", mode = "stored")]
async fn book_stored(
    sql: String,
    steps: Steps<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    book(sql, &mut *steps.begin().await, id).await
}

/// Processes a backlog on one worker, and returns the value of `expression` in each message's deferred trigger.
async fn seen_at_commit(
    sandbox: &Sandbox<Postgres>,
    handler: HandlerFn<Postgres>,
    expression: &str,
    messages: &[&str],
    is_pooled: bool,
) -> Vec<String> {
    let watch = format!(
        "CREATE TABLE entries (id text, seen text); GRANT ALL ON entries TO PUBLIC;
         CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             UPDATE entries SET seen = {expression} WHERE id = NEW.id; RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER watch AFTER INSERT ON entries DEFERRABLE INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION watch()"
    );
    sandbox.run(&watch).await;
    for (number, sql) in messages.iter().enumerate() {
        sandbox.publish(Envelope::json(sql).unwrap().id(format!("m-{number}")));
    }
    let inbox = sandbox.inbox().register(handler).concurrency(1);
    let inbox = if is_pooled {
        inbox.behind_transaction_pooler()
    } else {
        inbox
    };
    let running = inbox.start().await;
    let seen = || sandbox.texts("SELECT seen FROM entries ORDER BY id");
    eventually("every message is booked", || async {
        seen().await.len() == messages.len()
    })
    .await;
    running.stop().await;
    seen().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deferred_trigger_sees_the_role_and_settings_of_its_handler() {
    // A stored message is marked as done just before COMMIT, which the handler's role may not do.
    let handlers = |is_pooled| {
        [
            (book::handler(), is_pooled),
            (book_stored::handler(), is_pooled),
        ]
    };
    for (handler, is_pooled) in [false, true].into_iter().flat_map(handlers) {
        let sandbox = Postgres::fresh(5).await;
        let role = sandbox.role().await;
        let settings = "concat(current_setting('role'), ' ', current_setting('enable_seqscan'))";
        let messages = [
            &format!("SET LOCAL ROLE {role}; SET LOCAL enable_seqscan = off"),
            // Behind a pooler, no client may change the session.
            &format!(
                "SET {} ROLE {role}",
                if is_pooled { "LOCAL" } else { "SESSION" }
            ),
            "SELECT",
        ];
        assert_eq!(
            seen_at_commit(&sandbox, handler, settings, &messages, is_pooled).await,
            [&format!("{role} off"), &format!("{role} on"), "none on"]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_can_raise_the_durability_of_its_own_commit() {
    for is_pooled in [false, true] {
        let mut sandbox = Postgres::fresh(3).await;
        sandbox.set("synchronous_commit", "remote_write").await;
        let level = "current_setting('synchronous_commit')";
        let messages = [
            "SET LOCAL synchronous_commit = on",
            "SET synchronous_commit = remote_apply",
            "SELECT",
            "SET LOCAL synchronous_commit = local",
        ];
        assert_eq!(
            seen_at_commit(&sandbox, book::handler(), level, &messages, is_pooled).await,
            ["on", "remote_apply", "remote_write", "remote_write"]
        );
    }
}
