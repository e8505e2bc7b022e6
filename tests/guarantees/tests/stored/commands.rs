//! An operator's bulk action affects only the consumers that it names.

use inbox_guarantees::{BuilderExt as _, TestDatabase as _, on_each_database};
use inbox_runtime::__internal::Mode;
use inbox_runtime::admin::{AdminError, Filter, RerunRequest};

use crate::fleet::{AUDIT, Fleet, STORED};

on_each_database!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_bulk_action_needs_a_consumer_and_leaves_the_others_alone() {
        let fleet = Fleet::<Db>::new().await;
        let running = fleet
            .inbox(STORED)
            .register(fleet.clerk.handler::<Db>(AUDIT.mode(Mode::Stored)))
            .start()
            .await;
        fleet.deliver(&["a-1"]).await;
        fleet.until_rows(2, "status = 'done'").await;

        let admin = fleet.sandbox.admin().await;
        let (letters, messages, unscoped) = (
            admin.dead_letters(),
            admin.messages(),
            Filter::new().message_ids(["a-1"]),
        );
        let request = |id| RerunRequest::new(id, "the VAT was wrong");
        for error in [
            messages.rerun(&unscoped, request("none"), drop).await.err(),
            messages.retry_now(&unscoped, drop).await.err(),
            letters.replay_all(&unscoped, drop).await.err(),
            letters.discard_all(&unscoped, drop).await.err(),
            admin.erase(&unscoped).await.err(),
            admin.purge(&Filter::default(), drop).await.err(),
        ] {
            assert!(matches!(error, Some(AdminError::NoConsumer)), "{error:?}");
        }

        let billing = Filter::new().consumer("billing");
        for (id, filter, booked) in [
            ("one", &billing, (2, 1)),
            ("all", &unscoped.all_consumers(), (3, 2)),
        ] {
            messages.rerun(filter, request(id), drop).await.unwrap();
            fleet.until_rows(2, "status = 'done'").await;
            assert_eq!(
                (
                    fleet.booked("billing").await.len(),
                    fleet.booked("audit").await.len()
                ),
                booked
            );
        }
        running.stop().await;

        fleet
            .sandbox
            .run(&format!(
                "UPDATE inbox_processed_messages SET received_at = {}",
                Db::in_seconds(-400 * 86_400)
            ))
            .await;
        admin.purge(&billing, drop).await.unwrap();
        assert_eq!(
            fleet
                .sandbox
                .count("inbox_processed_messages WHERE consumer_name = 'audit'")
                .await,
            1
        );
        assert_eq!(fleet.sandbox.claims_total().await, 1);
    }
);
