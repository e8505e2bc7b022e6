//! The work for a key or a dead letter does not grow with the number of the others, even with stale statistics.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, eventually, on_each_database, order,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::admin::Filter;
use inbox_runtime::config::Retention;
use inbox_runtime::{HandlerError, Tx, inbox_handler};
use sqlx::{Executor as _, Postgres};

use super::growth::{Metered, insert};

const HOUR: Duration = Duration::from_hours(1);

/// Returns the reads for each of these messages, until they are acked.
async fn reads_for_each<Db: Metered>(
    sandbox: &Sandbox<Db>,
    handler: impl Handler<Db = Db>,
    keys: impl ExactSizeIterator<Item = String>,
) -> i64 {
    let count = keys.len() as i64;
    for key in keys {
        sandbox.publish(order(&inbox_guarantees::unique("m")).key(key));
    }
    let run = async |pool| {
        let inbox = sandbox
            .inbox_on(pool)
            .retention(Retention::default().purge(None));
        // Periodic work depends on the time that the test takes.
        let running = inbox.poll_interval(HOUR).register(handler).start().await;
        let left = || {
            let state = sandbox.broker.queue_state("orders");
            state.ready + state.outstanding
        };
        while let before @ 1.. = left() {
            eventually("progress", || async { left() < before }).await;
        }
        running.stop().await;
    };
    Db::reads(sandbox, run).await / count
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn down(_: OrderPlaced, _: &mut Tx<Db>) -> Result<(), HandlerError> {
        Err(HandlerError::retry_after(HOUR, "the dependency is down"))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn keys_that_fail_together_are_parked_at_a_constant_cost() {
        let mut reads = Vec::new();
        for keys in [200, 2_000] {
            let (sandbox, _server) = Db::metered().await;
            sandbox.run(Db::ANALYZE).await;
            let names = (0..keys).map(|n: i32| format!("key-{n}"));
            reads.push(reads_for_each(&sandbox, down::handler(), names).await);
            let heads = "inbox_messages WHERE status = 'pending' AND ordering_key IS NOT NULL";
            assert_eq!(sandbox.count(heads).await, i64::from(keys));
        }
        assert!(reads[1] <= 2 * reads[0] + 10, "{reads:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discard_does_not_read_the_other_collisions_with_its_id() {
        let collisions = format!(
            "{{letters}}) SELECT ('c-' || n){}, 'm-1', 'billing', 'orders', 'collision', '', 0, '', '{{}}'",
            Db::TO_BYTES
        );
        let mut reads = Vec::new();
        for count in [200, 10_000] {
            let (sandbox, _server) = Db::metered().await;
            insert(&sandbox, &[&collisions], 0, count).await;
            sandbox.run(Db::ANALYZE).await;
            let letters = sandbox.admin().await.dead_letters();
            let page = letters
                .list(&Filter::new().limit(20))
                .await
                .unwrap()
                .entries;
            let discard = async |pool| {
                let admin = Sandbox::<Db>::on_pool(pool).admin().await;
                for letter in page {
                    admin.dead_letters().discard(letter.id).await.unwrap();
                }
            };
            reads.push(Db::reads(&sandbox, discard).await);
        }
        assert!(reads[1] <= 2 * reads[0] + Db::SLACK, "{reads:?}");
    }
);

#[inbox_handler(consumer = "billing")]
async fn skip(_: OrderPlaced, _: &mut Tx<Postgres>) -> sqlx::Result<()> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn during_a_dump_an_inline_claim_does_not_read_the_finished_rows_of_its_key() {
    let waiting = "inbox_messages (message_id, consumer_name, source, headers, payload, status, ordering_key, is_retry)
        SELECT 'old-' || n, 'billing', 'orders', '{}', '', 'waiting', 'key', 0";
    let mut reads = Vec::new();
    for rows in [100, 5_000] {
        let (sandbox, _server) = Postgres::metered().await;
        let options = Clone::clone(&*sandbox.pool.connect_options()).application_name("snapshot");
        let mut dump = sqlx::ConnectOptions::connect(&options).await.unwrap();
        dump.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            .await
            .unwrap();
        insert(&sandbox, &[waiting], 0, rows).await;
        sandbox
            .run("UPDATE inbox_messages SET status = 'done', done_at = now()")
            .await;
        let keys = (0..500).map(|_: i32| "key".to_owned());
        reads.push(reads_for_each(&sandbox, skip::handler(), keys).await);
    }
    assert!(reads[1] <= 2 * reads[0] + 100, "{reads:?}");
}
