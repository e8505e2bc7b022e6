//! An operator's batches stay within their time limit, however long a round trip takes.

use inbox_guarantees::BuilderExt as _;
use inbox_runtime::admin::{Admin, Filter, RerunRequest};
use inbox_runtime::schema::Tables;
use sqlx::Postgres;

use crate::advancing::tapped;
use crate::fleet::{Fleet, ORDERED, STORED, ids};

#[tokio::test(flavor = "multi_thread")]
async fn slow_rows_are_dead_lettered_in_separate_transactions() {
    let fleet = Fleet::<Postgres>::new().await;
    fleet.store(STORED, &ids(3, 1)).await;
    let slow = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.6); RETURN new; END';
        CREATE TRIGGER slow BEFORE INSERT ON inbox_dead_letters FOR EACH ROW EXECUTE FUNCTION slow()";
    fleet.sandbox.run(slow).await;

    let messages = fleet.sandbox.admin().await.messages();
    let billing = Filter::new().consumer("billing");
    let canceling = messages.dead_letter_all(&billing, drop);
    assert_eq!(canceling.await.unwrap(), 3);
    let transactions = "SELECT count(DISTINCT xmin::text) FROM inbox_messages";
    assert_eq!(fleet.sandbox.number(transactions).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rerun_takes_no_round_trip_for_each_key() {
    let (fleet, ids) = (Fleet::<Postgres>::new().await, ids(200, 1));
    let running = fleet.inbox(ORDERED).start().await;
    fleet.publish(&ids);
    fleet.until_rows(200, "done_at IS NOT NULL").await;

    let (trips, pool, _tap) = tapped(&fleet).await;
    let admin = Admin::open(pool, &Tables::default())
        .await
        .unwrap()
        .as_operator("ada");
    let request = RerunRequest::new("vat", "the VAT was wrong");
    admin
        .messages()
        .rerun(&Filter::new().consumer("billing"), request, drop)
        .await
        .unwrap();
    assert!(trips.seen().len() < ids.len(), "{}", trips.seen().len());
    fleet.sandbox.until_count(400, "ledger").await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_lettering_and_discarding_a_backlog_take_no_round_trip_for_each_row() {
    let (fleet, ids) = (Fleet::<Postgres>::new().await, ids(200, 2));
    fleet.store(ORDERED, &ids).await;

    let (trips, pool, _tap) = tapped(&fleet).await;
    let admin = Admin::open(pool, &Tables::default()).await.unwrap();
    let admin = admin.as_operator("ada");
    let messages = admin.messages();
    let before = trips.seen().len();
    let billing = Filter::new().consumer("billing");
    // A batch ends by time, so their number depends on the machine.
    let mut batches = 0;
    let canceling = messages.dead_letter_all(&billing, |_| batches += 1);
    assert_eq!(canceling.await.unwrap(), 400);
    let taken = trips.seen().len() - before;
    assert!(
        batches < 10 && taken < 65 * batches,
        "{taken} round trips in {batches} batches"
    );
    assert_eq!(fleet.sandbox.dead_letters().await, ["canceled"; 400]);
    fleet.until_rows(400, "status = 'dead'").await;

    let _ = trips.take();
    let letters = admin.dead_letters();
    assert_eq!(
        letters.discard_all(&billing, drop).await.unwrap().changed,
        400
    );
    // The size of a group depends on the machine too.
    let trips = trips.take();
    let groups = trips.iter().filter(|trip| trip.says("COMMIT")).count();
    assert!(
        trips.len() < 25 * groups,
        "{} round trips in {groups} groups",
        trips.len()
    );
    assert_eq!(fleet.rows("TRUE").await, 0);
}
