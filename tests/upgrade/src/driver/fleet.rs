//! Starts, stops and kills the processes of both versions.

use std::collections::VecDeque;
use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use fastrand::Rng;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Result;
use crate::message::Version;
use crate::site::Site;

/// How long a process may take to start or to end.
const LIMIT: Duration = Duration::from_secs(60);

pub(super) struct Fleet {
    site: Site,
    rng: Rng,
    /// Oldest first. The oldest is the single active consumer of the ordered queues.
    replicas: VecDeque<Replica>,
    pub(super) killed: Vec<Version>,
}

struct Replica {
    version: Version,
    process: Child,
    /// Changes with each line that the process prints.
    output: watch::Receiver<()>,
}

impl Fleet {
    pub(super) fn new(site: &Site, rng: Rng) -> Self {
        Self {
            site: site.clone(),
            rng,
            replicas: VecDeque::new(),
            killed: Vec::new(),
        }
    }

    /// Starts a replica, and waits until it is ready.
    pub(super) async fn start(&mut self, version: Version) -> Result {
        self.start_as(version, "serve").await
    }

    /// Like [`start`](Self::start), for another subcommand.
    pub(super) async fn start_as(&mut self, version: Version, subcommand: &str) -> Result {
        let mut command = self.command(version, subcommand)?;
        command.arg(version.to_string());
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut lines = BufReader::new(process.stdout.take().ok_or("no output")?).lines();
        let (printed, mut output) = watch::channel(());
        tokio::spawn(async move {
            while let Ok(Some(_)) = lines.next_line().await {
                printed.send_replace(());
            }
        });
        if !matches!(timeout(LIMIT, output.changed()).await, Ok(Ok(()))) {
            return Err(format!("a replica of the {version} version did not start").into());
        }
        self.replicas.push_back(Replica {
            version,
            process,
            output,
        });
        Ok(())
    }

    /// Stops the oldest replica of a version gracefully.
    pub(super) async fn stop(&mut self, version: Version) -> Result {
        let place = self.replicas.iter().position(|r| r.version == version);
        let mut replica = self.take(place.ok_or("no replica to stop")?)?;
        drop(replica.process.stdin.take());
        finish(replica.process, &format!("a stopping {version} replica")).await
    }

    /// Kills the oldest replica around its next commit, and starts another of its version.
    pub(super) async fn kill_oldest(&mut self) -> Result {
        let mut replica = self.take(0)?;
        replica.output.mark_unchanged();
        // An idle replica is killed too.
        let _ = timeout(Duration::from_secs(1), replica.output.changed()).await;
        sleep(Duration::from_millis(self.rng.u64(..10))).await;
        replica.process.kill().await?;
        self.killed.push(replica.version);
        self.start(replica.version).await
    }

    /// Replays the dead letters with a version's `Admin`.
    pub(super) async fn replay(&self, version: Version) -> Result {
        let process = self.command(version, "replay")?.spawn()?;
        finish(process, &format!("a replay by the {version} version")).await
    }

    fn take(&mut self, place: usize) -> Result<Replica> {
        let mut replica = self.replicas.remove(place).ok_or("no replica")?;
        let version = replica.version;
        match replica.process.try_wait()? {
            None => Ok(replica),
            Some(status) => Err(format!("a running {version} replica ended with {status}").into()),
        }
    }

    fn command(&self, version: Version, name: &str) -> Result<Command> {
        let Site {
            directory,
            database,
        } = &self.site;
        let log = self.site.file(&format!("{version}.log"));
        let log = File::options().append(true).create(true).open(log)?;
        let mut command = Command::new(directory.join(version.to_string()));
        command.arg(name).arg(directory).arg(database);
        command.env("NO_COLOR", "1").stderr(log).kill_on_drop(true);
        Ok(command)
    }
}

async fn finish(mut process: Child, what: &str) -> Result {
    let ended = timeout(LIMIT, process.wait()).await;
    match ended.map_err(|_| format!("{what} did not end"))?? {
        status if status.success() => Ok(()),
        status => Err(format!("{what} ended with {status}").into()),
    }
}
