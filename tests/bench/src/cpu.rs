//! Compares the server's CPU time for a running inbox with that for the hand-written loop.

use tokio::sync::oneshot;

use crate::database::{Database, Path};
use crate::messages::{Place, in_time, named};
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::Table;
use crate::stopwatch::Stopwatch;
use crate::variant::Variant;
use crate::workload::Work;
use crate::{Result, by_hand, framework};

pub(crate) const ABOUT: &str = "\
Compares two variants of \"New messages\", whose server times differ by less than the machine's speed drifts between
runs. Here they take ten turns in each round, so that the drift affects both equally. Use `--rounds 7` or more.

Both variants keep their connections, as a running service does, and share tables that are emptied only at the start.
\"New messages\" includes the first use of each connection, which costs the framework more. The inbox also polls for
parked messages during the other variant's turns.";

const TURNS: usize = 10;
const VARIANTS: [Variant; 2] = [Variant::Pooled, Variant::FrameworkAlone];

pub(crate) async fn table(
    database: &mut Database,
    options: &Options,
    path: Path,
    concurrency: usize,
) -> Result<Table> {
    let place = Place { path, concurrency };
    let per_round = place.calibrated(database, options.seconds).await?;
    let per_turn = per_round.div_ceil(TURNS);
    database.empty().await?;
    let no_work = Work::of(0)?;
    let mut baseline = place.setting(database, &no_work, 1).await?;
    let pool = place.setting(database, &no_work, 1).await?.pool;
    let source = Preloaded::new(&no_work);
    let inbox = framework::inbox(&pool, source.clone(), concurrency, 1);
    let (stop, stopped) = oneshot::channel::<()>();
    let running = tokio::spawn(inbox.build().await?.run_until(async {
        let _ = stopped.await;
    }));

    let mut processed = 0;
    let mut run = async |variant| {
        let work = Work::of(per_turn)?;
        processed += per_turn;
        if matches!(variant, Variant::Pooled) {
            baseline.work = work;
            return in_time(by_hand::pooled(&baseline)).await;
        }
        in_time(async {
            let stopwatch = Stopwatch::start(Some(database.server()))?;
            source.refill(work);
            source.acks().all().await;
            stopwatch.stop(per_turn)
        })
        .await
    };
    for warm_up in VARIANTS {
        run(warm_up).await?;
    }
    let title = format!("Taking turns, {}, concurrency {concurrency}", path.name());
    let turns = Table::of(title, options.rounds * TURNS, &named(&VARIANTS), run).await?;

    drop(stop);
    running.await?;
    pool.close().await;
    baseline.pool.close().await;
    database.check(processed).await?;
    Ok(turns.merge_rounds(TURNS))
}
