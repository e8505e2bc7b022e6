//! A replay never undoes the later messages of its key, unless an operator accepts that.

use inbox_guarantees::{BuilderExt as _, on_each_database, on_each_database_tiered};
use inbox_runtime::__internal::Handler;
use inbox_runtime::SourceConfig;
use inbox_runtime::admin::{AdminError, Filter};
use sqlx::Sqlite;

use super::{Handlers, Run, SOON, Shop, ids};

/// `a-0` is rejected at once, and `b-0` after it has been parked.
async fn with_two_rejections<Db: Handlers>() -> Shop<Db> {
    let shop = Shop::<Db>::new().await;
    shop.plan.set("a-0", [Run::Reject]);
    shop.plan.set("b-0", [Run::Postpone(SOON), Run::Reject]);
    shop.publish(["a-0", "a-1", "b-0", "b-1", "c-0"]);
    shop
}

async fn they_block_their_keys_until_their_replay<Db: Handlers, H: Handler<Db = Db>>(
    handler: fn() -> H,
) {
    let shop = with_two_rejections::<Db>().await;
    let running = shop.inbox().register(handler()).start().await;
    shop.sandbox.until_count(2, "inbox_dead_letters").await;
    shop.sandbox.until_acked().await;
    running.stop().await;
    let running = shop.inbox().register(handler()).start().await;
    shop.publish(["a-0", "a-2", "b-2", "c-1"]);
    shop.sandbox.until_acked().await;
    shop.sandbox.until_count(2, "ledger").await;
    assert_eq!(shop.booked("c").await, ids("c", 0..2));
    // The last release ends the block of such a row.
    let unblocked = "inbox_messages WHERE status = 'stopped' AND is_stored = 2";
    assert_eq!(shop.sandbox.count(unblocked).await, 0);

    let (admin, all) = (shop.sandbox.admin().await, Filter::new());
    let blocked = admin.messages().blocked(&all).await.unwrap().entries;
    let mut heads = Vec::from_iter(
        blocked
            .iter()
            .map(|it| (&*it.message_id, it.blocked_messages)),
    );
    heads.sort_unstable();
    assert_eq!(heads, [("a-0", 2), ("b-0", 2)]);
    for letter in admin.dead_letters().list(&all).await.unwrap().entries {
        admin.dead_letters().replay(letter.id).await.unwrap();
    }
    shop.until_finished().await;
    for key in ["a", "b"] {
        assert_eq!(shop.booked(key).await, ids(key, 0..3));
    }
    running.stop().await;
}

async fn they_are_passed_and_their_replay_needs_force<Db: Handlers>(
    handler: impl Handler<Db = Db>,
) {
    let shop = with_two_rejections::<Db>().await;
    let running = shop.inbox().register(handler).start().await;
    shop.until_finished().await;
    let (letters, all) = (shop.sandbox.admin().await.dead_letters(), Filter::new());
    let open = letters.list(&all).await.unwrap().entries;
    let refused = letters.replay(open[0].id).await.unwrap_err();
    assert!(
        matches!(refused, AdminError::NeedsForce { .. }),
        "{refused}"
    );
    assert!(refused.to_string().contains("later messages"), "{refused}");
    let all = all.all_consumers();
    assert_eq!(letters.replay_all(&all, drop).await.unwrap().changed, 0);
    assert_eq!(
        letters.force_replay_all(&all, drop).await.unwrap().changed,
        2
    );
    shop.until_finished().await;
    for key in ["a", "b"] {
        assert_eq!(shop.booked(key).await, ids(key, [1, 0]));
    }
    running.stop().await;
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn under_order_by_an_inline_dead_letter_blocks_its_key() {
        they_block_their_keys_until_their_replay(Db::by_payload).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_key_of_a_source_lets_later_messages_pass() {
        they_are_passed_and_their_replay_needs_force(Db::by_source()).await;
    }
);

mod tiered {
    use super::*;

    on_each_database_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn under_order_by_a_stored_dead_letter_blocks_its_key() {
            they_block_their_keys_until_their_replay(Db::stored).await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn an_inline_handler_can_let_later_messages_pass() {
            they_are_passed_and_their_replay_needs_force(Db::lenient()).await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_skip_or_a_discard_ends_the_block_of_an_inline_dead_letter() {
            let shop = Shop::<Db>::new().await;
            for id in ["a-0", "b-0"] {
                shop.plan.set(id, [Run::Reject]);
            }
            shop.publish(["a-0", "a-1", "b-0", "b-1"]);
            let running = shop.inbox().register(Db::by_payload()).start().await;
            shop.sandbox.until_acked().await;
            let admin = shop.sandbox.admin().await;
            let blocked = admin
                .messages()
                .blocked(&Filter::new())
                .await
                .unwrap()
                .entries;
            admin.messages().skip(blocked[0].head).await.unwrap();
            let letter = blocked[1].dead_letter.as_ref().unwrap().id;
            admin.dead_letters().discard(letter).await.unwrap();
            shop.until_finished().await;
            shop.publish(["a-0", "a-2", "b-0", "b-2"]);
            shop.until_finished().await;
            for key in ["a", "b"] {
                assert_eq!(shop.booked(key).await, ids(key, 1..3));
            }
            running.stop().await;
        }
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn on_an_unordered_source_an_inline_dead_letter_blocks_nothing() {
    let shop = with_two_rejections::<Sqlite>().await;
    let source = SourceConfig::new(shop.sandbox.broker.queue("orders")).unordered();
    let inbox = shop
        .configure(shop.sandbox.builder())
        .source("orders", source);
    let running = inbox.register(Sqlite::by_payload()).start().await;
    shop.until_finished().await;
    assert_eq!(shop.sandbox.ledger_total().await, 3);
    let letters = shop.sandbox.admin().await.dead_letters();
    let replayed = letters
        .replay_all(&Filter::new().all_consumers(), drop)
        .await;
    assert_eq!(replayed.unwrap().changed, 2);
    shop.sandbox.until_count(5, "ledger").await;
    running.stop().await;
}
