//! The first table: every way of running a handler, compared with the hand-written loop.

mod http;
pub(crate) mod postgres;
pub(crate) mod server;
pub(crate) mod variant;

use std::time::UNIX_EPOCH;

use inbox_runtime::{Envelope, Place};

use self::server::Server;
use self::variant::{Entry, Variant};
use crate::database::Database;
use crate::document::{Part, Row};
use crate::ledger::postgres::{charge, stored, with_step};
use crate::ledger::{Checkout, mariadb, sqlite};
use crate::options::Options;
use crate::results::RATIOS;
use crate::workload::CONSUMER;

const ABOUT: &str = "\
Each figure is a ratio to a hand-written sqlx loop on the same database: messages per second (higher is better), and the
server's CPU time per message (lower is better). Both sides have 4 workers, or one on SQLite. Unless a row says
otherwise, each message has its own transaction. In the \"delayed\" columns, a proxy adds latency, as if the database
were on another machine. [Method](#method) has the measured round trips. In the last column, PostgreSQL is on loopback and
takes 1.5 ms longer to commit, as with a cloud disk or a synchronous standby.

The two sides take turns, and a round is one turn of each. A ratio is the median of its rounds. Parentheses after it
give its spread, where it was recorded: the lowest and the highest ratio of a single round.

The loop takes a connection from sqlx's pool for each message, as most code does. That costs two round trips, because
the pool pings the connection on the way out and on the way back. Only in the `kept-connection` rows does each of the
loop's workers keep its connection, as the inbox's workers do.

Compare `ordered-failing` with `ordered` to see how much a few failing keys slow down the others. Before timing starts,
the first message of each failing key is parked: it waits in the database for its retries, which all fail. The inbox
must then park every later message of those keys too. The row includes the time for that work, but counts only the
messages that succeed.

In the `duplicates` rows, both sides get messages that they have just processed. The loop only tries its claim. The inbox
also reads the existing claim, to compare its type and payload hash.";

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let mut rows = on_postgres(database, options);
    rows.extend(through_pooler(database, options));
    rows.extend(on_mariadb(options));
    rows.extend(on_sqlite(options));
    Part {
        name: "handlers",
        title: "Ways to run a handler",
        about: ABOUT,
        columns: format!("handler | database | {RATIOS} | speed, slow commit"),
        rows,
    }
}

fn on_postgres<'a>(database: &'a Database, options: &'a Options) -> Vec<Row<'a>> {
    let row = |name, description, variant: Variant<_>| {
        let server = async move |path| Server::postgres(database, path).await.map(Some);
        Row::new(name, description, variant.measure(options, server))
    };
    vec![
        row(
            "default",
            "Inline, with the defaults",
            Variant::of(charge::handler),
        ),
        row(
            "kept-connection",
            "The defaults, compared with a loop that keeps its connection",
            Variant::of(charge::handler).checkout(Checkout::PerWorker),
        ),
        row(
            "ordered",
            "Inline, 1,000 ordering keys",
            Variant::of(postgres::ordered::handler),
        ),
        row(
            "ordered-failing",
            "Inline, 1,000 ordering keys, of which 10 keep failing",
            Variant::of(postgres::ordered_failing::handler).with_failing_keys(),
        ),
        row(
            "tenants",
            "1,000 tenants",
            Variant::of(charge::handler)
                .configure(|inbox| inbox.tenant(Place::header("tenant")))
                .headers(|message, n| message.header("tenant", format!("t{}", n % 1_000))),
        ),
        row(
            "shared",
            "16 per transaction",
            Variant::of(|| charge::handler().messages_per_transaction(16)),
        ),
        row(
            "batch",
            "Batches of 100",
            Variant::of(postgres::batch::handler),
        ),
        row(
            "process",
            "`Inbox::process`",
            Variant::of(charge::handler).entry(Entry::Process),
        ),
        row(
            "created-at",
            "With `created_at`",
            Variant::of(postgres::timed::handler).headers(created_now),
        ),
        row(
            "partitioned",
            "With `created_at`, partitioned",
            Variant::of(postgres::timed::handler)
                .headers(created_now)
                .partitioned(),
        ),
        row("step", "One instant step", Variant::of(with_step::handler)),
        row(
            "step-16",
            "One instant step, 16 in flight",
            Variant::of(with_step::handler).configure(|inbox| inbox.calls_in_flight(CONSUMER, 16)),
        ),
        row("stored", "Stored", Variant::of(stored::handler)),
        row(
            "stored-4-keys",
            "Stored, 4 ordering keys",
            Variant::of(postgres::stored_ordered::handler)
                .headers(|message, n| message.header("group", (n % 4).to_string())),
        ),
        row(
            "stored-1000-keys",
            "Stored, 1,000 ordering keys",
            Variant::of(postgres::stored_ordered::handler)
                .headers(|message, n| message.header("group", (n % 1_000).to_string())),
        ),
        row(
            "stored-batch",
            "Stored, batches of 100",
            Variant::of(postgres::stored_batch::handler),
        ),
        row(
            "outbox",
            "Publishes a message; the broker confirms instantly",
            Variant::of(postgres::publishing::handler).relayed(),
        ),
        row(
            "webhook",
            "Stored webhook, 4 HTTP clients",
            Variant::of(stored::handler).entry(Entry::Http),
        ),
        row(
            "local",
            "Publishes a local message, whose stored handler applies the effect",
            postgres::local(),
        ),
        row(
            "duplicates",
            "Inline, only duplicates",
            Variant::of(charge::handler).rewound(),
        ),
        row(
            "stored-duplicates",
            "Stored, only duplicates",
            Variant::of(stored::handler).rewound(),
        ),
    ]
}

fn through_pooler<'a>(database: &'a Database, options: &'a Options) -> [Row<'a>; 2] {
    let variant =
        || Variant::of(charge::handler).configure(|inbox| inbox.behind_transaction_pooler());
    let row = |name, description, variant: Variant<_>| {
        let server = async move |path| Server::pooler(database, path).await.map(Some);
        Row::new(name, description, variant.measure(options, server))
    };
    [
        row(
            "pooler",
            "Both sides through a transaction pooler",
            variant(),
        ),
        row(
            "pooler-kept-connection",
            "The same, compared with a loop that keeps its connection",
            variant().checkout(Checkout::PerWorker),
        ),
    ]
}

fn on_mariadb(options: &Options) -> Vec<Row<'_>> {
    let row = |name, description, variant: Variant<_>| {
        let server = async |path| Server::mariadb(path).await.map(Some);
        Row::new(name, description, variant.measure(options, server))
    };
    vec![
        row(
            "mariadb",
            "Inline, with the defaults",
            Variant::of(mariadb::charge::handler),
        ),
        row(
            "mariadb-kept-connection",
            "The defaults, compared with a loop that keeps its connection",
            Variant::of(mariadb::charge::handler).checkout(Checkout::PerWorker),
        ),
        row(
            "mariadb-shared",
            "16 per transaction",
            Variant::of(|| mariadb::charge::handler().messages_per_transaction(16)),
        ),
        row(
            "mariadb-process",
            "`Inbox::process`",
            Variant::of(mariadb::charge::handler).entry(Entry::Process),
        ),
        row(
            "mariadb-step",
            "One instant step",
            Variant::of(mariadb::with_step::handler),
        ),
        row(
            "mariadb-stored",
            "Stored",
            Variant::of(mariadb::stored::handler),
        ),
        row(
            "mariadb-duplicates",
            "Inline, only duplicates",
            Variant::of(mariadb::charge::handler).rewound(),
        ),
        row(
            "mariadb-shared-duplicates",
            "16 per transaction, only duplicates",
            Variant::of(|| mariadb::charge::handler().messages_per_transaction(16)).rewound(),
        ),
    ]
}

fn on_sqlite(options: &Options) -> Vec<Row<'_>> {
    let row = |name, description, variant: Variant<_>| {
        Row::new(name, description, variant.measure(options, Server::sqlite))
    };
    vec![
        row(
            "sqlite",
            "Inline, with the defaults",
            Variant::of(sqlite::charge::handler),
        ),
        row(
            "sqlite-shared",
            "16 per transaction",
            Variant::of(|| sqlite::charge::handler().messages_per_transaction(16)),
        ),
        row(
            "sqlite-step",
            "One instant step",
            Variant::of(sqlite::with_step::handler),
        ),
        row(
            "sqlite-stored",
            "Stored",
            Variant::of(sqlite::stored::handler),
        ),
        row(
            "sqlite-duplicates",
            "Inline, only duplicates",
            Variant::of(sqlite::charge::handler).rewound(),
        ),
    ]
}

fn created_now(message: Envelope, _position: usize) -> Envelope {
    let millis = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    message.header("created-at", millis.to_string())
}
