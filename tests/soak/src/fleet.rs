//! Starts and kills consumer processes.

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use inbox_guarantees::child::Consumer;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consume::{Config, Role};
use crate::counts::Counts;
use crate::servers::yield_to_restart;
use crate::tally::Tally;

/// How long a kill waits for an idle process to get work.
const KILL_DELAY: Duration = Duration::from_secs(2);

/// How a process ends. Each `after` is measured from its first work, because startup can take seconds under load.
#[derive(Debug, Clone, Copy)]
enum Ending {
    /// It is killed this long after it was spawned, which is usually during its startup.
    Early { time: Duration },
    /// It is killed with SIGKILL.
    Kill { after: Duration },
    /// It kills itself at a fail point, or is killed after `LONGEST`.
    AtStep { step: u64 },
    /// It shuts down gracefully.
    ShutDown { after: Duration },
    /// It is frozen for `time`, resumed, and then killed.
    Freeze { after: Duration, time: Duration },
}

impl Ending {
    /// How long a process may run without reaching its fail point.
    const LONGEST: Duration = Duration::from_secs(6);

    fn random(rng: &mut Rng) -> Self {
        // Most lives are short, for many kills. A few are long, so that every kind of work gets done.
        let length = rng.f64().powi(2);
        let after = Duration::from_secs(3).mul_f64(length);
        let time = Duration::from_millis(rng.u64(300..3_000));
        match rng.u32(..100) {
            0..40 => Self::Kill { after },
            40..83 => Self::AtStep {
                step: 1 + (200.0 * length) as u64,
            },
            83..88 => Self::Early { time: time / 10 },
            88..94 => Self::ShutDown { after },
            _ => Self::Freeze { after, time },
        }
    }
}

/// Starts processes with the same configuration.
#[derive(Clone)]
pub(crate) struct Fleet {
    program: PathBuf,
    pub(crate) config: Config,
    counts: Arc<Counts>,
    /// Whether messages may crash a process.
    killers: bool,
}

/// A process and its latest report.
struct Member {
    consumer: Consumer,
    told: Tally,
    may_kill_itself: bool,
}

impl Fleet {
    pub(crate) fn new(config: Config, counts: Arc<Counts>, killers: bool) -> Self {
        Self {
            program: std::env::current_exe().expect("failed to find this executable"),
            config,
            counts,
            killers,
        }
    }

    /// Returns a fleet for each of `count` concurrent processes with this role.
    pub(crate) fn slots(&self, role: Role, count: usize) -> impl Iterator<Item = Self> {
        (0..count).map(move |slot| {
            let mut fleet = self.clone();
            (fleet.config.role, fleet.config.slot) = (role, slot);
            fleet
        })
    }

    pub(crate) fn log_file(&self) -> &Path {
        &self.config.log_file
    }

    /// Repeatedly starts a process and ends it in a random way, until `end`.
    pub(crate) async fn live_and_die(self, mut rng: Rng, mut end: watch::Receiver<bool>) {
        while !*end.borrow() {
            let ending = Ending::random(&mut rng);
            let dies_at = match ending {
                Ending::AtStep { step } => Some(step),
                _ => None,
            };
            let mut member = self.start(rng.u64(..), dies_at);
            if !matches!(ending, Ending::Early { .. }) {
                // A process prints nothing until it has work.
                tokio::select! {
                    line = member.consumer.next_line() => {
                        self.record_report(&mut member.told, &line.unwrap_or_default());
                    }
                    _ = end.wait_for(|end| *end) => {}
                }
            }
            let until = Instant::now()
                + match ending {
                    Ending::Kill { after }
                    | Ending::Early { time: after }
                    | Ending::ShutDown { after }
                    | Ending::Freeze { after, .. } => after,
                    Ending::AtStep { .. } => Ending::LONGEST,
                };
            if self.until(&mut member, until, &mut end).await.is_dead() {
                self.record_exit(member).await;
            } else {
                match ending {
                    Ending::Early { .. } => self.kill(member, Duration::ZERO).await,
                    _ if *end.borrow() => self.kill(member, Duration::ZERO).await,
                    Ending::ShutDown { .. } => self.shut_down(member).await,
                    Ending::Freeze { time, .. } => {
                        self.counts.now().freezes += 1;
                        member.consumer.pause();
                        tokio::time::sleep(time).await;
                        member.consumer.resume();
                        // Other processes may have taken over its messages in the meantime.
                        let until = Instant::now() + Duration::from_millis(rng.u64(0..1_500));
                        if self.until(&mut member, until, &mut end).await.is_dead() {
                            self.record_exit(member).await;
                        } else {
                            self.kill(member, KILL_DELAY).await;
                        }
                    }
                    Ending::Kill { .. } | Ending::AtStep { .. } => {
                        self.kill(member, KILL_DELAY).await
                    }
                }
            }
            tokio::time::sleep(Duration::from_millis(rng.u64(0..100))).await;
            yield_to_restart().await;
        }
    }

    /// Runs a process until `end`, then shuts it down gracefully. Replaces the process if a message crashes it.
    pub(crate) async fn live(self, mut end: watch::Receiver<bool>) {
        let far = Instant::now() + Duration::from_secs(365 * 24 * 3600);
        loop {
            let mut member = self.start(fastrand::u64(..), None);
            if self.until(&mut member, far, &mut end).await.is_dead() {
                self.record_exit(member).await;
            } else {
                return self.shut_down(member).await;
            }
        }
    }

    /// Runs one process, and kills it when its report meets `condition`, or after `limit`.
    pub(crate) async fn kill_when(&self, condition: fn(&Tally) -> bool, limit: Duration) {
        let (mut member, deadline) = (self.start(fastrand::u64(..), None), Instant::now() + limit);
        while !condition(&member.told) {
            match tokio::time::timeout_at(deadline, member.consumer.next_line()).await {
                Ok(Some(line)) => self.record_report(&mut member.told, &line),
                Ok(None) => return self.record_exit(member).await,
                Err(_) => break,
            }
        }
        self.kill(member, Duration::ZERO).await;
    }

    /// Returns the error of the latest `build()`, if it failed.
    pub(crate) fn build_error(&self) -> Option<String> {
        let error = std::fs::read_to_string(self.config.build_error_file()).ok()?;
        Some(format!("{:?}: {error}", self.config.role))
    }

    fn start(&self, seed: u64, dies_at: Option<u64>) -> Member {
        let config = Config {
            seed,
            dies_at,
            ..self.config.clone()
        };
        Member {
            consumer: Consumer::start(&self.program, &config),
            told: Tally::default(),
            may_kill_itself: dies_at.is_some(),
        }
    }

    /// Reads a process's reports until it exits, `moment` passes, or `end` is set.
    async fn until(
        &self,
        member: &mut Member,
        moment: Instant,
        end: &mut watch::Receiver<bool>,
    ) -> ReadEnd {
        loop {
            tokio::select! {
                line = member.consumer.next_line() => match line {
                    Some(line) => self.record_report(&mut member.told, &line),
                    None => return ReadEnd::Exited,
                },
                () = tokio::time::sleep_until(moment) => return ReadEnd::StillRunning,
                _ = end.wait_for(|end| *end) => return ReadEnd::StillRunning,
            }
        }
    }

    fn record_report(&self, told: &mut Tally, line: &str) {
        if let Ok(tally) = serde_json::from_str::<Tally>(line) {
            let (mut counts, new) = (self.counts.now(), tally.since(told));
            counts.tally.add(&new);
            if self.config.own_pooler().is_some() {
                counts.processed_through_pooler += new.processed;
            }
            *told = tally;
        }
    }

    /// Kills a process when it next reports that a message has advanced, or after `limit`.
    async fn kill(&self, mut member: Member, limit: Duration) {
        let (before, deadline) = (member.told.fail_points, Instant::now() + limit);
        while member.told.fail_points == before {
            match tokio::time::timeout_at(deadline, member.consumer.next_line()).await {
                Ok(Some(line)) => self.record_report(&mut member.told, &line),
                Ok(None) => return self.record_exit(member).await,
                Err(_) => break,
            }
        }
        member.consumer.kill().await;
        let mut counts = self.counts.now();
        counts.kills += 1;
        counts.kills_at_work += usize::from(member.told.fail_points > before);
    }

    async fn shut_down(&self, mut member: Member) {
        self.counts.now().shutdowns += 1;
        let (status, said) = member.consumer.ended().await;
        for line in &said {
            self.record_report(&mut member.told, line);
        }
        match status.signal() {
            // A message can also crash a process that is shutting down.
            Some(6) if self.killers => self.counts.now().aborts += 1,
            _ => assert!(status.success(), "{status} after {said:?}"),
        }
    }

    /// Records the exit of a process that the test did not stop.
    async fn record_exit(&self, mut member: Member) {
        let (status, said) = member.consumer.ended().await;
        for line in said {
            self.record_report(&mut member.told, &line);
        }
        let mut counts = self.counts.now();
        match status.signal() {
            Some(9) if member.may_kill_itself => {
                counts.kills += 1;
                counts.kills_at_work += 1;
            }
            Some(6) if self.killers => counts.aborts += 1,
            _ => counts
                .violations
                .push(format!("a consumer process ended with {status}")),
        }
    }
}

/// The reason why reading a process's reports stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadEnd {
    Exited,
    StillRunning,
}

impl ReadEnd {
    fn is_dead(self) -> bool {
        self == Self::Exited
    }
}
