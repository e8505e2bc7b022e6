//! The service and the SQL in the guide's chapter "Porting a consumer".

use inbox_guarantees::TestDatabase as _;
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{
    Envelope, Inbox, InboxBuilder, Outcome, Place, SourceConfig, Tx, inbox_handler,
};
use sqlx::Postgres;

const GUIDE: &str = include_str!("../../../../inbox-runtime/docs/guide/porting.md");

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
    let items = include_str!("porting.rs").split("\n\n");
    for item in items
        .skip(3)
        .take_while(|it| !it.starts_with("#[tokio::test]"))
    {
        assert!(GUIDE.contains(item), "the guide differs from:\n{item}");
    }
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
