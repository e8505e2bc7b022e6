//! Runs a consumer in a child process, by starting the test binary again.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use inbox_runtime::BoxError;
use inbox_runtime::testing::{FailPoint, TimeLimit};

use crate::handlers::{Probe, inbox};
use crate::ledger;
use crate::rig::Rig;

/// The environment variable that turns the test program into a consumer.
const TASK: &str = "INBOX_CONFORMANCE_CONSUMER";

const REACHED: &str = "inbox conformance: reached";

/// The generated test that the child process runs.
const ENTRY: &str = "consumer_process";

/// Killed on drop.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    output: Option<BufReader<ChildStdout>>,
}

impl Process {
    /// Starts this binary's `consumer_process` test in the module `entry`.
    pub(crate) fn start(
        entry: &str,
        address: &str,
        ledger: &Path,
        point: Option<FailPoint>,
    ) -> Result<Self, BoxError> {
        // Test names omit the crate.
        let module = entry.split_once("::").map(|(_, module)| module);
        let test = module.map_or_else(|| ENTRY.to_owned(), |module| format!("{module}::{ENTRY}"));
        let point =
            point.and_then(|point| FailPoint::INLINE.iter().position(|other| *other == point));
        let task = serde_json::json!({
            "address": address,
            "ledger": ledger.to_str().ok_or("the path of the temporary directory is not UTF-8")?,
            "point": point,
        });
        let mut child = Command::new(std::env::current_exe()?)
            .args(["--exact", &test, "--nocapture", "--test-threads=1"])
            .env(TASK, task.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = child.stdout.take().map(BufReader::new);
        Ok(Self { child, output })
    }

    /// Waits until the process has reached its fail point, where it blocks.
    pub(crate) async fn until_reached(mut self, timeout: Duration) -> Result<Self, BoxError> {
        let output = self
            .output
            .take()
            .ok_or("the process's output was already read")?;
        let reading = tokio::task::spawn_blocking(move || {
            let mut said = Vec::new();
            for line in output.lines().map_while(Result::ok) {
                // The test harness prints on the same line.
                if line.ends_with(REACHED) {
                    return Ok(());
                }
                said.push(line);
            }
            Err(format!(
                "the process exited before reaching its fail point, with the output {said:?}; check that the module \
                 that runs the suite has a test `{ENTRY}`"
            ))
        });
        match TimeLimit::new(timeout).wait_for(reading).await {
            Some(read) => read??,
            None => {
                self.kill()?;
                return Err(
                    format!("the process did not reach its fail point within {timeout:?}").into(),
                );
            }
        }
        Ok(self)
    }

    /// Returns the value that this process writes to the ledger's `process` column.
    pub(crate) fn id(&self) -> i64 {
        self.child.id().into()
    }

    /// Kills the process (with SIGKILL on Unix) and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<(), BoxError> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// The child's main function. Returns immediately in an ordinary test run.
pub(crate) fn consume<R: Rig>() -> Result<(), BoxError> {
    let Ok(task) = std::env::var(TASK) else {
        return Ok(());
    };
    let task: serde_json::Value = serde_json::from_str(&task)?;
    let text = |name: &str| task[name].as_str().unwrap_or_default().to_owned();
    let point = task["point"]
        .as_u64()
        .and_then(|point| usize::try_from(point).ok());
    let point = point.and_then(|point| FailPoint::INLINE.get(point).copied());
    new_runtime()?.block_on(async {
        let rig = R::attach(&text("address")).await?;
        let pool = ledger::open(text("ledger").as_ref()).await?;
        let inbox = inbox(&pool, rig.source(), &Probe::new()).on_fail_point(move |at, id| {
            if Some(at) == point && id == "m-1" {
                let mut output = std::io::stdout().lock();
                let _ = output.write_all(format!("{REACHED}\n").as_bytes());
                let _ = output.flush();
                drop(output);
                loop {
                    std::thread::park();
                }
            }
        });
        inbox.build().await?.run_until(std::future::pending()).await;
        Ok(())
    })
}

pub(crate) fn new_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
}
