//! Tenants share no ids, ordering keys, idempotency keys or transactions.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, accept_ids,
    on_each_database_tiered, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::extract::{Attempt, Tenant};
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::testing::{self, TestInbox};
use inbox_runtime::{
    Batch, Envelope, HandlerError, InboxBuilder, MessageId, Outcome, Place, ProcessError,
    SourceConfig, Steps, Tx, inbox_handler,
};
use sqlx::{Postgres, Sqlite};

fn of(tenant: &'static str, id: &str) -> Envelope {
    order(id).header("x-tenant", tenant)
}

fn with_tenants<Db: TestDatabase>(builder: InboxBuilder<Db>) -> InboxBuilder<Db> {
    builder.tenant(Place::header("x-tenant"))
}

fn builder<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> InboxBuilder<Db> {
    with_tenants(sandbox.builder())
}

async fn write<Db: TestDatabase>(tx: &mut Tx<Db>, entry: String) -> sqlx::Result<()> {
    let account = "acc-1".to_owned();
    Db::bill(tx, &OrderPlaced { account, amount: 1 }, &entry).await
}

async fn ledger<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> Vec<String> {
    sandbox
        .texts("SELECT msg_id FROM ledger ORDER BY msg_id")
        .await
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    pub(super) async fn charge(
        _: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        tenant: Tenant,
    ) -> sqlx::Result<()> {
        tx.publish("charges", &1).await?;
        write(tx, format!("{tenant}:{id}")).await
    }

    #[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
    async fn in_order(
        _: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        let entry = format!("{}:{id}", id.tenant().unwrap());
        if entry == "a:1" && attempt.0 == 1 {
            return Err(HandlerError::retry_after(
                Duration::from_hours(1),
                "not yet",
            ));
        }
        Ok(write(tx, entry).await?)
    }

    #[tokio::test]
    async fn an_id_is_a_duplicate_only_within_its_tenant() {
        use Outcome::{Duplicate, Processed};
        let sandbox = Db::fresh(5).await;
        let inbox = builder(&sandbox)
            .register(charge::handler())
            .build()
            .await
            .unwrap();
        for (tenant, outcome) in [
            ("a", Processed),
            ("b", Processed),
            ("a", Duplicate),
            ("b", Duplicate),
        ] {
            assert_eq!(inbox.process(of(tenant, "1")).await, Ok(outcome));
        }
        assert_eq!(ledger(&sandbox).await, ["a:1", "b:1"]);
    }

    #[tokio::test]
    async fn a_stored_message_blocks_its_ordering_key_only_within_its_tenant() {
        let sandbox = Db::fresh(5).await;
        let inbox = TestInbox::start(&sandbox.pool, |it| {
            with_tenants(it).register(in_order::handler())
        })
        .await;
        inbox
            .deliver_all([of("a", "1"), of("a", "2"), of("b", "1"), of("b", "2")])
            .await;
        assert_eq!(ledger(&sandbox).await, ["b:1", "b:2"]);
        inbox.advance(Duration::from_hours(2)).await;
        assert_eq!(ledger(&sandbox).await, ["a:1", "a:2", "b:1", "b:2"]);
    }
);

/// Writes the id of its transaction as the amount.
#[inbox_handler(
    consumer = "billing",
    order_by = "payload:/account",
    messages_per_transaction = 16
)]
async fn shared(_: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    let insert =
        "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', txid_current(), $1)";
    let entry = format!("{}:{id}", id.tenant().unwrap_or_default());
    sqlx::query(insert).bind(entry).execute(tx).await.map(drop)
}

#[inbox_handler(consumer = "billing", batch(max = 16))]
async fn batched(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    for order in &orders {
        shared(OrderPlaced::clone(order), tx, order.id().clone()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn interleaved_tenants_are_grouped_in_order_and_never_mixed() {
    // The first source's messages are queued first. A message without a tenant must neither join a group nor start one.
    for (handler, first, second) in [
        (shared::handler(), "orders", "global"),
        (batched::handler(), "global", "orders"),
    ] {
        let sandbox = Postgres::fresh(5).await;
        sandbox.broker.publish("global", order("1"));
        for id in ["1", "2", "3"] {
            sandbox.publish(of("a", id));
            sandbox.publish(of("b", id));
        }
        let source = |name| match name {
            "global" => SourceConfig::new(sandbox.broker.queue(name))
                .without_tenant()
                .id_scope("g"),
            _ => SourceConfig::new(sandbox.broker.queue(name)),
        };
        let inbox = builder(&sandbox)
            .source(first, source(first))
            .source(second, source(second))
            .register(handler)
            .concurrency(1);
        let _running = inbox.start().await;
        sandbox.until_acked().await;
        let transactions = "SELECT string_agg(msg_id, ' ' ORDER BY id) FROM ledger GROUP BY amount";
        let mut transactions = sandbox.texts(transactions).await;
        transactions.sort();
        assert_eq!(transactions[..2], [":g/1", "a:1 a:2 a:3"]);
        // If the first transaction was slow, the later groups are smaller.
        assert_eq!(transactions[2..].join(" "), "b:1 b:2 b:3");
    }
}

#[inbox_handler(consumer = "reports", batch(max = 2))]
async fn report(_: Batch<OrderPlaced>, tx: &mut Tx<Sqlite>, tenant: Tenant) -> sqlx::Result<()> {
    tx.publish("reports", &1)
        .id(tenant.as_str())
        .await
        .map(drop)
}

#[tokio::test]
async fn published_messages_inherit_the_tenant_and_get_ids_of_their_own() {
    let sandbox = Sqlite::fresh(5).await;
    for (place, header) in [
        (Place::header("x-tenant"), "x-tenant"),
        (Place::KeyProperty, "tenant-id"),
    ] {
        let inbox = TestInbox::start(&sandbox.pool, |it| {
            it.tenant(place.clone())
                .register(sqlite::charge::handler())
                .register(report::handler())
        })
        .await;
        let mut ids = BTreeSet::new();
        for tenant in ["a", "b"] {
            inbox.deliver(of(tenant, "1").key(tenant)).await;
            for sent in inbox.published().await {
                let headers = sent.envelope.headers;
                assert_eq!(headers.get_str(header), Some(tenant));
                assert_eq!(
                    headers.get_str("causation-id"),
                    (sent.destination == "charges").then_some("1")
                );
                ids.insert(sent.envelope.id);
            }
        }
        assert_eq!(ids.len(), 4);
    }
}

#[inbox_handler(consumer = "billing")]
async fn with_step(
    _: OrderPlaced,
    steps: Steps<Sqlite>,
    tenant: Tenant,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    let key = steps
        .run("charge", async |key| Ok::<_, HandlerError>(key))
        .await?;
    if attempt.0 == 1 {
        return Err("not yet".into());
    }
    Ok(write(&mut *steps.begin().await, format!("{tenant}:{key}")).await?)
}

#[tokio::test]
async fn a_tenant_from_a_transform_has_its_own_steps_and_survives_parking() {
    let sandbox = Sqlite::fresh(5).await;
    let source = SourceConfig::without_broker()
        .id([Place::IdProperty])
        .transform(|envelope| async move {
            let tenant = envelope.key.clone().unwrap_or_default();
            Ok(envelope.header("x-tenant", tenant))
        });
    let inbox = TestInbox::start(&sandbox.pool, |it| {
        with_tenants(it)
            .source("orders", source.clone())
            .register(with_step::handler())
    })
    .await;
    inbox
        .deliver_all(["a", "b"].map(|key| order("1").key(key)))
        .await;
    inbox.advance(Duration::from_hours(1)).await;
    let [a, b] = ledger(&sandbox).await.try_into().unwrap();
    assert_ne!(a.strip_prefix("a:").unwrap(), b.strip_prefix("b:").unwrap());
    let outcome = inbox.deliver(order("2")).await;
    assert!(
        matches!(outcome, testing::TestOutcome::DeadLetter(why) if why.contains("not a valid tenant"))
    );
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn reject(_: OrderPlaced, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Err(HandlerError::reject("no"))
}

async fn mark_failed(failed: FailedMessage<'_>, tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    let tenant: Tenant = failed.extract()?;
    Ok(write(tx, format!("{tenant}:failed")).await?)
}

#[tokio::test]
async fn dead_letters_belong_to_their_tenant_and_are_replayed_for_it() {
    let sandbox = Sqlite::fresh(5).await;
    let handler = reject::handler().dead_letter_hook(mark_failed);
    let hooked = builder(&sandbox).register(handler).circuit_breaker(None);
    let inbox = hooked.build().await.unwrap();
    for message in [
        order("1"),
        of("c", "1\x1Fa\x1F"),
        of("c", "").message_type("Other"),
    ] {
        assert!(matches!(
            inbox.process(message).await,
            Ok(Outcome::Unroutable(_))
        ));
    }
    for message in [of("a", "1"), of("b", "1")] {
        assert_eq!(inbox.process(message).await, Ok(Outcome::DeadLettered));
    }
    let letters =
        "SELECT coalesce(tenant, '') || ':' || reason FROM inbox_dead_letters ORDER BY id";
    assert_eq!(
        sandbox.texts(letters).await,
        [
            ":invalid_tenant",
            "c:invalid_id",
            "c:unknown_type",
            "a:rejected",
            "b:rejected"
        ]
    );
    let missing = "the tenant cannot be read from the header `x-tenant`: it is missing";
    assert!(sandbox.dead_letter_texts().await[0].starts_with(missing));

    let fixed = builder(&sandbox).register(sqlite::charge::handler());
    let (fixed, of_b) = (
        fixed.build().await.unwrap(),
        Filter::new().all_consumers().tenant("b"),
    );
    let letters = fixed.admin().as_operator("ada").dead_letters();
    letters.replay_all(&of_b, drop).await.unwrap();
    let _running = Running::start(fixed);
    sandbox.until_count(3, "ledger").await;
    assert_eq!(ledger(&sandbox).await, ["a:failed", "b:1", "b:failed"]);
}

#[tokio::test]
async fn adding_tenants_is_a_change_of_the_id_rules() {
    let sandbox = Sqlite::fresh(5).await;
    let plain = || sandbox.builder().register(reject::handler());
    let admin = plain().build().await.unwrap().admin().as_operator("ada");
    assert!(
        with_tenants(plain())
            .manifest()
            .ends_with(" tenant=header:x-tenant\n")
    );
    let claim =
        "INSERT INTO inbox_processed_messages (consumer_name, message_id) VALUES ('billing', '1')";
    sandbox.run(claim).await;
    accept_ids(&admin, &with_tenants(plain()).build().await.unwrap_err()).await;
    with_tenants(plain()).build().await.unwrap();
}

#[tokio::test]
async fn a_tenant_is_never_assumed() {
    let sandbox = Sqlite::fresh(5).await;
    let plain = || sandbox.builder().register(sqlite::charge::handler());
    let with_exception =
        with_tenants(plain()).source("global", SourceConfig::without_broker().without_tenant());
    for (builder, says) in [(plain(), "`.tenant(place)`"), (with_exception, "`global`")] {
        let error = builder.build().await.unwrap_err();
        assert!(
            matches!(error.problems(), [one] if one.contains(says)),
            "{error}"
        );
    }
    let inbox = plain().source(
        "orders",
        SourceConfig::without_broker().tenant(Place::KeyProperty),
    );
    let result = inbox.build().await.unwrap().process(order("1")).await;
    assert!(matches!(result, Err(ProcessError::SourceRequired { .. })));
}
