//! The service and the SQL in the guide's chapter "Porting a consumer".

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{TestDatabase as _, assert_in_guide, environment};
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{
    Envelope, Inbox, InboxBuilder, Outcome, Place, SourceConfig, Tx, inbox_handler,
};
use lapin::types::AMQPValue;
use serde_json::json;
use sqlx::Postgres;

const GUIDE: &str = include_str!("../../../../inbox-runtime/docs/guide/porting.md");

// From porting.md:

#[derive(serde::Deserialize)]
struct Online {
    courier: i64,
}

#[derive(serde::Deserialize)]
struct JobTaken {
    courier: i64,
    job: i64,
}

#[inbox_handler(consumer = "dispatch", on = "courier.online", order_by = "key")]
async fn online(event: Online, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    repository::set_status(tx, event.courier, "free").await
}

#[inbox_handler(consumer = "dispatch", on = "job.taken", order_by = "key")]
async fn job_taken(event: JobTaken, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    repository::assign(tx, event.courier, event.job).await
}

fn configure(inbox: InboxBuilder<Postgres>, source: SourceConfig) -> InboxBuilder<Postgres> {
    let source = source
        .id("payload:/event_id")
        .message_type("payload:/kind")
        .key("payload:/courier");
    inbox
        .source("couriers", source)
        .register(online::handler())
        .register(job_taken::handler())
        .ignore("courier.moved")
}

// End of the guide's code.

#[tokio::test]
async fn a_job_is_assigned_once() {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run(repository::TABLES).await;
    let pool = sandbox.pool.clone();
    let source = SourceConfig::new(RabbitMq::new("amqp://unused").queue("couriers"));
    let inbox = TestInbox::start(&pool, |inbox| configure(inbox, source.clone())).await;
    let taken = |n| {
        let body = format!(r#"{{"event_id":"e-{n}","kind":"job.taken","courier":7,"job":{n}}}"#);
        Envelope::new(body)
    };
    assert_eq!(inbox.deliver(taken(0)).await, TestOutcome::Processed);
    assert_eq!(inbox.deliver(taken(0)).await, TestOutcome::Duplicate);

    let jobs = || sqlx::query_scalar("SELECT count(*) FROM jobs").fetch_one(&pool);
    inbox.checks(taken, jobs).all().await;
}

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("porting.rs"));
}

mod repository {
    use sqlx::PgConnection;

    pub(super) const TABLES: &str = "CREATE TABLE jobs (id bigint, courier bigint); \
        CREATE TABLE couriers AS SELECT 7 AS id, 'away' AS status";

    pub(super) async fn set_status(conn: &mut PgConnection, id: i64, to: &str) -> sqlx::Result<()> {
        let update = sqlx::query("UPDATE couriers SET status = $2 WHERE id = $1");
        update.bind(id).bind(to).execute(conn).await?;
        Ok(())
    }

    pub(super) async fn assign(conn: &mut PgConnection, id: i64, job: i64) -> sqlx::Result<()> {
        let insert = sqlx::query("INSERT INTO jobs VALUES ($1, $2)");
        insert.bind(job).bind(id).execute(&mut *conn).await?;
        set_status(conn, id, "busy").await
    }
}

#[inbox_handler(consumer = "dispatch")]
async fn any_event(event: JobTaken, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    repository::assign(tx, event.courier, event.job).await
}

#[tokio::test]
async fn imported_ids_are_duplicates() {
    let mut blocks = GUIDE.split("```");
    let import = blocks.find_map(|it| it.strip_prefix("sql")).unwrap();
    let expressions = GUIDE.split('`').filter(|it| it.starts_with("concat("));
    let expressions = Vec::from_iter(["event_id::text"].into_iter().chain(expressions));
    let plain = || SourceConfig::without_broker().id(Place::header("ce-id"));
    let tenant = || Place::header("x-tenant");
    let sources = [
        plain(),
        plain().id_scope("eu"),
        plain().tenant(tenant()),
        plain().id_scope("eu").tenant(tenant()),
        plain().id(Place::CloudEventId),
    ];
    assert_eq!(expressions.len(), sources.len());

    for (expression, source) in expressions.into_iter().zip(sources) {
        let sandbox = Postgres::fresh(10).await;
        sandbox.run(repository::TABLES).await;
        let old = "CREATE TABLE processed AS \
            SELECT 1 AS event_id, 'acme' AS tenant, '/caf\u{e9}' AS source, now() AS processed_at";
        sandbox.run(old).await;
        sandbox
            .run(&import.replace("event_id::text", expression))
            .await;

        let builder = Inbox::builder(sandbox.pool.clone()).source("direct", source);
        let inbox = builder
            .register(any_event::handler())
            .build()
            .await
            .unwrap();
        for (id, outcome) in [("1", Outcome::Duplicate), ("2", Outcome::Processed)] {
            let event = Envelope::new(format!(r#"{{"courier":7,"job":{id}}}"#))
                .header("ce-specversion", "1.0")
                .header("ce-source", "/caf\u{e9}")
                .header("ce-id", id)
                .header("x-tenant", "acme");
            assert_eq!(inbox.process(event).await.unwrap(), outcome, "{expression}");
        }
        let jobs = sandbox.texts("SELECT id::text FROM jobs").await;
        assert_eq!(jobs, ["2"], "{expression}");
    }
}

mod slow {
    use super::*;

    fn event(courier: i64, number: i64, kind: &str) -> Envelope {
        let id = format!("e-{courier}-{number}");
        let event = json!({ "event_id": id, "kind": kind, "courier": courier, "job": number });
        Envelope::new(event.to_string())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_courier_keeps_the_order_of_a_backlog_through_an_outage_and_a_handover() {
        let history = "INSERT INTO couriers SELECT generate_series(1, 4), 'away';
            CREATE TABLE history (position serial, courier int, status text);
            CREATE RULE record AS ON UPDATE TO couriers
                DO ALSO INSERT INTO history (courier, status) VALUES (new.id, new.status)";
        let deployment = Deployment::new(&format!("{}; {history}", repository::TABLES)).await;
        let sandbox = &deployment.sandbox;
        let single = [("x-single-active-consumer", AMQPValue::Boolean(true))];
        let queue = TestQueue::on(&environment("AMQP_URL"), QueueKind::Classic, &single).await;
        let kinds = ["courier.online", "courier.moved", "job.taken"];
        for courier in 1..=4 {
            for (number, kind) in (0..15).zip(kinds.iter().cycle()) {
                queue
                    .publish(event(courier, number, kind).id("unused"))
                    .await;
            }
        }

        let replicas =
            deployment.start(|inbox| configure(inbox, SourceConfig::new(queue.source())));
        let [first, second] = deployment.interrupt("couriers", replicas).await;
        first.stop().await;
        sandbox.until_count(40, "history").await;
        second.stop().await;

        let statuses =
            "SELECT string_agg(status, ' ' ORDER BY position) FROM history GROUP BY courier";
        let expected = ["free busy"; 5].join(" ");
        assert_eq!(sandbox.texts(statuses).await, [expected.as_str(); 4]);
        assert_eq!(sandbox.count("jobs").await, 20);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_old_service_and_the_new_one_share_their_claims_during_the_switch() {
        let blocks = GUIDE.split("```").filter_map(|it| it.strip_prefix("sql"));
        let claim = Vec::from_iter(blocks)[1];
        let deployment = Deployment::new(repository::TABLES).await;
        let sandbox = &deployment.sandbox;
        (0..30).for_each(|job| sandbox.publish(event(7, job, "job.taken")));
        let source = || SourceConfig::new(sandbox.broker.queue("orders"));
        let replicas = deployment.start(|inbox| configure(inbox, source()));
        let replicas = deployment.interrupt("jobs", replicas).await;

        // The old service gets a copy of every second event.
        for job in (0..30).step_by(2) {
            let mut tx = sandbox.pool.begin().await.unwrap();
            let claimed = sqlx::query(claim).bind(format!("e-7-{job}"));
            if claimed.execute(&mut *tx).await.unwrap().rows_affected() == 1 {
                repository::assign(&mut tx, 7, job).await.unwrap();
            }
            tx.commit().await.unwrap();
        }
        deployment.finish(replicas).await;

        let jobs = sandbox.texts("SELECT id::text FROM jobs ORDER BY jobs.id");
        assert_eq!(jobs.await, Vec::from_iter((0..30).map(|it| it.to_string())));
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }
}
