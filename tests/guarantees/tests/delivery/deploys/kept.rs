//! A process keeps the messages of the subscriptions that it lacks, until an operator retires them.

use inbox_guarantees::alerts::{AlertsExt as _, until_cleared, until_listed, until_raised};
use inbox_guarantees::subscribers::{ids, numbered, ordered, stored, subscriber};
use inbox_guarantees::{
    BuilderExt as _, Sandbox, TestDatabase, on_each_database, on_each_database_tiered,
};
use inbox_runtime::admin::Retirement;
use inbox_runtime::brokers::memory::{MemoryBroker, MemorySource};
use inbox_runtime::monitor::AlertKind::SubscriptionMissing;
use inbox_runtime::{Envelope, Place, SourceConfig};

const UNFINISHED: &str = "inbox_messages WHERE status NOT IN ('done', 'dead')";

fn queue<Db: TestDatabase>(sandbox: &Sandbox<Db>) -> MemorySource {
    sandbox.broker.queue("orders")
}

async fn deliver<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    numbers: std::ops::Range<usize>,
    name: &str,
) {
    numbers.for_each(|number| sandbox.publish(numbered(number, name)));
    sandbox.until_acked().await;
}

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_consumer_gets_every_message_through_a_rolling_deploy_and_a_rollback() {
        for mail in [ordered("mail", &[]), stored("mail", &[])] {
            let (sandbox, audit) = (Db::fresh(4).await, ordered("audit", &[]));
            let old = sandbox.deploy(queue(&sandbox), [audit]).await;
            deliver(&sandbox, 0..1, "Placed").await;
            assert_eq!(sandbox.count("inbox_messages").await, 0);

            let new = sandbox.deploy(queue(&sandbox), [audit, mail]).await;
            for number in 1..11 {
                sandbox.deliver(numbered(number, "Placed")).await;
            }
            sandbox.until_run_by("mail", &ids(1..11)).await;
            new.stop().await;
            old.stop().await;

            let rolled_back = sandbox.deploy(queue(&sandbox), [audit]).await;
            deliver(&sandbox, 9..21, "Placed").await;
            deliver(&sandbox, 15..16, "Placed").await;
            assert_eq!(
                sandbox.count(UNFINISHED).await,
                10,
                "copies are not kept again"
            );
            rolled_back.stop().await;

            // These must not overtake the kept ones.
            (21..25).for_each(|number| sandbox.publish(numbered(number, "Placed")));
            let new = sandbox.deploy(queue(&sandbox), [audit, mail]).await;
            sandbox.until_run_by("mail", &ids(1..25)).await;
            sandbox.until_run_by("audit", &ids(0..25)).await;
            new.stop().await;
            assert_eq!(sandbox.dead_letters().await, [""; 0]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn retiring_deletes_only_kept_messages_and_frees_their_keys() {
        let (sandbox, placed) = (Db::fresh(4).await, ordered("billing", &["Placed"]));
        let (admin, both) = (
            sandbox.admin().await,
            ordered("billing", &["Placed", "Paid"]),
        );
        sandbox.deploy(queue(&sandbox), [both]).await.stop().await;
        let source = SourceConfig::new(queue(&sandbox)).ignore_unknown_types();
        let running = sandbox.deploy(source, [placed]).await;
        for (number, name) in ["Placed", "Paid", "Placed", "Paid"].into_iter().enumerate() {
            sandbox.publish(numbered(number, name));
        }
        sandbox.until_acked().await;
        assert_eq!(
            sandbox.run_by("billing").await,
            ids([0]),
            "the key waits for the kept message"
        );
        let alerts = until_listed(&sandbox, 1, SubscriptionMissing).await;
        let command = "`inbox consumers retire billing --source orders --type Paid`";
        assert!(alerts.text().contains(command), "{}", alerts.text());
        until_raised(&running.monitor(), SubscriptionMissing).await;

        let typo = Retirement::new("billing").message_type("Payed");
        let refused = admin.retire(&typo).await.unwrap_err().to_string();
        assert!(
            refused.contains("Payed") && refused.contains("Paid"),
            "{refused}"
        );
        let paid = Retirement::new("billing").message_type("Paid");
        assert_eq!(admin.count_kept(&paid).await.unwrap(), 2);
        assert_eq!(admin.retire(&paid).await.unwrap(), 2);
        deliver(&sandbox, 4..5, "Paid").await;
        sandbox.until_run_by("billing", &ids([0, 2])).await;
        sandbox.until_count(0, UNFINISHED).await;
        until_cleared(&running.monitor(), SubscriptionMissing).await;
        running.stop().await;
    }
);

mod tiered {
    use super::*;

    on_each_database_tiered!(
        #[tokio::test(flavor = "multi_thread")]
        async fn a_typo_in_on_or_from_loses_nothing() {
            let (sandbox, audit) = (
                Db::fresh(4).await,
                subscriber("audit", &[]).from(&["orders"]),
            );
            let build = |billing| {
                let refunds =
                    SourceConfig::new(sandbox.broker.queue("refunds")).id_scope("refunds");
                let handlers = [
                    audit,
                    subscriber("refunds", &[]).from(&["refunds"]),
                    billing,
                ];
                sandbox
                    .build_with(queue(&sandbox), handlers)
                    .source("refunds", refunds)
            };
            let billing = ordered("billing", &["Placed"]).from(&["orders"]);
            let first = build(billing).start().await;
            first.until_ready().await;
            deliver(&sandbox, 0..1, "Placed").await;
            first.stop().await;
            let typos = [
                (1..4, billing.on(&["Placd"])),
                (4..7, billing.from(&["refunds"]).on(&["Other"])),
            ];
            for (numbers, typo) in typos {
                let running = build(typo).start().await;
                deliver(&sandbox, numbers, "Placed").await;
                until_raised(&running.monitor(), SubscriptionMissing).await;
                running.stop().await;
            }
            let fixed = build(billing).start().await;
            sandbox.until_run_by("billing", &ids(0..7)).await;
            fixed.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_consumer_that_moves_to_another_source_loses_no_copy() {
            for is_new in [true, false] {
                let sandbox = Db::fresh(4).await;
                let (audit, mail) = (
                    ordered("audit", &[]).from(&["orders"]),
                    ordered("mail", &[]),
                );
                let with_second = |mail| {
                    let handlers = [audit, mail, ordered("other", &[]).from(&["second"])];
                    sandbox
                        .build_with(queue(&sandbox), handlers)
                        .source("second", sandbox.broker.queue("second"))
                };
                let old = match is_new {
                    true => sandbox.build_with(queue(&sandbox), [audit, mail]),
                    false => with_second(mail.from(&["orders"])),
                };
                let old = old.start().await;
                old.until_ready().await;
                old.stop().await;
                let new = with_second(mail.from(&["second"])).start().await;
                deliver(&sandbox, 0..1, "Placed").await;
                sandbox.broker.publish("second", numbered(0, "Placed"));
                sandbox.until_acked().await;
                let (admin, old) = (
                    sandbox.admin().await,
                    Retirement::new("mail").source("orders"),
                );
                // A row with an id has taken the place of the second source's copy.
                assert_eq!(admin.retire(&old).await.unwrap(), u64::from(is_new));
                sandbox
                    .run("UPDATE inbox_messages SET source = 'second'")
                    .await;
                sandbox.until_run_by("mail", &ids([0])).await;
                sandbox.until_count(0, UNFINISHED).await;
                new.stop().await;
            }
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_retirement_before_the_deploy_holds_until_a_new_start() {
            let (sandbox, audit, mail) = (
                Db::fresh(4).await,
                ordered("audit", &[]),
                ordered("mail", &[]),
            );
            let old = sandbox.deploy(queue(&sandbox), [audit, mail]).await;
            let admin = sandbox.admin().await;
            assert_eq!(admin.retire(&Retirement::new("mail")).await.unwrap(), 0);
            // Opening the source again is no new start.
            sandbox.broker.crash();
            deliver(&sandbox, 0..1, "Placed").await;
            old.stop().await;
            let new = sandbox.deploy(queue(&sandbox), [audit]).await;
            deliver(&sandbox, 1..2, "Placed").await;
            assert_eq!(sandbox.count(UNFINISHED).await, 0);

            sandbox
                .deploy(queue(&sandbox), [audit, mail])
                .await
                .stop()
                .await;
            deliver(&sandbox, 2..3, "Placed").await;
            new.stop().await;
            let old = sandbox.deploy(queue(&sandbox), [audit, mail]).await;
            sandbox.until_run_by("mail", &ids([0, 2])).await;
            old.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_process_that_has_not_noticed_a_retirement_keeps_nothing() {
            let (sandbox, audit) = (Db::fresh(4).await, ordered("audit", &[]));
            sandbox
                .deploy(queue(&sandbox), [audit, ordered("mail", &[])])
                .await
                .stop()
                .await;
            let builder = sandbox.build_with(queue(&sandbox), [audit]);
            let running = builder
                .poll_interval(std::time::Duration::from_mins(10))
                .start()
                .await;
            deliver(&sandbox, 0..1, "Placed").await;
            assert_eq!(
                sandbox
                    .admin()
                    .await
                    .retire(&Retirement::new("mail"))
                    .await
                    .unwrap(),
                1
            );
            deliver(&sandbox, 1..2, "Placed").await;
            assert_eq!(sandbox.count("inbox_messages").await, 0);
            running.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_message_is_kept_as_its_own_build_reads_it() {
            static REFERENCE: Place = Place::header("reference");
            let (sandbox, audit) = (Db::fresh(4).await, subscriber("audit", &[]));
            let mail = ordered("mail", &["Mail"]).id(&REFERENCE);
            let new = || SourceConfig::new(queue(&sandbox)).message_type("header:kind");
            sandbox.deploy(new(), [audit, mail]).await.stop().await;
            let old = sandbox.deploy(queue(&sandbox), [audit]).await;
            let message = |number| numbered(number, "Placed").header("kind", "Mail");
            sandbox.publish(message(0).header("reference", "r-0"));
            sandbox.publish(numbered(1, "Mail"));
            sandbox.publish(message(2));
            sandbox
                .deliver(
                    message(3)
                        .header("reference", "r-0")
                        .with_body(r#"{"account":"acc-2"}"#),
                )
                .await;
            old.stop().await;
            assert_eq!(
                sandbox
                    .count("inbox_messages WHERE message_id = 'r-0' AND ordering_key = 'acc-1'")
                    .await,
                1
            );

            let new = sandbox.deploy(new(), [audit, mail]).await;
            sandbox.until_count(2, "inbox_dead_letters").await;
            sandbox.until_count(0, UNFINISHED).await;
            new.stop().await;
            assert_eq!(sandbox.run_by("mail").await, ["r-0"]);
            let mut reasons = sandbox.dead_letters().await;
            reasons.sort();
            assert_eq!(reasons, ["collision", "invalid_id"]);
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn a_message_for_a_build_with_a_transform_is_identified_by_that_build() {
            let (sandbox, audit) = (Db::fresh(4).await, subscriber("audit", &[]));
            let new = || {
                let source = SourceConfig::new(queue(&sandbox)).id(Place::IdProperty);
                source.transform(|message: Envelope| async move {
                    let id = message.id.clone().unwrap_or_default().to_uppercase();
                    Ok(message.id(id))
                })
            };
            let both = || sandbox.build_with(new(), [audit, subscriber("mail", &[])]);
            let first = both().start().await;
            first.until_ready().await;
            first.stop().await;
            let old = sandbox.deploy(queue(&sandbox), [audit]).await;
            deliver(&sandbox, 0..1, "Placed").await;
            old.stop().await;
            assert_eq!(
                sandbox
                    .count("inbox_messages WHERE message_id IS NULL")
                    .await,
                1
            );
            let refused = both().build().await.unwrap_err();
            inbox_guarantees::accept_ids(&sandbox.admin().await, &refused).await;
            let new = both().start().await;
            sandbox.until_run_by("mail", &["M-0".to_owned()]).await;
            new.stop().await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn coverage_follows_a_queue_to_a_new_address_but_not_to_a_namesake() {
            let (sandbox, audit) = (Db::fresh(4).await, ordered("audit", &["Placed"]));
            let both = [audit, ordered("mail", &["Placed", "Paid"])];
            sandbox.deploy(queue(&sandbox), both).await.stop().await;
            let moved = MemoryBroker::new();
            let neighbor = SourceConfig::new(moved.queue("orders")).ignore_unknown_types();
            let neighbor = sandbox
                .deploy(neighbor, [ordered("neighbor", &["Placed"])])
                .await;
            moved.publish("orders", numbered(0, "Paid"));
            moved.until_idle().await;
            neighbor.stop().await;
            assert_eq!(sandbox.count("inbox_messages").await, 0);

            let elsewhere = MemoryBroker::new();
            let old = sandbox.deploy(elsewhere.queue("orders"), [audit]).await;
            elsewhere.publish("orders", numbered(1, "Paid"));
            elsewhere.until_idle().await;
            old.stop().await;
            let new = sandbox.deploy(elsewhere.queue("orders"), both).await;
            sandbox.until_run_by("mail", &ids([1])).await;
            new.stop().await;
        }
    );
}
