//! How long a single stored message waits for its handler while the workers are idle.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use inbox_runtime::testing::FailPoint;
use inbox_runtime::{
    Envelope, Inbox, InboxBuilder, MessageId, ShutdownReport, SourceConfig, State, Tx,
    inbox_handler,
};
use rustix::time::{ClockId, clock_gettime};
use sqlx::{ConnectOptions as _, PgPool, Postgres};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::{JoinHandle, block_in_place};

use crate::database::{Database, Path};
use crate::latencies::{Latencies, Table};
use crate::line::{Line, OneByOne};
use crate::messages::in_time;
use crate::options::Options;
use crate::workload::{OrderPlaced, Work, book};
use crate::{Result, progress};

pub(crate) const ABOUT: &str = "\
Measures the time until the first line of the handler runs. Single messages, 5 ms apart, go in turn to three
inboxes with idle workers. Rows labeled `from stored` start the clock when the commit that stores the message
returns.

The other process has no source and uses `listen_notify()`. It receives the messages because the process that
stores them is prevented from leasing them.";

/// If this variable holds a database URL, the program runs as the second process.
pub(crate) const WORK_FOR: &str = "INBOX_BENCH_WORK_FOR";

const PAUSE: Duration = Duration::from_millis(5);
const CONNECTIONS: u32 = 10;
/// The first messages prepare the statements and are not measured.
const WARM_UP: usize = 40;

/// Microseconds on a clock that all processes share.
fn now() -> f64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}

/// The channel on which handlers report their start times.
type Starts = UnboundedSender<f64>;

#[inbox_handler(consumer = "inline")]
async fn at_once(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    starts: State<Starts>,
) -> Result<()> {
    let started = now();
    book!(order, id.as_str(), tx);
    Ok(starts.0.send(started)?)
}

#[inbox_handler(consumer = "here", mode = "stored")]
async fn here(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    starts: State<Starts>,
) -> Result<()> {
    at_once(order, tx, id, starts).await
}

#[inbox_handler(consumer = "elsewhere", mode = "stored")]
async fn elsewhere(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    starts: State<Starts>,
) -> Result<()> {
    at_once(order, tx, id, starts).await
}

pub(crate) async fn table(
    database: &mut Database,
    options: &Options,
    path: Path,
) -> Result<Table<4>> {
    let title = format!("Time until the handler starts, {}", path.name());
    progress::tell(format_args!("{title}"));
    let messages = if options.quick { 100 } else { 300 };
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        rounds.push(in_time(round(database, path, messages)).await?);
    }
    Ok(Table {
        title,
        base: "inline",
        names: [
            "inline, from delivery",
            "from stored, same process",
            "from stored, another process",
            "from delivery, same process",
        ],
        rounds,
    })
}

async fn round(database: &mut Database, path: Path, messages: usize) -> Result<[Latencies; 4]> {
    database.empty().await?;
    let work = Work::of(3 * (messages + WARM_UP) + 1)?;
    let builder = async || database.pool(path, CONNECTIONS).await.map(Inbox::builder);
    let mut inline = Timed::start(builder().await?.register(at_once::handler()), || ()).await?;
    let mut same = Timed::start(builder().await?.register(here::handler()), || ()).await?;
    // Blocking a handler instead would keep a transaction open, and each lease would then scan dead index entries. This
    // lasts until `gate` is dropped, which also happens if the round fails.
    let (held, (gate, closed)) = (Arc::new(Notify::new()), watch::channel(()));
    let hold = {
        let held = Arc::clone(&held);
        move || {
            held.notify_one();
            let _ = block_in_place(|| Handle::current().block_on(closed.clone().changed()));
        }
    };
    let storing = builder().await?.register(elsewhere::handler());
    let mut other =
        Timed::start(storing.listen_notify().lease(Duration::from_mins(5)), hold).await?;
    let first = work.take().ok_or("there is no message")?;
    other.line.send(first.clone()).await?;
    other.stores.recv().await;
    held.notified().await;
    let (mut process, starts) = other_process(database.place(path).to_url_lossy().as_str())?;
    let mut own_starts = std::mem::replace(&mut other.starts, starts);

    let mut times = Vec::new();
    while let [first, second, third] = work.take_together(3) {
        let inline = inline.send(first).await?;
        let same = same.send(second).await?;
        let other = other.send(third).await?;
        times.push([
            inline.since_delivery,
            same.since_stored,
            other.since_stored,
            same.since_delivery,
        ]);
    }
    // `wait` closes the child's stdin.
    process.wait().await?;
    drop(gate);
    own_starts.recv().await;
    for inbox in [inline, same, other] {
        drop(inbox.stop);
        inbox.running.await?;
    }
    database.check(work.count()).await?;
    Ok(std::array::from_fn(|variant| {
        Latencies::of(times[WARM_UP..].iter().map(|all| all[variant]).collect())
    }))
}

/// A running inbox that reports when a message was stored and when its handler started.
struct Timed {
    line: Line,
    stores: UnboundedReceiver<f64>,
    starts: UnboundedReceiver<f64>,
    stop: oneshot::Sender<()>,
    running: JoinHandle<ShutdownReport>,
}

/// Microseconds until the handler started.
struct Waited {
    since_delivery: f64,
    /// NaN for an inline handler.
    since_stored: f64,
}

impl Timed {
    async fn start(
        builder: InboxBuilder<Postgres>,
        after_lease: impl Fn() + Send + Sync + 'static,
    ) -> Result<Self> {
        let (line, end) = Line::new();
        let (stored, stores) = unbounded_channel();
        let (started, starts) = unbounded_channel();
        let inbox = builder
            .source("orders", OneByOne::of(end))
            .state(started)
            .on_fail_point(move |point, _| match point {
                FailPoint::AfterStore => _ = stored.send(now()),
                FailPoint::AfterLease => after_lease(),
                _ => {}
            })
            .build()
            .await?;
        let (stop, stopped) = oneshot::channel();
        let running = tokio::spawn(inbox.run_until(async {
            let _ = stopped.await;
        }));
        Ok(Self {
            line,
            stores,
            starts,
            stop,
            running,
        })
    }

    async fn send(&mut self, message: &Envelope) -> Result<Waited> {
        tokio::time::sleep(PAUSE).await;
        let delivered = now();
        self.line.send(message.clone()).await?;
        let started = self.starts.recv().await.ok_or("the inbox ended")?;
        Ok(Waited {
            since_delivery: started - delivered,
            since_stored: started - self.stores.try_recv().unwrap_or(f64::NAN),
        })
    }
}

/// Starts the second process and forwards the start times of its handlers.
fn other_process(url: &str) -> Result<(Child, UnboundedReceiver<f64>)> {
    let mut process = Command::new(std::env::current_exe()?)
        .env(WORK_FOR, url)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(
        process
            .stdout
            .take()
            .ok_or("the second process has no stdout")?,
    )
    .lines();
    let (started, starts) = unbounded_channel();
    tokio::spawn(async move {
        while let Some(line) = lines.next_line().await? {
            started.send(line.parse()?)?;
        }
        Result::Ok(())
    });
    Ok((process, starts))
}

/// Runs as the second process, printing each handler's start time until stdin is closed.
pub(crate) async fn work_for(url: &str) -> Result<()> {
    let (started, mut starts) = unbounded_channel::<f64>();
    let inbox = Inbox::builder(PgPool::connect(url).await?)
        .source("orders", SourceConfig::without_broker())
        .register(elsewhere::handler())
        .state(started)
        .listen_notify()
        .build()
        .await?;
    tokio::spawn(async move {
        while let Some(time) = starts.recv().await {
            println!("{time}");
        }
    });
    let closed = tokio::task::spawn_blocking(|| std::io::stdin().lines().count());
    inbox.run_until(async { drop(closed.await) }).await;
    Ok(())
}
