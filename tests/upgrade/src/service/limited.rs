//! A replica whose calls share one rate limit with those of the other version.

use std::fs::File;
use std::io::Write as _;
use std::time::SystemTime;

use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::Rate;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, InboxDatabase, MessageId, State, Steps,
    inbox_handler,
};

use super::behavior::Replica;
use super::until_input_closes;
use crate::Result;
use crate::database::Database;
use crate::message::Version;
use crate::site::{CALLS_PER_SECOND, LIMITED_MESSAGES, Site};

macro_rules! handler {
    ($name:ident, $db:ty) => {
        #[inbox_handler(consumer = "limited")]
        async fn $name(
            _: u32,
            steps: Steps<$db>,
            id: MessageId,
            State(replica): State<Replica>,
        ) -> std::result::Result<(), HandlerError> {
            steps
                .limited("provider")
                .run("call", |_| async { call(&replica, &id) })
                .await
        }
    };
}
handler!(postgres, sqlx::Postgres);
handler!(mysql, sqlx::MySql);
handler!(sqlite, sqlx::Sqlite);

/// Appends a line with the time in microseconds, the version and the id.
fn call(replica: &Replica, id: &MessageId) -> std::result::Result<(), HandlerError> {
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_micros();
    let line = format!("{now} {} {}\n", replica.version, id.as_str());
    let mut file = File::options()
        .append(true)
        .open(replica.site.file("limited"))?;
    Ok(file.write_all(line.as_bytes())?)
}

/// Receives a backlog of its own, and runs until its standard input closes.
pub(crate) async fn serve(site: &Site, version: Version) -> Result {
    let replica = Replica {
        site: site.clone(),
        version,
    };
    match Database::connect(site).await? {
        Database::Postgres(pool) => {
            run(Inbox::builder(pool).register(postgres::handler()), replica).await
        }
        Database::MySql(pool) => {
            run(Inbox::builder(pool).register(mysql::handler()), replica).await
        }
        Database::Sqlite(pool) => {
            run(Inbox::builder(pool).register(sqlite::handler()), replica).await
        }
    }
}

async fn run<Db: InboxDatabase>(builder: InboxBuilder<Db>, replica: Replica) -> Result {
    let broker = MemoryBroker::new();
    for number in 0..LIMITED_MESSAGES {
        broker.publish(
            "limited",
            Envelope::new("1").id(format!("{}-{number}", std::process::id())),
        );
    }
    let builder = builder
        .source("limited", broker.queue("limited"))
        .state(replica);
    until_input_closes(builder.rate_limit("provider", Rate::per_second(CALLS_PER_SECOND))).await
}
