//! Bulk commands write many rows with one statement, and each row gets what it would have got alone.

use inbox_guarantees::{BuilderExt as _, TestDatabase, on_each_database};
use inbox_runtime::admin::Filter;

use crate::fleet::{Fleet, ORDERED, ids};

const LETTERS: &str = "SELECT concat(message_id, ' ', reason, ' ', attempts, ' ', failure, ' ', length(payload), ' ', \
    length(headers), ' ', cause, ' ', status) FROM inbox_dead_letters ORDER BY id";

/// Stores a backlog in which some messages have begun a step, have failed, or are large.
async fn backlog<Db: TestDatabase>(seed: u64) -> Fleet<Db> {
    let (fleet, ids) = (Fleet::<Db>::new().await, ids(4, 3));
    fleet.store(ORDERED, &ids).await;
    let (mut random, now) = (fastrand::Rng::with_seed(seed), Db::in_seconds(0));
    let large = match Db::NAME {
        "SQLite" => "zeroblob(600000)",
        "MySQL" => "repeat('x', 600000)",
        _ => "repeat('x', 600000)::bytea",
    };
    let mut kinds = [0, 0, 1, 1, 2, 2, 3, 3, 3, 3, 3, 3];
    random.shuffle(&mut kinds);
    for (id, kind) in ids.into_iter().zip(kinds) {
        let sql = match kind {
            0 => format!(
                "INSERT INTO inbox_steps (message_id, consumer_name, step, leased_by, leased_until, written_at) \
                 VALUES ('{id}', 'billing', 'pay {id}', '', {now}, {now}), ('{id}', 'audit', 'note', '', {now}, {now})"
            ),
            1 => format!(
                "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) \
                 VALUES ('{id}', 'billing', 2, 'no funds for {id}')"
            ),
            2 => format!("UPDATE inbox_messages SET payload = {large} WHERE message_id = '{id}'"),
            _ => continue,
        };
        fleet.sandbox.run(&sql).await;
    }
    fleet
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn dead_lettering_and_discarding_in_bulk_equal_doing_so_one_by_one() {
        let (bulk, single) = (backlog::<Db>(3).await, backlog::<Db>(3).await);
        let (in_bulk, alone) = (bulk.sandbox.admin().await, single.sandbox.admin().await);
        let billing = Filter::new().consumer("billing");
        let assert_equal = async || {
            for select in [
                LETTERS,
                "SELECT concat(message_id, ' ', attempts) FROM inbox_attempts ORDER BY 1",
            ] {
                assert_eq!(
                    bulk.sandbox.texts(select).await,
                    single.sandbox.texts(select).await
                );
            }
            for column in ["entry_key", "payload", "COALESCE(payload_hash, entry_key)"] {
                let select = format!("SELECT {column} FROM inbox_dead_letters ORDER BY id");
                assert!(
                    Db::bytes(&bulk.sandbox.pool, &select).await
                        == Db::bytes(&single.sandbox.pool, &select).await
                );
            }
        };

        assert_eq!(
            in_bulk
                .messages()
                .dead_letter_all(&billing, drop)
                .await
                .unwrap(),
            12
        );
        for waiting in alone
            .messages()
            .waiting(&billing.clone().after(0))
            .await
            .unwrap()
        {
            alone.messages().dead_letter(waiting.id).await.unwrap();
        }
        assert_equal().await;
        assert_eq!(bulk.rows("status = 'dead'").await, 12);
        let texts = bulk.sandbox.dead_letter_texts().await.concat();
        assert!(
            texts.contains("`pay ") && texts.contains("no funds") && !texts.contains("note"),
            "{texts}"
        );

        assert_eq!(
            in_bulk
                .dead_letters()
                .discard_all(&billing, drop)
                .await
                .unwrap()
                .changed,
            12
        );
        for letter in alone.dead_letters().list(&billing).await.unwrap().entries {
            alone.dead_letters().discard(letter.id).await.unwrap();
        }
        assert_equal().await;
        assert_eq!(bulk.rows("TRUE").await, 0);

        // The keys are free, so new messages run in order.
        let later = Vec::from_iter(ids(4, 5).into_iter().filter(|id| !ids(4, 3).contains(id)));
        let running = bulk.inbox(ORDERED).start().await;
        bulk.publish(&later);
        bulk.until_rows(8, "status = 'done'").await;
        running.stop().await;
        bulk.expect_in_order(&later).await;
    }
);
