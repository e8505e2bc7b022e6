//! A local message goes from the outbox to the one consumer that it names. The model generates deploys of those.

use std::time::Duration;

use inbox_guarantees::alerts::{AlertsExt as _, until_listed};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, accept_ids, bill, eventually,
    on_each_database, on_each_database_tiered, order,
};
use inbox_runtime::admin::{AdminError, Filter, RecordKind};
use inbox_runtime::extract::Tenant;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::outbox::{Publish as _, Publishing};
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Place, SourceConfig, State, Steps, Tx,
    inbox_handler,
};
use sqlx::Sqlite;

const SENT: &str = "inbox_outbox WHERE status = 'sent'";
const UNSENT: &str = "inbox_outbox WHERE status <> 'sent'";
const UNFINISHED: &str = "inbox_messages WHERE status <> 'done'";

fn process<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    Inbox::builder(sandbox.lazy_pool(8)).fast_polls()
}

fn local<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    process(sandbox).source("books", SourceConfig::local())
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
    publish_with(sandbox, "books", id, |it| {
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

async fn replay_all<Db: TestDatabase>(sandbox: &Sandbox<Db>) {
    let letters = sandbox.admin().await.dead_letters();
    let all = Filter::new().all_consumers();
    letters.force_replay_all(&all, drop).await.unwrap();
    until_finished(sandbox).await;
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
    #[inbox_handler(consumer = "books", on = "Paid", from = "books")]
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
        from = "books",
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

    #[inbox_handler(consumer = "books", on = "Refunded")]
    async fn refund(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "books")]
    async fn look_up(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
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
        let message = tx.publish("books", &order).message_type("Paid");
        if is_local { message.local() } else { message }.await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_name_waits_in_the_outbox_for_its_first_start_or_a_redirect() {
        let sandbox = &Db::fresh(6).await;
        let relay = process(sandbox).relay(sandbox.broker.clone()).start().await;
        let refused = "inbox_outbox WHERE failure LIKE '%no consumer%'";
        // A consumer of that name which has no local source would never run it.
        let of_broker = sandbox
            .builder()
            .source("books", sandbox.broker.queue("orders"));
        of_broker.register(inline::handler()).build().await.unwrap();
        publish(sandbox, "m-1", "Paid").await;
        publish_with(sandbox, "boks", "m-2", |it| it.local()).await;
        sandbox.until_count(1, refused).await;

        let books = || local(sandbox).register(inline::handler());
        books().build().await.unwrap();
        sandbox
            .until_count(1, &format!("{refused} AND failure LIKE '%`boks`%'"))
            .await;
        let outbox = sandbox.admin().await.outbox();
        outbox.redirect("boks", "books").await.unwrap();
        sandbox.until_count(0, UNSENT).await;
        relay.stop().await;

        let running = books().start().await;
        until_finished(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1", "m-2"]);
        assert_eq!(sandbox.broker.queue_state("books").ready, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_type_without_a_handler_waits_even_if_ignored_until_one_command_retires_it() {
        let sandbox = &Db::fresh(4).await;
        let old = || {
            local(sandbox)
                .register(inline::handler())
                .ignore(["Refunded"])
        };
        let running = old().start().await;
        for (id, message_type) in [("m-1", "Refunded"), ("m-2", "Refunded"), ("m-3", "Paid")] {
            publish(sandbox, id, message_type).await;
        }
        sandbox.until_count(3, UNFINISHED).await;
        let an_hour_ago = Db::in_seconds(-3600);
        sandbox
            .run(&format!(
                "UPDATE inbox_messages SET stored_at = {an_hour_ago}"
            ))
            .await;
        let alert = until_listed(sandbox, 1, AlertKind::Overdue).await.text();
        for command in [
            "reassign --consumer books --source books --type=Refunded --to-type NAME",
            "inbox waiting dead-letter --consumer books --type=Refunded",
        ] {
            assert!(alert.contains(command), "{alert}");
        }
        assert_eq!(sandbox.ledger_total().await, 0, "the key is in order");

        let messages = sandbox.admin().await.messages();
        let retired = Filter::new().consumer("books").message_type("Refunded");
        let retiring = messages.dead_letter_all(&retired, drop);
        assert_eq!(retiring.await.unwrap(), 2);
        sandbox.until_count(1, "ledger").await;
        running.stop().await;

        let running = old().register(refund::handler()).start().await;
        replay_all(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-3", "m-1", "m-2"]);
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
    async fn a_canary_with_a_local_source_takes_no_message_for_the_broker() {
        let sandbox = &Db::fresh(4).await;
        let canary = local(sandbox).register(inline::handler()).start().await;
        publish_to_broker(sandbox, "books", "e-1").await;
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
        publish_to_broker(sandbox, "books", "e-2").await;
        sandbox.until_count(2, SENT).await;
        old.stop().await;
        assert_eq!(sandbox.broker.queue_state("books").ready, 2);
        assert_eq!(sandbox.ledger().await, ["m-1"]);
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
        publish_with(sandbox, "books", "m-1", |it| it.local().tenant(&acme)).await;
        let mut tx = sandbox.pool.begin().await.unwrap();
        let other = tx.publish_bytes("books", r#"{"account":"acc-1","amount":7}"#);
        other.local().id("m-1").message_type("Paid").await.unwrap();
        tx.commit().await.unwrap();
        let running = books.start().await;
        until_finished(sandbox).await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-1"; 2]);
        assert_eq!(sandbox.dead_letters().await, ["collision"]);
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
                false => SourceConfig::new(sandbox.broker.queue("books")),
            };
            process(sandbox)
                .source("orders", sandbox.broker.queue("orders"))
                .source("books", booked)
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
async fn opinionated(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_consumers_own_rules_are_refused_with_the_publishers_way_to_say_the_same() {
    let sandbox = &Sqlite::fresh(4).await;
    let source = SourceConfig::local()
        .id([Place::IdProperty])
        .id_scope("local")
        .tenant(Place::header("tenant"))
        .message_type(Place::header("kind"))
        .transform(|envelope| async { Ok::<_, HandlerError>(envelope) });
    let inbox = process(sandbox)
        .source("books", source)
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

#[inbox_handler(consumer = "audit", from = "books")]
async fn intruder(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "books")]
async fn booking(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

/// On SQLite, a relay has no lock between reading a message and delivering it.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_does_not_deliver_a_message_that_has_left_the_outbox_since_it_was_read() {
    let sandbox = &Sqlite::fresh(4).await;
    let inbox = local(sandbox).register(booking::handler());
    let inbox = inbox.build().await.unwrap();
    publish(sandbox, "moved", "Paid").await;
    // This stands for another relay, which delivers the message after an operator has redirected it.
    let mut other = sandbox.pool.begin().await.unwrap();
    let delete = sqlx::query("DELETE FROM inbox_outbox");
    delete.execute(&mut *other).await.unwrap();
    let running = Running::start(inbox);
    tokio::time::sleep(Duration::from_millis(500)).await;
    other.commit().await.unwrap();

    publish(sandbox, "later", "Paid").await;
    until_finished(sandbox).await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ["later"]);
}

#[tokio::test]
async fn another_consumer_cannot_name_a_local_source() {
    let sandbox = &Sqlite::fresh(4).await;
    let refused = local(sandbox).register(intruder::handler()).build().await;
    let refused = refused.unwrap_err().to_string();
    assert!(
        refused.contains("belongs to the consumer of the same name"),
        "{refused}"
    );
}

/// Has no `from`, and would publish forever if it got its own local messages.
#[inbox_handler(consumer = "shop")]
async fn publish_to_account(order: OrderPlaced, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    tx.publish(&order.account, &order).local().id("m-1").await?;
    tx.publish("events", &order).await?;
    Ok(())
}

#[inbox_handler(consumer = "acc-1", from = "acc-1")]
async fn account(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

async fn kit(sandbox: &Sandbox<Sqlite>) -> TestInbox<'_, Sqlite> {
    TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .source("acc-1", SourceConfig::local())
            .register(publish_to_account::handler())
            .register(account::handler())
    })
    .await
}

#[tokio::test]
async fn the_kit_delivers_local_messages_only_when_asked_and_only_to_their_consumer() {
    let sandbox = &Sqlite::fresh(4).await;
    let inbox = kit(sandbox).await;
    for (id, expected) in [
        ("o-1", TestOutcome::Processed),
        ("o-2", TestOutcome::Duplicate),
    ] {
        inbox.source("orders").deliver(order(id)).await;
        assert_eq!(inbox.deliver_local().await, [expected]);
    }
    assert_eq!(inbox.deliver_local().await, []);
    assert_eq!(sandbox.ledger().await, ["m-1"]);
    let published = inbox.published().await;
    assert_eq!(
        Vec::from_iter(published.iter().map(|it| &it.destination)),
        ["events"; 2]
    );
}

#[tokio::test]
#[should_panic = "published to `acc-2`, but this inbox has no such consumer"]
async fn the_kit_fails_on_a_name_that_is_no_consumer() {
    let sandbox = &Sqlite::fresh(4).await;
    let inbox = kit(sandbox).await;
    inbox
        .deliver(Envelope::new(r#"{"account":"acc-2","amount":1}"#).id("o-1"))
        .await;
    inbox.deliver_local().await;
}

mod options {
    use super::*;

    on_each_database_tiered!(
        #[inbox_handler(consumer = "books", mode = "stored", order_by = "key")]
        async fn books(
            order: OrderPlaced,
            tx: &mut Tx<Db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            bill!(Db, order, id, tx);
            Ok(())
        }

        #[inbox_handler(consumer = "books", created_at = "header:created-at")]
        async fn timed(_order: OrderPlaced, _tx: &mut Tx<Db>) -> Result<(), HandlerError> {
            Ok(())
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_row_has_a_creation_time_if_any_recorded_rule_has_one() {
            let sandbox = &Db::fresh(4).await;
            let old = local(sandbox).register(books::handler()).start().await;
            publish(sandbox, "before", "Paid").await;
            until_finished(sandbox).await;
            old.stop().await;
            let new = || local(sandbox).register(timed::handler()).build();
            accept_ids(&sandbox.admin().await, &new().await.unwrap_err()).await;
            new().await.unwrap();

            let rolled_back = local(sandbox).register(books::handler()).start().await;
            publish(sandbox, "after", "Paid").await;
            until_finished(sandbox).await;
            rolled_back.stop().await;
            let timed = "SELECT message_id FROM inbox_messages WHERE created_at IS NOT NULL";
            assert_eq!(sandbox.texts(timed).await, ["after"]);
            assert_eq!(sandbox.ledger().await, ["before", "after"]);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_tenant_that_is_only_in_the_inboxs_header_is_invalid_also_in_a_replay() {
            let sandbox = &Db::fresh(4).await;
            for org in ["acme", "globex"] {
                publish_with(sandbox, "books", "invoice-1", |it| {
                    it.local().header("x-org", org)
                })
                .await;
            }
            let acme = Tenant::new("acme").unwrap();
            publish_with(sandbox, "books", "both", |it| {
                it.local().header("x-org", "acme").tenant(&acme)
            })
            .await;
            publish(sandbox, "neither", "Paid").await;
            let inbox = local(sandbox).register(books::handler());
            let running = inbox.tenant("header:x-org").start().await;
            until_finished(sandbox).await;
            assert_eq!(sandbox.dead_letters().await, ["invalid_tenant"; 2]);

            replay_all(sandbox).await;
            running.stop().await;
            assert_eq!(sorted_ledger(sandbox).await, ["both", "neither"]);
            let open = "inbox_dead_letters WHERE status = 'open' AND reason = 'invalid_tenant'";
            assert_eq!(sandbox.count(open).await, 2);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn copies_and_collisions_are_counted_by_whichever_process_relays_them() {
            let sandbox = &Db::fresh(4).await;
            let own = local(sandbox).register(books::handler());
            let relay = process(sandbox).relay(sandbox.broker.clone());
            for (id, inbox) in [("m-1", own), ("m-2", relay)] {
                let mut tx = sandbox.pool.begin().await.unwrap();
                for (amount, message_type) in
                    [(1, "Paid"), (1, "Paid"), (2, "Paid"), (1, "Refunded")]
                {
                    let payload = format!(r#"{{"account":"acc-1","amount":{amount}}}"#);
                    let message = tx.publish_bytes("books", payload).local().id(id);
                    message
                        .key("acc-1")
                        .message_type(message_type)
                        .await
                        .unwrap();
                }
                tx.commit().await.unwrap();
                let running = inbox.start().await;
                sandbox.until_count(0, UNSENT).await;
                let monitor = running.monitor();
                running.stop().await;
                let counts = monitor.consumer("books").unwrap_or(monitor.total());
                assert_eq!((counts.duplicates, counts.collisions), (1, 2), "{id}");
            }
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
