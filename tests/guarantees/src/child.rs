//! An inbox in a child process that a test can kill.

use std::ffi::OsStr;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use inbox_runtime::testing::{FailPoint, TimeLimit};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// How long a test waits for output from a child process.
const LIMIT: Duration = Duration::from_secs(90);

/// The configuration of a child process: its queue, and the faults to inject.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct Orders {
    /// `postgres://..`, `mysql://..`, or the path of a SQLite file.
    pub database: String,
    /// The URL of the RabbitMQ server.
    pub amqp: String,
    /// The queue name.
    pub queue: String,
    /// The Kafka brokers. If set, `queue` names both the topic and the consumer group.
    pub kafka: Option<String>,
    /// Runs the consumer "notifications", which bills acc-2, instead of "billing".
    pub notifications: bool,
    /// Uses stored mode, ordered by account, with three attempts and one-second leases.
    pub stored: bool,
    /// The [`number`] of the fail point at which the process kills itself with SIGKILL.
    pub die_at: Option<usize>,
    /// The [`number`] of the fail point at which the process waits for [`Consumer::go`].
    pub wait_at: Option<usize>,
    /// Uses a fast handler and a larger prefetch, so that queued messages can share a transaction.
    pub under_load: bool,
    /// Sets the shutdown timeout to zero.
    pub no_grace: bool,
    /// The id of a message whose handler kills the process.
    pub killer: Option<String>,
    /// Makes the handler run a one-minute statement after its writes.
    pub long_statement: bool,
    /// A marker file. The first handler to run creates it, and fails after 200 ms.
    pub first_fails: Option<PathBuf>,
}

/// Returns all fail points, with those of stored mode last.
pub fn steps() -> impl Iterator<Item = FailPoint> {
    let stored = [
        FailPoint::BeforeStore,
        FailPoint::AfterStore,
        FailPoint::AfterLease,
    ];
    FailPoint::INLINE.into_iter().chain(stored)
}

/// Returns the position of a fail point in [`steps`], starting at 1.
#[must_use]
pub fn number(point: FailPoint) -> usize {
    let index = steps().position(|other| other == point);
    index.expect("unknown fail point") + 1
}

/// Prints a line for the parent process.
pub fn say(line: std::fmt::Arguments<'_>) {
    let mut output = std::io::stdout().lock();
    // A single write, so that a crash cannot truncate the line. The parent may have stopped reading.
    let _ = output.write_all(format!("{line}\n").as_bytes());
    let _ = output.flush();
}

/// Kills this process with SIGKILL.
pub fn die() -> ! {
    signal(std::process::id(), "KILL");
    // Not reached: the signal arrives before `kill` exits.
    std::process::abort()
}

fn signal(process: u32, signal: &str) {
    let _ = std::process::Command::new("kill")
        .args(["-s", signal, &process.to_string()])
        .status();
}

/// Reads continuously, because a full pipe would block the child in the middle of a transaction.
fn lines_of(output: ChildStdout) -> UnboundedReceiver<String> {
    let (sender, receiver) = unbounded_channel();
    tokio::spawn(async move {
        let mut lines = BufReader::new(output).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let _ = sender.send(line);
        }
    });
    receiver
}

/// A running child process.
#[derive(Debug)]
pub struct Consumer {
    process: Child,
    input: Option<ChildStdin>,
    output: UnboundedReceiver<String>,
    said: Vec<String>,
}

impl Consumer {
    /// Starts a program such as `env!("CARGO_BIN_EXE_consumer")`, with `orders` as its argument. Dropping the result
    /// kills the process.
    #[must_use]
    pub fn start(program: impl AsRef<OsStr>, orders: &impl serde::Serialize) -> Self {
        let orders = serde_json::to_string(orders).expect("failed to serialize the orders");
        let mut process = Command::new(program)
            .arg(orders)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("failed to start the child process");
        let input = process.stdin.take();
        let output = process.stdout.take().expect("no output");
        Self {
            process,
            input,
            output: lines_of(output),
            said: Vec::new(),
        }
    }

    /// Waits until the process prints `line`.
    pub async fn until(&mut self, line: &str) {
        let waiting = async {
            while let Some(said) = self.output.recv().await {
                let found = said == line;
                self.said.push(said);
                if found {
                    return true;
                }
            }
            false
        };
        let found = TimeLimit::new(LIMIT).wait_for(waiting).await;
        assert_eq!(found, Some(true), "no {line:?} after {:?}", self.said);
    }

    /// Waits until the process has printed `lines` more lines that begin with `start`.
    pub async fn until_many(&mut self, start: &str, lines: usize) {
        let mut found = 0;
        let waiting = async {
            while found < lines
                && let Some(said) = self.output.recv().await
            {
                found += usize::from(said.starts_with(start));
                self.said.push(said);
            }
        };
        let _ = TimeLimit::new(LIMIT).wait_for(waiting).await;
        assert_eq!(found, lines, "{start:?} after {:?}", self.said);
    }

    /// Returns the next line of output, or `None` if the process has exited. This method is cancel safe.
    pub async fn next_line(&mut self) -> Option<String> {
        self.output.recv().await
    }

    /// Allows or forbids the process to grow its files, which simulates a full disk.
    pub fn let_files_grow(&self, may_grow: bool) {
        let limit = if may_grow { "unlimited" } else { "0" };
        let process = self.process.id().expect("the child process has exited");
        let status = std::process::Command::new("prlimit")
            .arg(format!("--pid={process}"))
            .arg(format!("--fsize={limit}:"))
            .status()
            .expect("no prlimit");
        assert!(status.success(), "{status}");
    }

    /// Suspends the process with SIGSTOP. It keeps its connections and locks.
    pub fn pause(&self) {
        self.signal("STOP");
    }

    /// Undoes [`pause`](Self::pause).
    pub fn resume(&self) {
        self.signal("CONT");
    }

    fn signal(&self, name: &str) {
        if let Some(process) = self.process.id() {
            signal(process, name);
        }
    }

    /// Releases the process from [`Orders::wait_at`].
    pub async fn go(&mut self) {
        let input = self.input.as_mut().expect("the child's stdin is closed");
        input
            .write_all(b"go\n")
            .await
            .expect("the child process has exited");
    }

    /// Kills the process with SIGKILL, and returns the output read so far.
    pub async fn kill(mut self) -> Vec<String> {
        self.process
            .start_kill()
            .expect("the child process had already exited");
        let _ = self.process.wait().await;
        self.said
    }

    /// Waits until the process has killed itself with SIGKILL.
    pub async fn until_dead(mut self) {
        use std::os::unix::process::ExitStatusExt as _;
        let status = self.end().await;
        assert_eq!(status.signal(), Some(9), "{status} after {:?}", self.said);
    }

    /// Returns `true` if the process has exited.
    pub fn is_dead(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(Some(_)))
    }

    /// Shuts the process down, asserts that it exits successfully, and returns all of its output.
    pub async fn stop(mut self) -> Vec<String> {
        // Closing stdin is the shutdown signal.
        drop(self.input.take());
        let status = self.end().await;
        assert!(status.success(), "{status} after {:?}", self.said);
        self.said
    }

    /// Closes stdin, waits for the process to exit, and returns its exit status and output.
    pub async fn ended(mut self) -> (ExitStatus, Vec<String>) {
        drop(self.input.take());
        (self.end().await, self.said)
    }

    async fn end(&mut self) -> ExitStatus {
        let ending = async {
            while let Some(line) = self.output.recv().await {
                self.said.push(line);
            }
            self.process.wait().await
        };
        TimeLimit::new(LIMIT)
            .wait_for(ending)
            .await
            .expect("the child process did not exit")
            .expect("no status")
    }
}
