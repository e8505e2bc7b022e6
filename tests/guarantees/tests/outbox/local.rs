//! Local destinations deliver from the outbox to the service's own handlers.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_listed};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::{AdminError, Filter, Reassignment, RecordKind};
use inbox_runtime::extract::{Attempt, Tenant};
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::outbox::{Publish as _, Publishing};
use inbox_runtime::{
    HandlerError, Inbox, InboxBuilder, MessageId, Place, SourceConfig, State, Steps, Tx,
    inbox_handler,
};

const SENT: &str = "inbox_outbox WHERE status = 'sent'";
const UNSENT: &str = "inbox_outbox WHERE status <> 'sent'";
const UNFINISHED: &str = "inbox_messages WHERE status <> 'done'";

fn process<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    Inbox::builder(sandbox.lazy_pool(8)).fast_polls()
}

fn local<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    process(sandbox).source("booked", SourceConfig::local())
}

/// Publishes a paid order, which has the same key as all others.
async fn publish_with<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    to: &str,
    id: &str,
    change: impl for<'t> FnOnce(Publishing<'t, Db>) -> Publishing<'t, Db>,
) {
    let mut tx = sandbox.pool.begin().await.unwrap();
    let message = tx.publish_bytes(to, order(id).payload).id(id).key("acc-1");
    change(message.message_type("Paid")).await.unwrap();
    tx.commit().await.unwrap();
}

async fn publish<Db: TestDatabase>(sandbox: &Sandbox<Db>, id: &str, message_type: &str) {
    publish_with(sandbox, "booked", id, |it| {
        it.local().message_type(message_type)
    })
    .await;
}

async fn publish_to_broker<Db: TestDatabase>(sandbox: &Sandbox<Db>, to: &str, id: &str) {
    publish_with(sandbox, to, id, |it| it).await;
}

async fn until_finished<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    sandbox.until_count(0, UNSENT).await;
    sandbox.until_count(0, UNFINISHED).await;
}

async fn sorted_ledger<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> Vec<String> {
    let mut ledger = sandbox.ledger().await;
    ledger.sort();
    ledger
}

/// Whether a handler publishes locally.
#[derive(Clone, Copy)]
struct IsLocal(bool);

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "Paid", from = "booked")]
    async fn inline(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(
        consumer = "books",
        on = "Paid",
        from = "booked",
        mode = "stored",
        order_by = "key"
    )]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "Refunded")]
    async fn refund(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "audit")]
    async fn audit(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "refunds", on = "Refunded")]
    async fn other_refund(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "mail")]
    async fn look_up(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        if id.as_str() == "early" {
            return Err(HandlerError::retry_after(
                Duration::from_hours(1),
                "not yet",
            ));
        }
        steps
            .run("address", |_| async { Ok::<_, HandlerError>(7) })
            .await?;
        bill!(Db, order, id, steps.begin().await);
        Ok(())
    }

    #[inbox_handler(consumer = "shop", from = "orders")]
    async fn forward(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        State(IsLocal(is_local)): State<IsLocal>,
    ) -> Result<(), HandlerError> {
        let message = tx.publish("booked", &order).message_type("Paid");
        if is_local { message.local() } else { message }.await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_running_relay_of_another_role_reaches_every_recorded_consumer() {
        let sandbox = &Db::fresh(4).await;
        let relay = process(sandbox).relay(sandbox.broker.clone()).start().await;
        publish(sandbox, "m-1", "Paid").await;
        sandbox
            .until_count(1, "inbox_outbox WHERE failure LIKE '%no consumer%'")
            .await;
        let billing = || local(sandbox).register(inline::handler());
        billing().build().await.unwrap();
        sandbox.until_count(0, UNSENT).await;

        let books = || local(sandbox).register(stored::handler());
        books().build().await.unwrap();
        publish(sandbox, "m-2", "Paid").await;
        sandbox.until_count(0, UNSENT).await;

        let outbox = sandbox.admin().await.outbox();
        assert!(
            outbox
                .unsubscribe("booked", "billing", None)
                .await
                .unwrap()
                .is_some()
        );
        publish(sandbox, "m-3", "Paid").await;
        sandbox.until_count(0, UNSENT).await;
        relay.stop().await;

        let (billing, books) = (billing().start().await, books().start().await);
        until_finished(sandbox).await;
        tokio::join!(billing.stop(), books.stop());
        assert_eq!(sorted_ledger(sandbox).await, ["m-1", "m-2", "m-2", "m-3"]);
        assert_eq!(sandbox.broker.queue_state("booked").ready, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_alert_for_a_message_without_a_local_source_says_to_add_one() {
        let sandbox = &Db::fresh(4).await;
        publish(sandbox, "m-1", "Paid").await;
        let an_hour_ago = Db::in_seconds(-3600);
        let age = format!("UPDATE inbox_outbox SET created_at = {an_hour_ago}");
        sandbox.run(&age).await;

        let alerts = until_listed(sandbox, 1, AlertKind::OutboxBehind).await;
        let alert = alerts.text();
        assert!(alert.contains("add a `SourceConfig::local()`"), "{alert}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_messages_of_a_new_type_outlast_a_rollback_until_an_operator_unsubscribes() {
        let sandbox = &Db::fresh(4).await;
        let old = || {
            local(sandbox)
                .register(inline::handler())
                .register(audit::handler())
        };
        let new = || old().register(refund::handler());
        new().build().await.unwrap();
        let running = old().start().await;
        publish(sandbox, "m-1", "Paid").await;
        publish(sandbox, "m-2", "Refunded").await;
        sandbox.until_count(1, "ledger").await;
        sandbox.until_count(0, UNSENT).await;
        let overdue = format!(
            "UPDATE inbox_messages SET stored_at = {}",
            Db::in_seconds(-3600)
        );
        sandbox.until_count(1, UNFINISHED).await;
        sandbox
            .until_count(1, "inbox_messages WHERE status = 'pending'")
            .await;
        sandbox.run(&overdue).await;
        let alert = until_listed(sandbox, 1, AlertKind::Overdue).await.text();
        assert!(
            alert.contains("outbox unsubscribe booked billing --type Refunded"),
            "{alert}"
        );
        running.stop().await;

        let running = new().start().await;
        until_finished(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);

        let outbox = sandbox.admin().await.outbox();
        assert!(
            outbox
                .unsubscribe("booked", "billing", Some("Refunded"))
                .await
                .unwrap()
                .is_some()
        );
        let running = old().start().await;
        publish(sandbox, "m-3", "Refunded").await;
        publish(sandbox, "m-4", "Paid").await;
        until_finished(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2", "m-4"]);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_canary_with_a_local_source_takes_no_message_for_the_broker() {
        let sandbox = &Db::fresh(4).await;
        let canary = local(sandbox).register(inline::handler()).start().await;
        publish_to_broker(sandbox, "booked", "e-1").await;
        publish(sandbox, "m-1", "Paid").await;
        sandbox.until_count(1, "ledger").await;
        assert_eq!(
            sandbox
                .count("inbox_outbox WHERE attempts = 0 AND status = 'pending'")
                .await,
            1
        );
        canary.stop().await;

        let old = process(sandbox).relay(sandbox.broker.clone()).start().await;
        publish_to_broker(sandbox, "booked", "e-2").await;
        sandbox.until_count(2, SENT).await;
        old.stop().await;
        assert_eq!(sandbox.broker.queue_state("booked").ready, 2);
        assert_eq!(sandbox.ledger().await, ["m-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_resend_gives_a_new_consumer_no_old_message() {
        let sandbox = &Db::fresh(4).await;
        let billing = || {
            local(sandbox)
                .relay(sandbox.broker.clone())
                .register(inline::handler())
        };
        let running = billing().start().await;
        publish(sandbox, "m-1", "Paid").await;
        publish_to_broker(sandbox, "events", "e-1").await;
        until_finished(sandbox).await;
        running.stop().await;

        let running = billing().register(stored::handler()).start().await;
        let outbox = sandbox.admin().await.outbox();
        outbox.resend(&Filter::new(), drop).await.unwrap();
        until_finished(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1"]);
        assert_eq!(sandbox.broker.queue_state("events").ready, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_is_found_and_erased_with_its_cause_but_not_while_it_waits() {
        let sandbox = &Db::fresh(4).await;
        let books = || local(sandbox).register(look_up::handler());
        books().build().await.unwrap();
        let orders = SourceConfig::new(sandbox.broker.queue("orders"));
        let shop = process(sandbox).source("orders", orders.tenant(Place::header("tenant")));
        let shop = shop.state(IsLocal(true)).register(forward::handler());
        let shop = shop.relay(sandbox.broker.clone()).start().await;
        sandbox.deliver(order("m-1").header("tenant", "acme")).await;
        sandbox.until_count(1, "inbox_messages").await;
        shop.stop().await;

        let admin = sandbox.admin().await;
        let cause = Filter::new().all_consumers().message_ids(["m-1"]);
        let tenant = Filter::new().all_consumers().tenant("acme");
        for filter in [&tenant, &cause] {
            let refusal = admin.erase(filter).await;
            assert!(
                matches!(refusal, Err(AdminError::Unfinished { .. })),
                "{refusal:?}"
            );
            let found = admin.find(filter).await.unwrap();
            let is_waiting = |kind| matches!(kind, RecordKind::Waiting(_));
            assert!(found.iter().any(|it| is_waiting(it.kind)), "{found:?}");
        }
        let running = books().start().await;
        until_finished(sandbox).await;
        running.stop().await;
        let with_payload = "inbox_messages WHERE length(payload) > 0";
        assert_eq!(sandbox.count(with_payload).await, 1);
        sandbox.run("DELETE FROM inbox_outbox").await;
        admin.erase(&cause).await.unwrap();
        assert_eq!(sandbox.count(with_payload).await, 0);
        assert_eq!(
            sandbox.count("inbox_steps WHERE length(result) = 0").await,
            1
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_repeated_id_is_a_duplicate_or_a_collision_unless_its_tenant_differs() {
        let sandbox = &Db::fresh(4).await;
        let books = local(sandbox).register(stored::handler());
        let acme = Tenant::new("acme").unwrap();
        for _ in 0..2 {
            publish(sandbox, "m-1", "Paid").await;
        }
        publish_with(sandbox, "booked", "m-1", |it| it.local().tenant(&acme)).await;
        let mut tx = sandbox.pool.begin().await.unwrap();
        let other = tx.publish_bytes("booked", r#"{"account":"acc-1","amount":7}"#);
        other.local().id("m-1").message_type("Paid").await.unwrap();
        tx.commit().await.unwrap();
        let running = books.start().await;
        until_finished(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1"; 2]);
        assert_eq!(sandbox.dead_letters().await, ["collision"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_type_that_nobody_takes_is_dead_lettered_or_ignored_and_blocks_no_key() {
        let sandbox = &Db::fresh(4).await;
        let billing = || local(sandbox).register(inline::handler());
        billing().ignore(["Viewed"]).build().await.unwrap();
        let relay = process(sandbox).relay(sandbox.broker.clone()).start().await;
        for (id, message_type) in [("m-1", "Refunded"), ("m-2", "Viewed"), ("m-3", "Paid")] {
            publish(sandbox, id, message_type).await;
        }
        sandbox.until_count(0, UNSENT).await;
        relay.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["unknown_type"]);

        let running = billing().ignore(["Refunded"]).start().await;
        let other_role = local(sandbox)
            .register(other_refund::handler())
            .start()
            .await;
        sandbox.until_count(1, "ledger").await;
        let (letters, all) = (
            sandbox.admin().await.dead_letters(),
            Filter::new().all_consumers(),
        );
        letters.replay_all(&all, drop).await.unwrap();
        sandbox.until_count(2, "ledger").await;
        tokio::join!(running.stop(), other_role.stop());
        assert_eq!(sandbox.ledger().await, ["m-3", "m-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_key_holds_up_no_message_of_a_handler_without_an_order() {
        let sandbox = &Db::fresh(4).await;
        let running = local(sandbox).register(look_up::handler()).start().await;
        for id in ["early", "m-1"] {
            publish(sandbox, id, "Paid").await;
        }
        sandbox.until_count(1, "ledger").await;
        running.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_settings_of_a_relay_do_not_change_the_id() {
        let sandbox = &Db::fresh(4).await;
        let books = || local(sandbox).register(stored::handler());
        books().build().await.unwrap();
        let other_role = local(sandbox).register(other_refund::handler());
        for relay in [other_role.tenant(Place::header("tenant")), books()] {
            publish_with(sandbox, "booked", "m-1", |it| {
                it.local().header("tenant", "acme")
            })
            .await;
            let running = relay.start().await;
            sandbox.until_count(0, UNSENT).await;
            running.stop().await;
        }
        let running = books().start().await;
        until_finished(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_instances_keep_the_order_of_a_key_whose_head_was_canceled() {
        let sandbox = &Db::fresh(4).await;
        let books = || local(sandbox).register(stored::handler());
        books().build().await.unwrap();
        let ids = Vec::from_iter((0..8).map(|n| format!("m-{n}")));
        for id in &ids {
            publish(sandbox, id, "Paid").await;
        }
        let relay = local(sandbox).start().await;
        sandbox.until_count(8, "inbox_messages").await;
        relay.stop().await;
        let head = sandbox.number("SELECT min(id) FROM inbox_messages").await;
        let messages = sandbox.admin().await.messages();
        messages.dead_letter(head).await.unwrap();

        let (one, other) = (books().start().await, books().start().await);
        sandbox.until_count(7, "ledger").await;
        tokio::join!(one.stop(), other.stop());
        assert_eq!(sandbox.ledger().await, ids[1..]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_local_write_is_retried_and_does_not_hold_up_the_broker() {
        let sandbox = &Db::fresh(4).await;
        let billing = || local(sandbox).register(inline::handler());
        billing().build().await.unwrap();
        let relay = process(sandbox).relay(sandbox.broker.clone()).start().await;
        sandbox
            .run("ALTER TABLE inbox_messages RENAME TO away")
            .await;
        publish(sandbox, "m-1", "Paid").await;
        publish_to_broker(sandbox, "events", "e-1").await;
        sandbox.until_count(1, SENT).await;
        sandbox
            .run("ALTER TABLE away RENAME TO inbox_messages")
            .await;

        let billing = billing().start().await;
        until_finished(sandbox).await;
        tokio::join!(relay.stop(), billing.stop());
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.broker.queue_state("events").ready, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_destination_moves_to_a_broker_and_back_with_ordinary_deploys() {
        let sandbox = &Db::fresh(4).await;
        let version = |is_local| {
            let booked = match is_local {
                true => SourceConfig::local(),
                false => SourceConfig::new(sandbox.broker.queue("booked")),
            };
            process(sandbox)
                .source("orders", sandbox.broker.queue("orders"))
                .source("booked", booked)
                .relay(sandbox.broker.clone())
                .state(IsLocal(is_local))
                .register(forward::handler())
                .register(inline::handler())
        };
        for (number, is_local) in [(1, true), (2, false), (3, true)] {
            let running = version(is_local).start().await;
            // After a restore, the handler publishes again for the earlier messages, by the other route.
            sandbox
                .run("DELETE FROM inbox_processed_messages WHERE consumer_name = 'shop'")
                .await;
            for earlier in 1..=number {
                sandbox.deliver(order(&format!("m-{earlier}"))).await;
            }
            eventually("the effect", || async {
                sandbox.ledger_total().await >= number
            })
            .await;
            until_finished(sandbox).await;
            sandbox.until_acked().await;
            running.stop().await;
            assert_eq!(sandbox.ledger_total().await, number);
        }
    }
);

#[inbox_handler(
    consumer = "books",
    mode = "stored",
    id = "payload:/id",
    order_by = "payload:/account",
    not_before = "payload:/due"
)]
async fn opinionated(_order: OrderPlaced, _tx: &mut Tx<sqlx::Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_consumers_own_rules_are_refused_with_the_publishers_way_to_say_the_same() {
    let sandbox = &sqlx::Sqlite::fresh(4).await;
    let source = SourceConfig::local()
        .id([Place::IdProperty])
        .id_scope("local")
        .tenant(Place::header("tenant"))
        .message_type(Place::header("kind"))
        .transform(|envelope| async { Ok::<_, HandlerError>(envelope) });
    let inbox = process(sandbox)
        .source("booked", source)
        .register(opinionated::handler());
    let error = inbox.build().await.unwrap_err().to_string();
    let of_source = ["id", "id_scope", "tenant", "message_type", "transform"]
        .map(|it| format!("remove `.{it}(..)`"));
    let of_handler = ["id", "order_by", "not_before"].map(|it| format!("its `{it}` cannot apply"));
    for part in of_source.iter().chain(&of_handler) {
        assert!(error.contains(part), "{part}: {error}");
    }
    assert!(
        error.contains("`.delay(..)`") && error.contains("`from`"),
        "{error}"
    );
}

/// The recorded subscriptions follow the code that runs.
mod deploys {
    use super::*;

    async fn replay_all<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
        let (letters, all) = (
            sandbox.admin().await.dead_letters(),
            Filter::new().all_consumers(),
        );
        letters.replay_all(&all, drop).await.unwrap();
        until_finished(sandbox).await;
    }

    on_each_database_tiered!(
        #[inbox_handler(consumer = "books", on = "Paid", mode = "stored")]
        async fn unordered(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
            attempt: Attempt,
        ) -> Result<(), HandlerError> {
            if id.as_str() == "flaky" && attempt.0 == 1 {
                return Err(HandlerError::new("not yet"));
            }
            bill!(Db, order, id, tx);
            Ok(())
        }

        #[inbox_handler(consumer = "books", mode = "stored", order_by = "key")]
        async fn any_in_order(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
            attempt: Attempt,
        ) -> Result<(), HandlerError> {
            unordered(order, tx, id, attempt).await
        }

        #[inbox_handler(consumer = "books", on = "Paid", mode = "stored", order_by = "key")]
        async fn paid(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            bill!(Db, order, id, tx);
            Ok(())
        }

        #[inbox_handler(consumer = "books", on = "Refunded", mode = "stored", order_by = "key")]
        async fn refunded(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            paid(order, tx, id).await
        }

        #[inbox_handler(consumer = "neighbor", on = "Refunded", order_by = "key")]
        async fn neighbor(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            paid(order, tx, id).await
        }

        async fn publish_without_key(sandbox: &Sandbox<Db>, id: &str, message_type: &str) {
            let mut tx = sandbox.pool.begin().await.unwrap();
            let message = tx.publish_bytes("booked", order(id).payload).local();
            message.id(id).message_type(message_type).await.unwrap();
            tx.commit().await.unwrap();
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn the_options_of_the_latest_start_apply_to_every_type_that_it_takes() {
            let sandbox = &Db::fresh(4).await;
            let old = || local(sandbox).register(unordered::handler());
            old().build().await.unwrap();
            for id in ["flaky", "m-1", "m-2"] {
                publish(sandbox, id, "Paid").await;
            }
            let running = local(sandbox)
                .register(any_in_order::handler())
                .start()
                .await;
            until_finished(sandbox).await;
            running.stop().await;
            assert_eq!(sandbox.ledger().await, ["flaky", "m-1", "m-2"]);

            let rolled_back = old().start().await;
            publish_without_key(sandbox, "m-3", "Paid").await;
            until_finished(sandbox).await;
            rolled_back.stop().await;
            sandbox.assert_stored_once("m-3").await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn the_messages_of_an_unsubscribed_type_block_no_key() {
            let sandbox = &Db::fresh(4).await;
            for retired in [refunded::handler(), any_in_order::handler()] {
                local(sandbox).register(retired).build().await.unwrap();
            }
            let running = local(sandbox).register(paid::handler()).start().await;
            for (id, message_type) in [("m-1", "Refunded"), ("m-2", "Viewed"), ("m-3", "Paid")] {
                publish(sandbox, id, message_type).await;
            }
            sandbox.until_count(3, UNFINISHED).await;
            let leased_by_a_killed_instance = format!(
                "UPDATE inbox_messages SET status = 'processing', claim_token = 'gone', claimed_at = {}, \
                 next_attempt_at = {} WHERE message_id = 'm-1'",
                Db::in_seconds(0),
                Db::in_seconds(3600)
            );
            sandbox.run(&leased_by_a_killed_instance).await;

            let outbox = sandbox.admin().await.outbox();
            // At first, `*` still takes the refund.
            for (name, dead_letters) in [("Refunded", 0), ("*", 2)] {
                outbox
                    .unsubscribe("booked", "books", Some(name))
                    .await
                    .unwrap();
                assert_eq!(sandbox.dead_letters().await.len(), dead_letters, "{name}");
            }
            sandbox.until_count(1, "ledger").await;
            running.stop().await;

            let running = local(sandbox)
                .register(any_in_order::handler())
                .start()
                .await;
            replay_all(sandbox).await;
            running.stop().await;
            assert_eq!(sandbox.ledger().await, ["m-3", "m-1", "m-2"]);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_consumer_that_is_renamed_as_the_guide_says_runs_each_message_once() {
            let sandbox = &Db::fresh(4).await;
            let (old, admin) = (
                || local(sandbox).register(neighbor::handler()),
                sandbox.admin().await,
            );
            old().build().await.unwrap();
            admin.pause("neighbor").await.unwrap();
            let old = old().start().await;
            publish(sandbox, "for-old", "Refunded").await;
            sandbox.until_count(0, UNSENT).await;
            // Its age does not matter, because the new name has no claim that could have expired.
            let long_ago = Db::in_seconds(-30 * 86_400);
            let age = format!("UPDATE inbox_messages SET received_at = {long_ago}");
            sandbox.run(&age).await;
            let new = local(sandbox).register(refunded::handler()).start().await;
            publish(sandbox, "for-both", "Refunded").await;
            sandbox.until_count(0, UNSENT).await;
            old.stop().await;

            admin
                .outbox()
                .unsubscribe("booked", "neighbor", None)
                .await
                .unwrap();
            let rename = Reassignment::new("neighbor", "booked").to_consumer("books");
            admin.messages().reassign(&rename).await.unwrap();
            until_finished(sandbox).await;
            new.stop().await;
            assert_eq!(sorted_ledger(sandbox).await, ["for-both", "for-old"]);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_rename_that_ends_after_the_retention_repeats_no_message() {
            // Without a purge, the expired claim could still be deleted while the messages move.
            for has_purged in [true, false] {
                let sandbox = &Db::fresh(4).await;
                let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
                let old = || local(sandbox).register(neighbor::handler());
                let new = || local(sandbox).register(refunded::handler());
                old().build().await.unwrap();
                admin.pause("neighbor").await.unwrap();
                for (inbox, ids) in [(old(), &["old", "recent"][..]), (new(), &["both"])] {
                    let running = inbox.start().await;
                    for id in ids {
                        publish(sandbox, id, "Refunded").await;
                    }
                    sandbox.until_count(0, UNSENT).await;
                    let of_books = format!("{UNFINISHED} AND consumer_name = 'books'");
                    sandbox.until_count(0, &of_books).await;
                    running.stop().await;
                }
                let long_ago = Db::in_seconds(-30 * 86_400);
                for (table, time) in [
                    ("inbox_processed_messages", "received_at"),
                    ("inbox_messages", "received_at"),
                    ("inbox_messages", "delayed_since"),
                    ("inbox_messages", "stored_at"),
                    ("inbox_messages", "done_at"),
                ] {
                    let age = format!(
                        "UPDATE {table} SET {time} = {long_ago} WHERE {time} IS NOT NULL AND message_id <> 'recent'"
                    );
                    sandbox.run(&age).await;
                }
                if has_purged {
                    admin.purge(&all, drop).await.unwrap();
                    assert_eq!(sandbox.claims_total().await, 0);
                }

                let rename = Reassignment::new("neighbor", "booked").to_consumer("books");
                let report = admin.messages().reassign(&rename).await.unwrap();
                let running = new().start().await;
                replay_all(sandbox).await;
                assert_eq!(sorted_ledger(sandbox).await, ["both", "recent"]);
                assert_eq!(sandbox.dead_letters().await, ["late"; 2]);
                assert!(report.to_string().starts_with("3 reassigned; 2 of them"));

                let letters = admin.dead_letters();
                let late = letters.list(&all).await.unwrap().entries;
                let first = late.iter().map(|it| it.id).min().unwrap();
                letters.force_replay(first).await.unwrap();
                until_finished(sandbox).await;
                running.stop().await;
                assert_eq!(sorted_ledger(sandbox).await, ["both", "old", "recent"]);
            }
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_tenant_that_is_only_in_the_subscribers_header_is_invalid_also_in_a_replay() {
            let sandbox = &Db::fresh(4).await;
            for org in ["acme", "globex"] {
                publish_with(sandbox, "booked", "invoice-1", |it| {
                    it.local().header("x-org", org)
                })
                .await;
            }
            let acme = Tenant::new("acme").unwrap();
            publish_with(sandbox, "booked", "both", |it| {
                it.local().header("x-org", "acme").tenant(&acme)
            })
            .await;
            publish(sandbox, "neither", "Paid").await;
            let books = local(sandbox).register(paid::handler());
            let running = books.tenant("header:x-org").start().await;
            until_finished(sandbox).await;
            assert_eq!(sandbox.dead_letters().await, ["invalid_tenant"; 2]);

            replay_all(sandbox).await;
            running.stop().await;
            assert_eq!(sorted_ledger(sandbox).await, ["both", "neither"]);
            let open = "inbox_dead_letters WHERE status = 'open' AND reason = 'invalid_tenant'";
            assert_eq!(sandbox.count(open).await, 2);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn only_a_stored_handler_dead_letters_a_message_without_its_key() {
            let sandbox = &Db::fresh(4).await;
            publish_without_key(sandbox, "stored", "Paid").await;
            publish_without_key(sandbox, "inline", "Refunded").await;
            let inbox = local(sandbox).register(paid::handler());
            let running = inbox.register(neighbor::handler()).start().await;
            until_finished(sandbox).await;
            assert_eq!(sandbox.dead_letters().await, ["no_ordering_key"]);

            replay_all(sandbox).await;
            let monitor = running.monitor();
            running.stop().await;
            assert_eq!(sandbox.ledger().await, ["inline", "stored"]);
            assert_eq!(monitor.consumer("books").unwrap().dead_letters, 1);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn copies_and_collisions_are_counted_by_whichever_process_relays_them() {
            let sandbox = &Db::fresh(4).await;
            let books = local(sandbox).register(paid::handler());
            let relay = process(sandbox).relay(sandbox.broker.clone());
            for (id, inbox) in [("m-1", books), ("m-2", relay)] {
                let mut tx = sandbox.pool.begin().await.unwrap();
                for amount in [1, 1, 2] {
                    let payload = format!(r#"{{"account":"acc-1","amount":{amount}}}"#);
                    let message = tx.publish_bytes("booked", payload).local().id(id);
                    message.key("acc-1").message_type("Paid").await.unwrap();
                }
                tx.commit().await.unwrap();
                let running = inbox.start().await;
                sandbox.until_count(0, UNSENT).await;
                let monitor = running.monitor();
                running.stop().await;
                let counts = monitor.consumer("books").unwrap_or(monitor.total());
                assert_eq!((counts.duplicates, counts.collisions), (2, 1), "{id}");
            }
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_brokers_dead_letter_is_not_replayed_to_a_local_destination_of_the_same_name() {
            let sandbox = &Db::fresh(4).await;
            let books = local(sandbox).register(unordered::handler()).start().await;
            let other = process(sandbox).source("booked", sandbox.broker.queue("orders"));
            let other = other.register(neighbor::handler()).start().await;
            sandbox.deliver(order("m-1").message_type("Paid")).await;
            replay_all(sandbox).await;
            tokio::join!(books.stop(), other.stop());
            assert_eq!(sandbox.ledger().await, [""; 0]);
            assert_eq!(
                sandbox
                    .count("inbox_dead_letters WHERE status = 'open'")
                    .await,
                1
            );
        }
    );
}

mod restarts {
    use super::*;

    on_each_database_tiered!(
        #[inbox_handler(consumer = "books", mode = "stored", order_by = "key")]
        async fn stored(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            bill!(Db, order, id, tx);
            Ok(())
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn aborted_instances_and_resends_keep_each_message_once_and_in_order() {
            let sandbox = &Db::fresh(4).await;
            let books = || {
                local(sandbox)
                    .register(stored::handler())
                    .lease(Duration::from_secs(2))
            };
            let (steady, outbox) = (books().start().await, sandbox.admin().await.outbox());
            let ids = Vec::from_iter((0..45).map(|n| format!("m-{n}")));
            for ids in ids.chunks(15) {
                let other = Box::pin(books().build()).await.unwrap();
                let other = tokio::spawn(other.run_until(std::future::pending::<()>()));
                for id in ids {
                    publish(sandbox, id, "Paid").await;
                }
                other.abort();
                outbox.resend(&Filter::new(), drop).await.unwrap();
            }
            until_finished(sandbox).await;
            steady.stop().await;
            assert_eq!(sandbox.ledger().await, ids);
        }
    );
}
