//! Measures how stored messages slow down while an old snapshot keeps the server from removing dead rows.

mod plot;

use std::cell::OnceCell;
use std::time::Duration;

use inbox_runtime::{Envelope, MessageId, Tx, inbox_handler};
use sqlx::{MySql, Postgres};

use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::handlers::postgres::stored_ordered;
use crate::handlers::server::Server;
use crate::handlers::variant::Variant;
use crate::ledger::{self, Ledger, connect, mariadb, postgres};
use crate::options::Options;
use crate::queues::{JobQueue, Usage};
use crate::results::{FIRST_TURN, Side, Spread};
use crate::stopwatch::Taken;
use crate::workload::{OrderPlaced, Work};
use crate::{Result, progress};

const ABOUT: &str = "\
A REPEATABLE READ transaction stays open, as during a backup, so the server cannot remove old row versions. Messages
arrive in 50 equal turns, each as soon as the previous one is processed. A run that reaches its time limit ends with
fewer messages, so compare that column too. The database is on loopback, and River is set up as in the row `river`.

The figures are medians of the last tenth of a run's turns. The ratios compare them with the median of the same code's
run of 15 turns without a snapshot. There are no rounds here, so a spread covers those last turns.

PostgreSQL's tables are analyzed whenever they have doubled, and never vacuumed. River therefore slows down without a
snapshot too, so its row does not isolate the cost of the snapshot.

![Messages per second over time, with and without an old snapshot](snapshot.svg)";

const TURNS: usize = 50;

/// The run without a snapshot is shorter, to save time. Its smaller tables can only make a snapshot look worse.
const BASELINE_TURNS: usize = 15;

/// The turns of one row.
#[derive(Debug)]
struct Runs {
    baseline: Vec<Taken>,
    with_snapshot: Vec<Taken>,
}

/// The rows that have been measured, for the plot.
#[derive(Debug, Default)]
pub(crate) struct Curves {
    no_keys: OnceCell<Runs>,
    river: OnceCell<Runs>,
    keys: OnceCell<Runs>,
    mariadb: OnceCell<Runs>,
}

trait Dialect: Ledger {
    const BEGIN_SNAPSHOT: &str;

    /// Updates the planner's statistics, unless the server does that itself.
    const ANALYZE: Option<&str>;
}

impl Dialect for Postgres {
    const BEGIN_SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    // Autovacuum is off, so the plans for empty tables would otherwise last for the whole run.
    // An index that sqlxmq leaves in its schema can be analyzed only with that schema in the search path.
    const ANALYZE: Option<&str> = Some(
        "DO $$ DECLARE name text; BEGIN \
             FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'public' LOOP \
                 EXECUTE format('ANALYZE %I', name); \
             END LOOP; \
         END $$",
    );
}

impl Dialect for MySql {
    const BEGIN_SNAPSHOT: &str = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; BEGIN";
    const ANALYZE: Option<&str> = None;
}

pub(crate) fn part<'a>(
    database: &'a Database,
    options: &'a Options,
    curves: &'a Curves,
) -> Part<'a> {
    let no_keys = async |run: Run<'_>| {
        let server = Server::postgres(database, Path::Direct).await?;
        run.inbox(&server, Variant::of(postgres::stored::handler))
            .await
    };
    let river = async |run: Run<'_>| run.river(database).await;
    let keys = async |run: Run<'_>| {
        let server = Server::postgres(database, Path::Direct).await?;
        let variant = Variant::of(stored_ordered::handler).headers(ten_keys);
        run.inbox(&server, variant).await
    };
    let mariadb = async |run: Run<'_>| {
        let server = Server::mariadb(Path::Direct).await?;
        let variant = Variant::of(ordered_on_mariadb::handler).headers(ten_keys);
        run.inbox(&server, variant).await
    };
    Part {
        name: "snapshots",
        title: "With an old snapshot",
        about: ABOUT,
        columns: "handler | messages | messages/s at the end | speed | server CPU".to_owned(),
        rows: vec![
            Row::new(
                "stored-snapshot",
                "Stored, without keys",
                compare(options, &curves.no_keys, no_keys),
            ),
            Row::new(
                "river-snapshot",
                "River, without keys",
                compare(options, &curves.river, river),
            ),
            Row::new(
                "keys-snapshot",
                "Stored, 10 ordering keys",
                compare(options, &curves.keys, keys),
            ),
            Row::new(
                "mariadb-snapshot",
                "Stored, 10 ordering keys, on MariaDB",
                compare(options, &curves.mariadb, mariadb),
            ),
        ],
    }
}

/// Measures without and with a snapshot, keeps the turns in `curve`, and returns the cells of the row.
async fn compare(
    options: &Options,
    curve: &OnceCell<Runs>,
    measure: impl AsyncFn(Run<'_>) -> Result<Vec<Taken>>,
) -> Result<String> {
    let run = |has_snapshot| Run {
        options,
        has_snapshot,
    };
    let runs = Runs {
        baseline: measure(run(false)).await?,
        with_snapshot: measure(run(true)).await?,
    };
    Ok(curve.get_or_init(|| runs).cells())
}

impl Runs {
    fn cells(&self) -> String {
        let speed = |turns: &[Taken]| Spread::of(turns.iter().map(Taken::per_second));
        let cost = |turns: &[Taken]| Spread::of(turns.iter().filter_map(Taken::server_cost));
        let end = &self.with_snapshot[self.with_snapshot.len() * 9 / 10..];
        format!(
            "{} | {:.0} | {} | {}",
            messages_in(&self.with_snapshot),
            speed(end).median,
            speed(end).relative_to(speed(&self.baseline).median),
            cost(end).relative_to(cost(&self.baseline).median),
        )
    }
}

/// A series of turns that starts with empty tables.
#[derive(Clone, Copy)]
struct Run<'a> {
    options: &'a Options,
    has_snapshot: bool,
}

impl Run<'_> {
    async fn inbox<Db: Dialect>(
        self,
        server: &Server<Db>,
        variant: Variant<Db>,
    ) -> Result<Vec<Taken>> {
        let measuring = variant.run(server, async |sides| {
            let turn = async |messages| sides.turn(Side::Contender, messages).await;
            self.take_turns(server, turn).await
        });
        Box::pin(measuring).await
    }

    async fn river(self, database: &Database) -> Result<Vec<Taken>> {
        let server = Server::postgres(database, Path::Direct).await?;
        let mut queue =
            JobQueue::start(database, Path::Direct, "riverqueue", Usage::Unique).await?;
        let turn = async |messages| queue.turn(&*Work::of(messages)?).await;
        let turns = self.take_turns(&server, turn).await?;
        queue.stop().await?;
        let pool = database.pool(Path::Direct, 1).await?;
        ledger::check(&pool, FIRST_TURN + messages_in(&turns), 0).await?;
        Ok(turns)
    }

    async fn take_turns<Db: Dialect>(
        self,
        server: &Server<Db>,
        mut turn: impl AsyncFnMut(usize) -> Result<Taken>,
    ) -> Result<Vec<Taken>> {
        const EFFECTS: &str = "SELECT count(*) FROM ledger";
        turn(FIRST_TURN).await?;
        if !self.has_snapshot {
            progress::tell(format_args!("  without a snapshot"));
            return self.repeat(server, BASELINE_TURNS, turn).await;
        }
        progress::tell(format_args!("  with a snapshot"));
        // The pool's only connection keeps the transaction, whose first read takes the snapshot.
        let backup = connect::<Db>(server.options.clone(), 1).await?;
        Db::first_value(&backup, Db::BEGIN_SNAPSHOT).await?;
        let visible = Db::first_value(&backup, EFFECTS).await?;
        let turns = self.repeat(server, TURNS, turn).await?;
        if Db::first_value(&backup, EFFECTS).await? != visible {
            return Err("the snapshot did not last for the whole run".into());
        }
        backup.close().await;
        Ok(turns)
    }

    /// Takes `count` turns, or fewer if they reach the time limit.
    async fn repeat<Db: Dialect>(
        self,
        server: &Server<Db>,
        count: usize,
        mut turn: impl AsyncFnMut(usize) -> Result<Taken>,
    ) -> Result<Vec<Taken>> {
        let maintenance = connect::<Db>(server.options.clone(), 1).await?;
        let mut turns = Vec::new();
        for number in 1..=count {
            let taken = turn(self.options.snapshot_messages / TURNS).await?;
            turns.push(taken);
            let is_out_of_time = duration_of(&turns) >= self.options.snapshot_limit;
            if number % 5 == 0 || is_out_of_time {
                progress::tell(format_args!(
                    "    after {} messages: {:.0} messages/s; each takes {:.0} µs on the server",
                    messages_in(&turns),
                    taken.per_second(),
                    taken.server_cost().unwrap_or(f64::NAN) * 1e6,
                ));
            }
            if is_out_of_time {
                break;
            }
            if let Some(analyze) = Db::ANALYZE
                && number.is_power_of_two()
            {
                Db::first_value(&maintenance, analyze).await?;
            }
        }
        Ok(turns)
    }
}

fn messages_in(turns: &[Taken]) -> usize {
    turns.iter().map(|turn| turn.messages).sum()
}

fn duration_of(turns: &[Taken]) -> Duration {
    turns.iter().map(|turn| turn.elapsed).sum()
}

fn ten_keys(message: Envelope, position: usize) -> Envelope {
    message.header("group", (position % 10).to_string())
}

#[inbox_handler(consumer = "bench", mode = "stored", order_by = "header:group")]
async fn ordered_on_mariadb(
    order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
) -> sqlx::Result<()> {
    mariadb::charge(order, tx, id).await
}
