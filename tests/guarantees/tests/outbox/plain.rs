//! Rows that an application writes with the guide's SQL statement, instead of `publish`.

use inbox_guarantees::{BuilderExt as _, on_each_database, with_placeholders};
use inbox_runtime::admin::{Filter, OutboxState};
use inbox_runtime::outbox::CREATED_AT;

use crate::post::Fault;
use crate::producer::Producer;

fn statement() -> &'static str {
    let guide = include_str!("../../../../inbox-runtime/docs/guide/outbox.md");
    let (_, rest) = guide.split_once("```sql\n").unwrap();
    rest.split_once("```").unwrap().0
}

on_each_database!(
    /// Writes a message whose payload is its `name`.
    async fn insert(
        producer: &Producer<Db>,
        name: &str,
        id: &str,
        destination: &str,
        key: Option<&str>,
    ) -> sqlx::Result<()> {
        let insert = sqlx::query(with_placeholders::<Db>(statement()))
            .bind(id)
            .bind(destination)
            .bind(key);
        insert
            .bind("OrderPlaced")
            .bind(name.as_bytes())
            .execute(&producer.sandbox.pool)
            .await
            .map(drop)
    }

    #[tokio::test]
    async fn a_row_is_sent_in_order_with_published_messages_and_is_the_same_each_time() {
        let producer = Producer::<Db>::new().await;
        producer
            .post
            .fail_first_tries(|name| (name == "a-2").then_some(Fault::Unconfirmed));
        producer.publish(&["a-1"]).await;
        insert(&producer, "a-2", "order-1", "events", Some("a"))
            .await
            .unwrap();
        producer.publish(&["a-3"]).await;
        insert(&producer, "x", "order-2", "events", None)
            .await
            .unwrap();
        let outbox = producer.outbox().await;
        let pending = outbox
            .list(OutboxState::Pending, &Filter::new())
            .await
            .unwrap()
            .entries;
        let shown = outbox.get(pending[1].id).await.unwrap().unwrap();

        let running = producer.relay().start().await;
        producer.until_rows(4, "status = 'sent'").await;
        producer.post.expect(&["a-1", "a-2", "a-3", "x"]).await;
        assert_eq!(
            outbox.resend(&Filter::new(), drop).await.unwrap().messages,
            4
        );
        producer.post.until_tried("a-2", 3).await;
        running.stop().await;

        let mut copies = producer.post.arrived();
        copies.retain(|(_, message)| message.payload == "a-2");
        assert_eq!(copies.len(), 3);
        assert!(
            shown.headers.get_str(CREATED_AT) > Some("2025"),
            "{shown:?}"
        );
        for (destination, message) in copies.iter().chain([&("events".to_owned(), shown.clone())]) {
            let properties =
                [&message.id, &message.key, &message.message_type].map(Option::as_deref);
            assert_eq!(
                (&**destination, properties),
                ("events", ["order-1", "a", "OrderPlaced"].map(Some))
            );
            assert_eq!(message.headers, shown.headers);
        }
    }

    #[tokio::test]
    async fn a_malformed_row_becomes_a_dead_letter_and_holds_up_no_other() {
        let producer = Producer::<Db>::new().await;
        // PostgreSQL could not index it, even after compression.
        let long = String::from_iter(std::iter::repeat_with(fastrand::alphanumeric).take(9000));
        let mut problems = Vec::new();
        for (id, destination, key, problem) in [
            ("", "events", None, "empty"),
            (&*long, "events", None, "9000 bytes"),
            ("m-1", "", Some("b"), "its destination must have"),
            ("m-2", &long[..1001], None, "its destination must have"),
            ("m-3", "events", Some(&*long), "its ordering_key must be"),
            ("m-4", "events", Some(&*long), "its ordering_key must be"),
            ("m-5", "events", Some("a\0"), "its ordering_key must be"),
        ] {
            // MySQL's columns are too short for some of these, and PostgreSQL's cannot hold U+0000.
            if insert(&producer, "malformed", id, destination, key)
                .await
                .is_ok()
            {
                problems.push(problem);
            }
        }
        assert!(problems.len() >= 4, "{problems:?}");
        insert(&producer, "a-1", "m-6", "events", Some("a"))
            .await
            .unwrap();

        let running = producer.relay().start().await;
        producer
            .until_rows(0, "status NOT IN ('sent', 'dead')")
            .await;
        running.stop().await;
        producer.post.expect(&["a-1"]).await;
        let dead = producer
            .outbox()
            .await
            .list(OutboxState::Dead, &Filter::new())
            .await
            .unwrap()
            .entries;
        assert_eq!(dead.len(), problems.len());
        for (entry, problem) in dead.iter().zip(problems) {
            assert!(
                entry.failure.as_ref().unwrap().contains(problem),
                "{:?}",
                entry.failure
            );
        }
    }
);

#[tokio::test]
async fn sqlite_rejects_a_key_that_is_bound_as_bytes() {
    let producer = Producer::<sqlx::Sqlite>::new().await;
    let insert = sqlx::query(statement())
        .bind("m-1")
        .bind("events")
        .bind(&b"a"[..])
        .bind("Placed")
        .bind("{}");
    let error = insert.execute(&producer.sandbox.pool).await.unwrap_err();
    assert!(error.to_string().contains("bind_text_not_bytes"), "{error}");
}
