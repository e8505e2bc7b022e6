//! The service, which must compile against both versions. It uses only the API that the user docs show.

mod behavior;
mod handlers;
pub(crate) mod limited;

use std::io;
use std::time::Duration;

use inbox_runtime::admin::{Admin, Filter};
use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind, RabbitMq};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::schema::Tables;
use inbox_runtime::{Inbox, InboxBuilder, InboxDatabase, LOG_FILTER, SourceConfig};

use crate::Result;
use crate::database::{Database, with_pool};
use crate::message::{Consumer, Version};
use crate::site::{Site, address};
use behavior::{PARKING_DELAY, Replica};

/// Runs a replica until its standard input closes. It prints a line when it is ready, and one for each effect.
pub(crate) async fn serve(site: &Site, version: Version) -> Result {
    let site = site.clone();
    let database = Database::connect(&site).await?;
    let replica = Replica { site, version };
    match database {
        Database::Postgres(pool) => {
            run(handlers::postgres::on(Inbox::builder(pool)), replica).await
        }
        Database::MySql(pool) => run(handlers::mysql::on(Inbox::builder(pool)), replica).await,
        Database::Sqlite(pool) => run(handlers::sqlite::on(Inbox::builder(pool)), replica).await,
    }
}

async fn run<Db: InboxDatabase>(mut builder: InboxBuilder<Db>, replica: Replica) -> Result {
    let broker = RabbitMq::new(address("AMQP_URL")?);
    for consumer in Consumer::ALL {
        let mut declaration = Declaration::new(QueueKind::Classic);
        if consumer.is_ordered() {
            declaration = declaration.argument("x-single-active-consumer", true);
        }
        let queue = broker.queue(replica.site.queue(consumer));
        let source = SourceConfig::new(queue.declare(declaration));
        builder = builder.source(consumer.name(), source);
    }
    // The times are short, so that the work of a killed replica resumes while both versions still run.
    let retry = RetryPolicy::default()
        .first_delay(Duration::from_millis(100))
        .max_delay(PARKING_DELAY)
        .max_delay_in_memory(PARKING_DELAY / 2);
    let builder = builder
        .retry(retry)
        .lease(Duration::from_secs(4))
        .poll_interval(Duration::from_millis(250))
        .relay(broker.publisher())
        .state(replica);
    until_input_closes(builder).await
}

async fn until_input_closes<Db: InboxDatabase>(builder: InboxBuilder<Db>) -> Result {
    tracing_subscriber::fmt()
        .with_env_filter(LOG_FILTER)
        .with_writer(io::stderr)
        .init();
    let inbox = builder.migrate_on_start().build().await?;
    println!("ready");
    let input = tokio::task::spawn_blocking(|| io::read_to_string(io::stdin()));
    inbox.run_until(async { drop(input.await) }).await;
    Ok(())
}

/// Replays all open dead letters, as an operator would.
pub(crate) async fn replay(site: &Site) -> Result {
    let all = Filter::new().all_consumers();
    let report = with_pool!(Database::connect(site).await?, |pool| {
        let admin = Admin::open(pool, &Tables::default()).await?;
        let letters = admin.as_operator("upgrade").dead_letters();
        let report = letters.replay_all(&all, |_| ()).await?;
        // Commit 37b482a0 lets later messages pass an inline dead letter, so replaying that can need force.
        if !report.errors.is_empty() {
            let passed = Filter::new().consumer("inline_ordered");
            letters.force_replay_all(&passed, |_| ()).await?;
        }
        report
    });
    // The others stay open, for the next replay or the audit.
    for (id, error) in report.errors {
        eprintln!("dead letter {id} was not replayed: {error}");
    }
    Ok(())
}
