//! Measures the latency of single messages in a service that has nothing else to do.

use std::ops::Range;
use std::time::Duration;

use sqlx::Postgres;

use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::handlers::postgres::{self, publishing};
use crate::handlers::server::Server;
use crate::handlers::variant::{Sides, Variant};
use crate::ledger::postgres::{charge, stored};
use crate::options::Options;
use crate::results::{FIRST_TURN, Side, Spread, median};
use crate::{Result, progress};

const ABOUT: &str = "\
Each figure is the median time in milliseconds from the delivery of a single message to the commit of its effect, on
PostgreSQL. There are four messages per round, 100 to 200 ms apart. In the last column, each message follows 6 seconds
of silence. That column has only one message for every three rounds, so it is less precise.";

/// The milliseconds between messages. They vary, so that the messages do not fall into step with a poll.
const PAUSE: Range<u64> = 100..200;

/// A pause after which the workers have returned their connections to the pool.
const SILENCE: Range<u64> = 6_000..6_100;

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let row = |name, description, side, variant| {
        Row::new(name, description, measure(database, options, side, variant))
    };
    Part {
        name: "quiet",
        title: "Latency in a quiet service",
        about: ABOUT,
        columns: "handler | loopback | delayed | delayed, after silence".to_owned(),
        rows: vec![
            row(
                "quiet-by-hand",
                "The hand-written transaction",
                Side::ByHand,
                Variant::of(charge::handler),
            ),
            row(
                "quiet-default",
                "Inline, with the defaults",
                Side::Contender,
                Variant::of(charge::handler),
            ),
            row(
                "quiet-stored",
                "Stored",
                Side::Contender,
                Variant::of(stored::handler),
            ),
            row(
                "quiet-outbox",
                "Publishes a message; timed until the relay counts it as sent",
                Side::Contender,
                Variant::of(publishing::handler).relayed(),
            ),
            row(
                "quiet-local",
                "Publishes a local message, whose stored handler applies the effect",
                Side::Contender,
                postgres::local(),
            ),
        ],
    }
}

async fn measure(
    database: &Database,
    options: &Options,
    side: Side,
    variant: Variant<Postgres>,
) -> Result<String> {
    let (mut after_pause, mut after_silence) = ([None; 2], None);
    for &path in &options.paths {
        let server = Server::postgres(database, path).await?;
        let measuring = variant.run(&server, async |sides| {
            sides.turn(side, FIRST_TURN).await?;
            // The pool rotates its connections, and each of them has to prepare the statements for a single message.
            latencies(sides, side, FIRST_TURN / 4, 0..1).await?;

            let millis = latencies(sides, side, 4 * options.rounds, PAUSE).await?;
            let name = path.name();
            progress::tell(format_args!("  {name}: {millis} ms"));
            after_pause[path as usize] = Some(millis);
            if path == Path::Delayed {
                let messages = (options.rounds / 3).max(1);
                after_silence = Some(latencies(sides, side, messages, SILENCE).await?);
            }
            Ok(())
        });
        Box::pin(measuring).await?;
    }
    let [direct, delayed] = after_pause;
    Ok([direct, delayed, after_silence].map(median).join(" | "))
}

/// Sends each message after a pause, and returns their latencies in milliseconds.
async fn latencies(
    sides: &mut Sides<'_, Postgres>,
    side: Side,
    messages: usize,
    pause: Range<u64>,
) -> Result<Spread> {
    let mut millis = Vec::new();
    for _ in 0..messages {
        tokio::time::sleep(Duration::from_millis(fastrand::u64(pause.clone()))).await;
        millis.push(sides.latency(side).await?.as_secs_f64() * 1e3);
    }
    Ok(Spread::of(millis.into_iter()))
}
