//! A message without the key that `order_by` names does not run unordered by accident.

use inbox_guarantees::{BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill};
use inbox_runtime::__internal::Handler;
use inbox_runtime::admin::Filter;
use inbox_runtime::{Envelope, MessageId, SourceConfig, Tx, inbox_handler};
use sqlx::Sqlite;

macro_rules! handlers {
    ($($name:ident($($option:tt)*);)*) => {$(
        #[inbox_handler(consumer = "ledger", order_by = "payload:/customer", $($option)*)]
        async fn $name(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> sqlx::Result<()> {
            bill!(Sqlite, order, id, tx);
            Ok(())
        }
    )*};
}

handlers! {
    inline();
    stored(mode = "stored");
    optional(missing_key = "unordered");
    stored_optional(mode = "stored", missing_key = "unordered");
}

/// The id of each message, and the field that should be its key.
const MESSAGES: [(&str, &str); 6] = [
    ("float", r#""customer":1.5"#),
    ("integer", r#""customer":7"#),
    ("null", r#""customer":null"#),
    ("object", r#""customer":{"id":7}"#),
    ("text", r#""customer":"c-1""#),
    ("typo", r#""customer_id":7"#),
];

/// Asserts which messages run. The others must be dead letters that can be replayed.
async fn assert_runs(handler: impl Handler<Db = Sqlite>, is_unordered: bool, expected: &[&str]) {
    let sandbox: Sandbox<Sqlite> = Sqlite::fresh(4).await;
    for (id, field) in MESSAGES {
        let payload = format!(r#"{{"account":"acc-1","amount":1,{field}}}"#);
        sandbox.publish(Envelope::new(payload).id(id).key("of the source"));
    }
    let source = SourceConfig::new(sandbox.broker.queue("orders"));
    let source = if is_unordered {
        source.unordered()
    } else {
        source
    };
    let inbox = sandbox.builder().source("orders", source).fast_polls();
    let running = inbox.register(handler).start().await;
    sandbox.until_acked().await;
    sandbox.until_count(expected.len() as i64, "ledger").await;
    let billed = sandbox.texts("SELECT msg_id FROM ledger ORDER BY 1").await;
    assert_eq!(billed, expected);
    let texts = sandbox.dead_letter_texts().await;
    assert_eq!(texts.len(), MESSAGES.len() - expected.len());
    for text in texts {
        assert!(
            text.contains("payload:/customer") && text.contains("`/account`"),
            "{text}"
        );
    }
    let letters = sandbox.admin().await.dead_letters();
    let all = Filter::new().all_consumers();
    assert_eq!(letters.replay_all(&all, drop).await.unwrap().changed, 0);
    letters.force_replay_all(&all, drop).await.unwrap();
    sandbox.until_count(MESSAGES.len() as i64, "ledger").await;
    running.stop().await;
}

#[tokio::test]
async fn a_message_without_its_key_is_a_dead_letter_in_both_modes() {
    assert_runs(inline::handler(), false, &["integer", "text"]).await;
    assert_runs(stored::handler(), false, &["integer", "text"]).await;
}

#[tokio::test]
async fn an_optional_key_may_be_absent_but_not_unusable() {
    let expected = ["integer", "null", "text", "typo"];
    assert_runs(optional::handler(), false, &expected).await;
    assert_runs(stored_optional::handler(), false, &expected).await;
}

#[tokio::test]
async fn an_inline_handler_on_an_unordered_source_needs_no_key() {
    assert_runs(inline::handler(), true, &MESSAGES.map(|(id, _)| id)).await;
}
