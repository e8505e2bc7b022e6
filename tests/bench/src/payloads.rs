//! Compares the inbox with the hand-written loop on large payloads.

use sqlx::Postgres;

use crate::Result;
use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::handlers::server::Server;
use crate::handlers::variant::Variant;
use crate::ledger::Ledger as _;
use crate::ledger::postgres::{charge, stored};
use crate::options::Options;
use crate::results::with_spread;

const ABOUT: &str = "\
These are ratios as in the first table, on PostgreSQL on loopback, with payloads of 100 kB. Most of a payload is one
JSON string, which lists items with random numbers. The loop decodes it, but neither hashes nor stores it.";

const NOTE_BYTES: usize = 100_000;

const COMPRESSION: &str =
    "SELECT coalesce(pg_column_compression(payload), 'none') FROM inbox_messages LIMIT 1";

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let row = |name, description, variant: Variant<_>, compression| {
        let variant = variant.note_bytes(NOTE_BYTES);
        Row::new(
            name,
            description,
            compare(database, options, variant, compression),
        )
    };
    Part {
        name: "payloads",
        title: "Large payloads",
        about: ABOUT,
        columns: "handler | speed | server CPU".to_owned(),
        rows: vec![
            row(
                "large-default",
                "Inline, with the defaults",
                Variant::of(charge::handler),
                None,
            ),
            row(
                "large-stored",
                "Stored",
                Variant::of(stored::handler),
                Some("lz4"),
            ),
        ],
    }
}

/// Returns the cells of a row. `compression` is `None` if the variant stores no payloads.
async fn compare(
    database: &Database,
    options: &Options,
    variant: Variant<Postgres>,
    compression: Option<&str>,
) -> Result<String> {
    let server = Server::postgres(database, Path::Direct).await?;
    let pool = database.pool(Path::Direct, 1).await?;
    let comparison = Box::pin(variant.compare(options, &server)).await?;
    comparison.print_details(Path::Direct.name());

    let found = Postgres::first_value(&pool, COMPRESSION).await?;
    if found.as_deref() != compression {
        return Err(format!("the payloads' compression is {found:?}, not {compression:?}").into());
    }
    Ok([comparison.speed(), comparison.server_cpu()]
        .map(with_spread)
        .join(" | "))
}
