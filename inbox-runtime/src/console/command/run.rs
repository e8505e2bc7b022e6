//! What each command does. The answer is whether all is well.

use std::io::IsTerminal as _;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use inbox_core::{BoxError, Envelope};
use indicatif::{ProgressBar, ProgressStyle};
use sqlx::pool::PoolOptions;
use sqlx::{Connection as _, Pool};
use tokio::net::TcpListener;

use super::arguments::{DeadLetters, Options, Outbox, Stored, Verb, Waiting};
use super::screen::{Screen, complain, consents, write};
use crate::admin::operator::{Act, Operator};
use crate::console::page::Dashboard;
use crate::console::{readable, sheets};
use crate::db::{DeadLetterState, InboxDatabase, Severity, Sleepers, migrations};
use crate::maintenance::migrate_tables;
use crate::signal::shutdown_signal;

const CONNECT_LIMIT: Duration = Duration::from_secs(15);

/// How many refusals of one act people are shown.
const REFUSALS_SHOWN: usize = 10;

type Answer = Result<bool, BoxError>;

pub(super) async fn run<Db: InboxDatabase>(verb: Verb, options: &Options) -> Answer {
    let (mut screen, tables) = (Screen::new(options.json), options.tables());
    tables.check()?;
    let is_well = match verb {
        Verb::Migrate { print: true, after } => {
            let all = (1..)
                .zip(migrations::<Db>(Db::MIGRATIONS, &tables))
                .skip(after);
            let sql = String::from_iter(
                all.map(|(number, (name, sql))| format!("-- {number:04}_{name}\n{sql}\n")),
            );
            screen.say(sql.trim_end());
            screen.value("sql", sql);
            true
        }
        Verb::Migrate { .. } => {
            let pool = connect::<Db>(options).await?;
            migrate_tables(&pool, &tables).await?;
            // A deploy's script may have no name, and what else is wrong is for `check` to say.
            if let (Ok(by), Ok(operator)) = (
                operator_name(options),
                Operator::open(pool, &tables, options.behind_pooler).await,
            ) {
                let what = format!("migrate to {}", Db::MIGRATIONS.len());
                operator
                    .note(
                        &format!("{what} {:016x}", fastrand::u64(..)),
                        &what,
                        &by,
                        Some("done".to_owned()),
                    )
                    .await?;
            }
            screen.say(&format!(
                "The tables are up to date, at migration {}.",
                Db::MIGRATIONS.len()
            ));
            screen.value("migration", Db::MIGRATIONS.len());
            true
        }
        Verb::Check => check::<Db>(&mut screen, options).await?,
        verb => {
            let operator =
                Operator::<Db>::open(connect(options).await?, &tables, options.behind_pooler)
                    .await?;
            let screen = &mut screen;
            Run {
                operator,
                options,
                screen,
            }
            .verb(verb)
            .await?
        }
    };
    screen.finish();
    Ok(is_well)
}

async fn connect<Db: InboxDatabase>(options: &Options) -> Result<Pool<Db>, BoxError> {
    let mut url = options.database_url.clone().unwrap_or_default();
    if options.behind_pooler {
        url += if url.contains('?') { "&" } else { "?" };
        url += "statement-cache-capacity=0";
    }
    // A pool would keep trying, and then say only that its time is up.
    let connecting = tokio::time::timeout(CONNECT_LIMIT, Db::Connection::connect(&url)).await;
    let connected =
        connecting.map_err(|_| format!("the database did not answer within {CONNECT_LIMIT:?}"))?;
    connected
        .map_err(|error| format!("the database cannot be reached: {error}"))?
        .close()
        .await?;
    Ok(PoolOptions::new()
        .max_connections(4)
        .acquire_timeout(CONNECT_LIMIT)
        .connect_lazy(&url)?)
}

async fn check<Db: InboxDatabase>(screen: &mut Screen, options: &Options) -> Answer {
    let findings = Operator::<Db>::check(
        &connect(options).await?,
        &options.tables(),
        options.behind_pooler,
    )
    .await?;
    for (severity, word) in [
        (Severity::Problem, "problem"),
        (Severity::Warning, "warning"),
    ] {
        let texts = findings
            .iter()
            .filter(|finding| finding.severity == severity);
        let texts = Vec::from_iter(texts.map(|finding| finding.text.as_str()));
        texts
            .iter()
            .for_each(|text| screen.say(&format!("{word}: {text}")));
        screen.value(&format!("{word}s"), texts);
    }
    let is_fit = findings
        .iter()
        .all(|finding| finding.severity != Severity::Problem);
    screen.say(match is_fit {
        true => "An inbox can start on this database.",
        false => {
            "No inbox can start on this database. `inbox migrate` makes tables that are missing."
        }
    });
    Ok(is_fit)
}

struct Run<'a, Db: InboxDatabase> {
    operator: Operator<Db>,
    options: &'a Options,
    screen: &'a mut Screen,
}

impl<Db: InboxDatabase> Run<'_, Db> {
    async fn verb(mut self, verb: Verb) -> Answer {
        let operator = &self.operator;
        let act = match verb {
            Verb::Status => return self.status().await,
            Verb::Dashboard {
                port,
                allow_changes,
            } => return self.dashboard(port, allow_changes).await,
            Verb::DeadLetters(DeadLetters::Show { number, raw }) => {
                return self.show(number, raw).await;
            }
            Verb::DeadLetters(DeadLetters::List {
                filter,
                replayed,
                limit,
            }) => {
                let state = if replayed {
                    DeadLetterState::Replayed
                } else {
                    DeadLetterState::Open
                };
                let page = operator
                    .dead_letters
                    .list(&filter.query().state(state).page_size(limit.most))
                    .await?;
                self.screen
                    .list("dead_letters", &sheets::dead_letters(&page.entries));
                self.screen
                    .value("next_through", page.next.map(|last| last - 1));
                if let Some(last) = page.next {
                    self.screen
                        .say(&format!("There are more: add --through {}.", last - 1));
                }
                if let Some(first) = page.entries.first() {
                    self.screen.say(&format!(
                        "Read one with `inbox dead-letters show {}`.",
                        first.id
                    ));
                }
                return Ok(true);
            }
            Verb::Waiting(Waiting::List { consumer, limit }) => {
                let stopped = operator.stored.stopped(consumer.as_deref(), None).await?;
                let waiting = operator
                    .waiting(&Sleepers { consumer, id: None }, limit.most)
                    .await?;
                self.screen.list("waiting", &sheets::waiting(&waiting));
                self.screen
                    .list("stopped", &sheets::stopped(&stopped.aggregates));
                if !waiting.is_empty() {
                    self.screen
                        .say("End a delay with `inbox waiting now NUMBER`, or all with `--all`.");
                }
                if !stopped.aggregates.is_empty() {
                    self.screen.say(
                        "Go on with `inbox waiting resume HEAD`, or without the head by `skip`.",
                    );
                }
                return Ok(true);
            }
            Verb::Stored(Stored::List { choice, limit }) => {
                let done = operator.done(&choice.selection(), limit.most).await?;
                self.screen.list("stored", &sheets::stored(&done));
                return Ok(true);
            }
            Verb::Outbox(Outbox::List { state, limit }) => {
                let unsent = operator.unsent(state.as_deref(), limit.most).await?;
                self.screen.list("outbox", &sheets::outbox(&unsent));
                return Ok(true);
            }
            Verb::Size => {
                let survey = operator.survey().await?;
                self.screen.list("tables", &sheets::tables(&survey));
                self.screen.say("Growth is the average since a table's oldest row, once that is ten minutes old.");
                if survey.retentions.0.is_empty() {
                    self.screen.say(
                        "No inbox has stored its retention here, so no steady state is known.",
                    );
                }
                return Ok(true);
            }
            Verb::DeadLetters(DeadLetters::Replay { which, force }) => which.number.map_or(
                Act::ReplayAll(which.filter),
                if force {
                    Act::ReplayAnyway
                } else {
                    Act::Replay
                },
            ),
            Verb::DeadLetters(DeadLetters::Discard(which)) => which
                .number
                .map_or(Act::DiscardAll(which.filter), Act::Discard),
            Verb::Waiting(Waiting::Now { which, consumer }) => Act::RetryNow(Sleepers {
                consumer,
                id: which.number,
            }),
            Verb::Waiting(Waiting::Resume { head }) => Act::Resume(head),
            Verb::Waiting(Waiting::Skip { head }) => Act::Skip(head),
            Verb::Stored(Stored::Replay {
                choice,
                replay_id,
                why,
            }) => Act::ReplayStored {
                selection: choice.selection(),
                id: replay_id,
                why,
                counted_at: None,
            },
            Verb::Outbox(Outbox::Retry(which)) => {
                which.number.map_or(Act::RetryAllOutbox, Act::RetryOutbox)
            }
            Verb::Outbox(Outbox::Redirect { from, to }) => Act::RedirectOutbox { from, to },
            Verb::Outbox(Outbox::Discard { number }) => Act::DiscardOutbox(number),
            Verb::Purge => Act::Purge,
            // They need no tables, and are done by now.
            Verb::Check | Verb::Migrate { .. } | Verb::Completions { .. } => return Ok(true),
        };
        self.act(act).await
    }

    async fn status(&mut self) -> Answer {
        let (overview, screen) = (self.operator.overview().await?, &mut *self.screen);
        let (alerts, unfinished) = (overview.alerts(), &overview.survey.unfinished);
        screen.say(if alerts.is_empty() {
            "Nothing needs attention."
        } else {
            "Needs attention"
        });
        alerts
            .iter()
            .for_each(|alert| screen.say(&format!(" - {}", readable::line(alert))));
        for hint in overview.hints() {
            screen.say(&readable::line(&hint));
        }
        screen.say("");
        screen.record("unfinished", &sheets::unfinished(unfinished));
        screen.list("consumers", &sheets::consumers(&overview));
        screen.list("processes", &sheets::processes(&overview));
        screen.list("changes", &sheets::acts(&overview.acts));
        for (count, command) in [
            (unfinished.dead_letters, "dead-letters"),
            (
                unfinished.waiting + unfinished.stopped_aggregates,
                "waiting",
            ),
            (unfinished.outbox.dead + unfinished.outbox.waiting, "outbox"),
        ] {
            if count > 0 {
                screen.say(&format!("Look closer with `inbox {command} list`."));
            }
        }
        let is_well = alerts.is_empty();
        screen.value("alerts", alerts);
        Ok(is_well)
    }

    async fn show(&mut self, number: i64, is_raw: bool) -> Answer {
        let (letter, screen) = (
            self.operator.dead_letters.show(number).await?,
            &mut *self.screen,
        );
        if is_raw {
            if std::io::stdout().is_terminal() {
                return Err("--raw could steer the terminal; send it into a file or a pipe".into());
            }
            write(&letter.payload);
            return Ok(true);
        }
        let envelope = letter
            .envelope()
            .unwrap_or_else(|_| Envelope::new(letter.payload.clone()));
        let (entry, payload) = (&letter.entry, readable::payload(&envelope));
        screen.record(
            "dead_letter",
            &sheets::dead_letter(entry, self.operator.is_processed(entry).await?),
        );
        screen.list("headers", &sheets::headers(&envelope));
        // Indented, so that no line of theirs can pass for one of ours.
        for (title, text) in [("Payload", &payload), ("Failure", &entry.failure)] {
            screen.say(&format!("{title}\n {}\n", text.replace('\n', "\n ")));
        }
        screen.value("failure", &*entry.failure);
        screen.value("payload", str::from_utf8(&letter.payload).ok());
        if entry.is_open() {
            screen.say(sheets::remedy(entry));
            screen.say(&format!("  inbox dead-letters replay {number}"));
            screen.say(&format!("  inbox dead-letters discard {number}"));
        }
        Ok(true)
    }

    async fn act(&mut self, act: Act) -> Answer {
        let (by, plan) = (operator_name(self.options)?, self.operator.plan(act).await?);
        if plan.needs_consent && plan.count > 0 && !self.options.yes && !consents(&plan.what) {
            return Ok(false);
        }
        self.screen
            .say(&format!("As {by}: {}.", readable::line(&plan.what)));
        let style =
            ProgressStyle::with_template("{wide_bar} {human_pos} of {human_len}, {eta} left")?;
        let bar = ProgressBar::new(plan.count).with_style(style);
        let done = self
            .operator
            .perform(&plan, &by, &|done| bar.set_position(done))
            .await;
        bar.finish_and_clear();
        let done = done?;
        self.screen
            .say(&format!("Done: {}.", readable::line(&done.text)));
        if plan.count == 0 && matches!(plan.act, Act::ReplayAll(_) | Act::DiscardAll(_)) {
            self.screen.say("No open dead letter matches. Those with the reason `unknown_type` have no consumer; `inbox dead-letters list` shows all.");
        }
        if let Act::Replay(number) | Act::ReplayAnyway(number) = plan.act {
            self.screen.say(&format!(
                "See what became of it with `inbox dead-letters show {number}`."
            ));
        }
        done.refused
            .iter()
            .take(REFUSALS_SHOWN)
            .for_each(|refusal| complain(refusal));
        let is_whole = done.refused.is_empty();
        self.screen.value("by", by);
        self.screen.value("what", plan.what);
        self.screen.value("changed", done.changed);
        self.screen.value("result", done.text);
        self.screen.value("refused", done.refused);
        Ok(is_whole)
    }

    async fn dashboard(self, port: u16, allow_changes: bool) -> Answer {
        let by = allow_changes
            .then(|| operator_name(self.options))
            .transpose()?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.map_err(|error| {
            format!("port {port} cannot be had ({error}); choose another with --port")
        })?;
        let rights = if allow_changes {
            ""
        } else {
            " It only reads; --allow-changes lets it replay and discard."
        };
        complain(&format!(
            "The page is at http://{}/ until Ctrl-C.{rights}",
            listener.local_addr()?
        ));
        let page = Dashboard::of(self.operator).allow_changes(move |_| by.clone());
        page.serve(listener, shutdown_signal()).await?;
        Ok(true)
    }
}

fn operator_name(options: &Options) -> Result<String, BoxError> {
    // A container often has none of the variables.
    let whoami = || {
        let answer = Command::new("whoami")
            .output()
            .ok()
            .filter(|answer| answer.status.success())?;
        Some(String::from_utf8(answer.stdout).ok()?.trim().to_owned())
    };
    let login = || {
        let mut named = ["SUDO_USER", "USER", "USERNAME"]
            .iter()
            .filter_map(|name| std::env::var(name).ok());
        named.find(|name| !name.is_empty()).or_else(whoami)
    };
    Ok(options
        .by
        .clone()
        .or_else(login)
        .ok_or("every change names who made it: add --by NAME")?)
}
