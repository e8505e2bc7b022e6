//! The course of one database's run: a deploy, a rollback, and the audit.

use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep, timeout};

use super::audit::{self, Inheritance};
use super::fleet::Fleet;
use super::rate_limit;
use super::report::Report;
use super::rows::KINDS;
use super::traffic::Traffic;
use crate::database::Database;
use crate::message::Version::{self, New, Old};
use crate::site::Site;
use crate::{Result, journal};

const REPLICAS: usize = 3;
/// How long the replicas run between two changes.
const PAUSE: Duration = Duration::from_millis(1500);
/// How long the replicas get for work that nothing holds up. The relay alone can wait ten seconds for a retry.
const PATIENCE: Duration = Duration::from_secs(60);
/// Ends a run whose servers have stopped responding.
const LIMIT: Duration = Duration::from_secs(15 * 60);

struct Scenario<'a> {
    site: &'a Site,
    database: Database,
    traffic: &'a Traffic,
    fleet: Fleet,
    inherited: Vec<Inheritance>,
    started: Instant,
}

pub(super) async fn run(site: &Site, seed: u64) -> Result<Report> {
    let mut rng = Rng::with_seed(seed);
    let traffic = Traffic::connect(site, rng.fork()).await?;
    let mut scenario = Scenario {
        site,
        database: Database::connect(site).await?,
        traffic: &traffic,
        fleet: Fleet::new(site, rng),
        inherited: Vec::new(),
        started: Instant::now(),
    };
    let running = async {
        let Err(error) = scenario.play().await else {
            return scenario.audit().await;
        };
        let failure = format!("ended early: {error}");
        scenario.say(&failure);
        // The audit names the affected messages. Those that were just sent should not be among them.
        sleep(4 * PAUSE).await;
        let mut report = scenario.audit().await?;
        report.other.insert(0, failure);
        Ok(report)
    };
    timeout(LIMIT, running).await?
}

impl Scenario<'_> {
    async fn play(&mut self) -> Result {
        self.database.create_effects().await?;
        for _ in 0..REPLICAS {
            self.fleet.start(Old).await?;
        }
        let traffic = self.traffic;
        tokio::try_join!(traffic.flow(), async {
            self.deploy(Old, New).await?;
            self.deploy(New, Old).await?;
            traffic.stop().await;
            Ok(())
        })?;

        self.say("traffic has stopped");
        self.catch_up(Old).await?;
        traffic.probe_keys().await?;
        self.catch_up(Old).await?;
        self.wait_until_none(Old, async || self.leftovers().await)
            .await?;
        // Copies that the replicas have prefetched show nowhere, and a stop would return them to their queues.
        sleep(PAUSE).await;
        for _ in 0..REPLICAS {
            self.fleet.stop(Old).await?;
        }
        let calls = rate_limit::run(self.site, &mut self.fleet).await?;
        self.say(&calls);
        Ok(())
    }

    async fn deploy(&mut self, from: Version, to: Version) -> Result {
        self.say(&format!("the {from} version runs alone"));
        self.traffic.hold_until(to).await?;
        sleep(PAUSE).await;
        self.fleet.kill_oldest().await?;
        sleep(2 * PAUSE).await;
        // `to` has not run since these messages were sent, so `from` has written all of their rows.
        let inheritance = self.inheritance(to).await?;
        self.inherited.push(inheritance);

        for replaced in 1..=REPLICAS {
            self.fleet.start(to).await?;
            self.fleet.stop(from).await?;
            self.say(&format!("{replaced} of {REPLICAS} replicas are {to}"));
            if replaced == REPLICAS {
                break;
            }
            // Each replica gets a turn as the active consumer of the ordered queues, which ends with its kill.
            for _ in 0..REPLICAS {
                self.fleet.replay(to).await?;
                sleep(PAUSE).await;
                self.fleet.kill_oldest().await?;
            }
        }
        self.traffic.release(to).await?;
        // Otherwise, the rollback would finish the rows that the new version ignores.
        self.catch_up(to).await
    }

    /// Waits until there are rows of every kind for a version, and returns their messages. The audit reports a gap.
    async fn inheritance(&self, heir: Version) -> Result<Inheritance> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut kinds = Vec::new();
            for (_, rows) in KINDS {
                kinds.push(self.database.held_for(heir, rows).await?);
            }
            if !kinds.iter().any(Vec::is_empty) || Instant::now() > deadline {
                return Ok(Inheritance { heir, kinds });
            }
            sleep(PAUSE).await;
        }
    }

    /// Waits until every message that was sent so far has taken effect.
    async fn catch_up(&self, version: Version) -> Result {
        let sent = self.traffic.sent().await;
        let lost = async || Ok(audit::lost(&sent, &self.database.effects().await?));
        self.wait_until_none(version, lost).await
    }

    /// Replays dead letters until `remaining` is empty.
    async fn wait_until_none(
        &self,
        version: Version,
        remaining: impl AsyncFn() -> Result<Vec<String>>,
    ) -> Result {
        let deadline = Instant::now() + PATIENCE;
        while let Some(first) = remaining().await?.first() {
            if Instant::now() > deadline {
                let waited = format!("the {version} version did not finish within {PATIENCE:?}");
                return Err(format!("{waited}: {first}").into());
            }
            self.fleet.replay(version).await?;
            sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    }

    async fn leftovers(&self) -> Result<Vec<String>> {
        let rows = self.database.unfinished().await?;
        Ok([rows, self.traffic.backlog().await?].concat())
    }

    async fn audit(&self) -> Result<Report> {
        let (sent, effects) = (self.traffic.sent().await, self.database.effects().await?);
        let (handovers, unexercised) = audit::handovers(&self.inherited, &effects);
        let killed = |version| self.fleet.killed.iter().filter(|v| **v == version).count();
        let applied = |version| effects.iter().filter(|e| e.version == version).count();
        Ok(Report {
            database: self.site.database.clone(),
            seconds: self.started.elapsed().as_secs(),
            messages: sent.len(),
            duplicates: self.traffic.duplicates().await,
            kills: [Old, New].map(killed),
            effects: [Old, New].map(applied),
            handovers,
            lost: audit::lost(&sent, &effects),
            doubled: audit::doubled(&effects),
            out_of_order: audit::out_of_order(&sent, &effects),
            wrong_calls: audit::wrong_calls(&journal::read(self.site)?),
            unfinished: self.leftovers().await?,
            other: unexercised,
        })
    }

    fn say(&self, news: &str) {
        let seconds = self.started.elapsed().as_secs();
        println!("{:8} {seconds:3} s  {news}", self.site.database);
    }
}
