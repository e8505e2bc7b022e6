//! Runs each command. `Ok(false)` means that something needs attention, failed or was not confirmed.

use std::any::Any;
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use inbox_runtime::admin::{
    Admin, AdminError, DeadLetterState, Filter, Progress, Reassignment, Retirement,
};
use inbox_runtime::schema::{migrate_tables, migration_sql};
use inbox_runtime::{BoxError, Envelope, InboxDatabase, shutdown_signal};
use indicatif::{ProgressBar, ProgressStyle};
use sqlx::pool::PoolOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection, Pool};
use tokio::net::TcpListener;

use super::arguments::{
    Blocked, CliCommand, Consumers, DeadLetters, Ids, Options, Outbox, Partitions, Processed,
    Schedules, Waiting,
};
use super::output::{Output, confirm, print_error, write};
use super::status::{Overview, show_consumer};
use super::url::{check_parameters, invalid};
use super::watch::watch;
use crate::action::Action;
use crate::dashboard::{Access, Dashboard, random_token};
use crate::queries::{self, check_consumer, unsent, unsent_message};
use crate::rows::RowAction;
use crate::table::Cell;
use crate::{format, found, tables};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

type CommandResult = Result<bool, BoxError>;

pub(super) async fn run<Db: InboxDatabase>(
    command: CliCommand,
    options: &Options,
) -> CommandResult {
    let (mut output, mut tables) = (Output::new(options.json), options.tables());
    if let CliCommand::Migrate {
        colocate_with: Some(table),
        ..
    } = &command
    {
        tables = tables.colocate_with(table);
    }
    tables.check()?;
    let is_ok = match command {
        CliCommand::Migrate {
            print: true, after, ..
        } => {
            let sql = String::from_iter(migration_sql::<Db>(&tables)?.into_iter().skip(after));
            output.print(sql.trim_end());
            output.value("sql", sql);
            true
        }
        CliCommand::Migrate { .. } => {
            let pool = connect::<Db>(options).await?;
            let warnings = migrate_tables(&pool, &tables).await?;
            for text in &warnings {
                print_error(&format!("warning: {text}"));
            }
            // The scripts for Citus are not numbered.
            let version = migration_sql::<Db>(&options.tables())?.len();
            output.print(&format!(
                "The tables are up to date, at migration {version}."
            ));
            output.value("migration", version);
            true
        }
        CliCommand::Check => check::<Db>(&mut output, options).await?,
        command => {
            let pool = connect::<Db>(options).await?;
            let admin = Admin::open(pool, &tables).await?;
            let output = &mut output;
            Run {
                admin,
                options,
                output,
            }
            .command(command)
            .await?
        }
    };
    output.finish();
    Ok(is_ok)
}

async fn connect<Db: InboxDatabase>(options: &Options) -> Result<Pool<Db>, BoxError> {
    let url = options.database_url.as_deref().unwrap_or_default();
    let cannot_connect = |error: sqlx::Error| format!("cannot connect to the database: {error}");
    let mut target: <Db::Connection as Connection>::Options =
        url.parse().map_err(|error| invalid(&error))?;
    check_parameters(url)?;
    // PgBouncer rejects this startup parameter by default, and the CLI reads no floats.
    if let Some(postgres) = <dyn Any>::downcast_mut::<PgConnectOptions>(&mut target) {
        *postgres = postgres.clone().extra_float_digits(None);
    }
    // Connect directly first, because a pool would retry and then report only a timeout.
    let connecting =
        tokio::time::timeout(CONNECT_TIMEOUT, Db::Connection::connect_with(&target)).await;
    let connected = connecting
        .map_err(|_| format!("the database did not respond within {CONNECT_TIMEOUT:?}"))?;
    connected.map_err(cannot_connect)?.close().await?;
    Ok(PoolOptions::new()
        .max_connections(4)
        .acquire_timeout(CONNECT_TIMEOUT)
        .connect_lazy_with(target))
}

async fn check<Db: InboxDatabase>(output: &mut Output, options: &Options) -> CommandResult {
    let report = Admin::<Db>::check(&connect(options).await?, &options.tables()).await?;
    output.fields(&report);
    let can_start = report.problems.is_empty();
    for (word, texts) in [("problem", report.problems), ("warning", report.warnings)] {
        for text in &texts {
            output.print(&format!("{word}: {text}"));
        }
    }
    output.print(match can_start {
        true => "An inbox can start on this database. Brokers and handlers were not checked.",
        false => "An inbox cannot start on this database.",
    });
    Ok(can_start)
}

struct Run<'a, Db: InboxDatabase> {
    admin: Admin<Db>,
    options: &'a Options,
    output: &'a mut Output,
}

impl<Db: InboxDatabase> Run<'_, Db> {
    async fn command(mut self, command: CliCommand) -> CommandResult {
        let (admin, output) = (&self.admin, &mut *self.output);
        let now = admin.now().await?;
        let action = match command {
            CliCommand::Status {
                watch: Some(interval),
            } => {
                watch(admin, interval, self.options.json).await?;
                return Ok(true);
            }
            CliCommand::Status { watch: None } => {
                let overview = Overview::read(admin).await?;
                output.print(overview.to_text().trim_end());
                output.fields(&overview);
                return Ok(overview.status.alerts.is_empty());
            }
            CliCommand::Consumers(Consumers::Show { consumer }) => {
                Box::pin(show_consumer(admin, &consumer, output)).await?;
                return Ok(true);
            }
            CliCommand::Find { selection, limit } => {
                return self.find(selection.build(), limit.limit).await;
            }
            CliCommand::Erase(selection) => return self.erase(selection.build()).await,
            CliCommand::Dashboard {
                port,
                allow_changes,
            } => return self.dashboard(port, allow_changes).await,
            CliCommand::DeadLetters(DeadLetters::Show { id, raw }) => {
                return self.show(id, raw).await;
            }
            CliCommand::DeadLetters(DeadLetters::List {
                filter,
                replayed,
                page,
            }) => {
                let mut filter = page.of(filter.build(now));
                if replayed {
                    filter = filter.state(DeadLetterState::Replayed);
                }
                let page = admin.dead_letters().list(&filter).await?;
                check_consumer(admin, &filter, page.entries.len()).await?;
                output.list(
                    "dead_letters",
                    &page.entries,
                    &tables::dead_letters(&page.entries),
                );
                output.next_page(page.next);
                if let Some(first) = page.entries.first() {
                    output.print(&format!(
                        "For details, run `inbox dead-letters show {}`.",
                        first.id
                    ));
                }
                return Ok(true);
            }
            CliCommand::DeadLetters(DeadLetters::Causes { filter, limit }) => {
                let filter = filter.build(now).limit(limit.limit);
                let causes = admin.dead_letters().causes(&filter).await?;
                check_consumer(admin, &filter, causes.len()).await?;
                output.list("causes", &causes, &tables::causes(&causes));
                if !causes.is_empty() {
                    output.print(
                        "Pass `--consumer NAME --cause CAUSE` to `list`, `replay --all` or `discard --all`. \
                         `list` prints the IDs that `show` takes.",
                    );
                }
                return Ok(true);
            }
            CliCommand::Waiting(Waiting::Show { id }) => {
                let message = admin.messages().get(id).await?;
                output.record("message", &message, &tables::waiting_message(&message));
                print_content(output, &message.envelope, message.entry.failure.as_deref());
                output.print(tables::why_waiting(&message.entry));
                return Ok(true);
            }
            CliCommand::Waiting(Waiting::List { filter, page }) => {
                let filter = filter.build(now);
                let (waiting, next) =
                    queries::waiting(admin, &filter, page.after, page.size.limit).await?;
                check_consumer(admin, &filter, waiting.len()).await?;
                output.list("waiting", &waiting, &tables::waiting(&waiting));
                output.next_page(next);
                if !waiting.is_empty() {
                    output.print("Pass an ID to `inbox waiting show`, `retry` or `dead-letter`.");
                }
                return Ok(true);
            }
            CliCommand::Blocked(Blocked::List { filter, page }) => {
                let filter = page.of(filter.build(now));
                let page = admin.messages().blocked(&filter).await?;
                let blocked = page.entries;
                check_consumer(admin, &filter, blocked.len()).await?;
                output.list("blocked", &blocked, &tables::blocked(&blocked));
                output.next_page(page.next);
                if blocked.iter().any(|key| !key.is_retrying) {
                    output.print("For a dead head, run `inbox blocked resume HEAD` or `inbox blocked skip HEAD`.");
                }
                if blocked.iter().any(|key| key.is_retrying) {
                    output.print("For a retrying head, run `inbox waiting retry HEAD` or `inbox waiting dead-letter HEAD`.");
                }
                return Ok(true);
            }
            CliCommand::Processed(Processed::List { filter, limit }) => {
                let filter = filter.build(now).limit(limit.limit);
                let processed = admin.messages().processed(&filter).await?;
                check_consumer(admin, &filter, processed.len()).await?;
                output.list("processed", &processed, &tables::processed(&processed));
                return Ok(true);
            }
            CliCommand::Outbox(Outbox::List {
                state,
                filter,
                page,
            }) => {
                let page = unsent(admin, state.as_deref(), &page.of(filter.build(now))).await?;
                output.list("outbox", &page.entries, &tables::outbox(&page.entries));
                output.value("next", BTreeMap::from_iter(page.next.iter().copied()));
                for (state, id) in page.next {
                    output.print(&format!("For more, add --state {state} --after {id}."));
                }
                if let Some(first) = page.entries.first() {
                    output.print(&format!(
                        "For details, run `inbox outbox show {}`.",
                        first.entry.id
                    ));
                }
                return Ok(true);
            }
            CliCommand::Outbox(Outbox::Show { id }) => {
                let (message, envelope) = unsent_message(admin, id).await?;
                output.record(
                    "message",
                    &message,
                    &tables::outbox_message(&message, &envelope),
                );
                print_content(output, &envelope, message.entry.failure.as_deref());
                return Ok(true);
            }
            CliCommand::Consumers(Consumers::List) => {
                let consumers = admin.consumers().await?;
                output.list(
                    "consumers",
                    &consumers,
                    &tables::consumer_records(&consumers),
                );
                let rules = Vec::from_iter(consumers.into_iter().flat_map(|one| one.id_rules));
                output.print("Id rules");
                for rule in &rules {
                    output.print(&format!(" {}", format::line(rule)));
                }

                return Ok(true);
            }
            CliCommand::Schedules(Schedules::List) => {
                let schedules = admin.schedules().await?;
                output.list("schedules", &schedules, &tables::schedules(&schedules));
                return Ok(true);
            }
            CliCommand::Schedules(Schedules::Run { consumer, name, at }) => {
                Action::RunSchedule { consumer, name, at }
            }
            CliCommand::EndHold { limit, key } => Action::EndHold { limit, key },
            CliCommand::Size => return self.size().await,
            CliCommand::DeadLetters(DeadLetters::Replay { target, force }) => match target.all {
                false if force => {
                    let known_until = Some(now);
                    Action::rows(RowAction::ForceReplay { known_until }, target.ids)
                }
                false => Action::rows(RowAction::Replay, target.ids),
                true if force => Action::ForceReplayAll(target.filter.build(now)),
                true => Action::ReplayAll(target.filter.build(now)),
            },
            CliCommand::DeadLetters(DeadLetters::Discard {
                target,
                forget,
                discarded,
            }) => match target.all {
                false if forget => Action::rows(RowAction::Forget { as_of: None }, target.ids),
                false => Action::rows(RowAction::Discard { as_of: None }, target.ids),
                true if discarded => {
                    Action::ForgetAll(target.filter.build(now).state(DeadLetterState::Discarded))
                }
                true if forget => Action::ForgetAll(target.filter.build(now)),
                true => Action::DiscardAll(target.filter.build(now)),
            },
            CliCommand::Waiting(Waiting::Retry { target, filter }) => match target.all {
                true => Action::RetryAllNow(filter.build(now)),
                false => Action::rows(RowAction::RetryNow(filter.build(now).into()), target.ids),
            },
            CliCommand::Waiting(Waiting::DeadLetter {
                ids,
                consumer,
                message_type,
            }) => match consumer {
                Some(consumer) => {
                    let filter = Filter::new().consumer(consumer);
                    Action::DeadLetterAll(
                        message_type.into_iter().fold(filter, Filter::message_type),
                    )
                }
                None => Action::rows(RowAction::DeadLetter, ids),
            },
            CliCommand::Waiting(Waiting::Reassign {
                consumer,
                source,
                message_type,
                to_source,
                to_type,
            }) => {
                let mut change = Reassignment::new(consumer, source);
                change = message_type
                    .into_iter()
                    .fold(change, Reassignment::message_type);
                change = to_source.into_iter().fold(change, Reassignment::to_source);
                Action::Reassign(to_type.into_iter().fold(change, Reassignment::to_type))
            }
            CliCommand::Blocked(Blocked::Resume(Ids { ids })) => {
                Action::rows(RowAction::Resume, ids)
            }
            CliCommand::Blocked(Blocked::Skip(Ids { ids })) => Action::rows(RowAction::Skip, ids),
            CliCommand::Processed(Processed::Rerun {
                filter,
                rerun_id,
                reason,
            }) => Action::Rerun {
                filter: filter.build(now),
                id: rerun_id,
                reason,
            },
            CliCommand::Outbox(Outbox::Retry { ids, all, filter }) => match all {
                true => Action::RetryAllOutbox(filter.build(now), None),
                false => Action::rows(RowAction::RetryOutbox, ids),
            },
            CliCommand::Outbox(Outbox::Redirect { from, to }) => {
                Action::RedirectOutbox { from, to }
            }
            CliCommand::Outbox(Outbox::Resend(filter)) => Action::Resend(filter.build(now)),
            CliCommand::Outbox(Outbox::CancelResend { destination }) => {
                Action::CancelResend(destination)
            }
            CliCommand::Outbox(Outbox::Discard(Ids { ids })) => {
                Action::rows(RowAction::DiscardOutbox, ids)
            }
            CliCommand::ClearMissed { source } => Action::ClearMissed(source),
            CliCommand::Consumers(Consumers::Pause { consumer }) => Action::PauseConsumer(consumer),
            CliCommand::Consumers(Consumers::CloseBreaker { consumer }) => {
                Action::CloseBreaker(consumer)
            }
            CliCommand::Consumers(Consumers::Resume { consumer }) => {
                Action::ResumeConsumer(consumer)
            }
            CliCommand::Consumers(Consumers::AcceptIds {
                consumer,
                fingerprint,
            }) => Action::AcceptIds {
                consumer,
                fingerprint,
            },
            CliCommand::AcceptPosition { source } => Action::AcceptPosition(source),
            CliCommand::Consumers(Consumers::Retire {
                consumer,
                source,
                message_type,
            }) => {
                let retirement = source
                    .into_iter()
                    .fold(Retirement::new(consumer), Retirement::source);
                Action::Retire(
                    message_type
                        .into_iter()
                        .fold(retirement, Retirement::message_type),
                )
            }
            CliCommand::Consumers(Consumers::ReleaseClaims { consumer }) => {
                Action::ReleaseClaims(consumer)
            }
            CliCommand::Consumers(Consumers::ResetRetention { consumer }) => {
                Action::ResetRetention(consumer)
            }
            CliCommand::Consumers(Consumers::ResetDurability { consumer }) => {
                Action::ResetDurability(consumer)
            }
            CliCommand::Outbox(Outbox::ResetDurability) => Action::ResetOutboxDurability,
            CliCommand::Outbox(Outbox::AcceptBroker { name }) => Action::AcceptBroker(name),
            CliCommand::Outbox(Outbox::ResetRetention) => Action::ResetOutboxRetention,
            CliCommand::Partitions(Partitions::Start { consumer }) => {
                Action::StartPartitioning(consumer)
            }
            CliCommand::Partitions(Partitions::Create { ahead }) => Action::CreatePartitions(ahead),
            CliCommand::Partitions(Partitions::AcceptLoss {
                consumer,
                created_before,
            }) => Action::AcceptLostPartitions(consumer, created_before),
            CliCommand::Purge { consumer } => {
                let mut filter = Filter::new();
                if let Some(consumer) = consumer {
                    filter = filter.consumer(consumer);
                }
                Action::Purge(filter)
            }
            // These need no tables, and were handled earlier.
            CliCommand::Check | CliCommand::Migrate { .. } | CliCommand::Completions { .. } => {
                return Ok(true);
            }
        };
        self.perform(action).await
    }

    async fn find(&mut self, filter: Filter, limit: u32) -> CommandResult {
        let (admin, output) = (&self.admin, &mut *self.output);
        let records = admin.find(&filter.limit(limit)).await?;
        output.list("records", &records, &found::records("Records", &records));
        if let Some(warning) = found::truncation(&records, limit) {
            output.print(&warning);
        }
        if records.is_empty() {
            let consumers = admin.consumers().await?;
            output.list("consumers", &consumers, &found::retention(&consumers));
        }
        Ok(!records.is_empty())
    }

    async fn erase(&mut self, filter: Filter) -> CommandResult {
        let result = match self.admin.find(&filter.clone().limit(1)).await?.is_empty() {
            false => self.perform(Action::Erase(filter)).await,
            // Success would suggest that the data is gone, although the id may only be misspelled.
            true => match self.admin.count_erasable(&filter).await {
                Ok(_) => self.find(filter, 1).await,
                Err(error) => Err(error.into()),
            },
        };
        let output = &mut *self.output;
        match result.as_ref().err().and_then(|it| it.downcast_ref()) {
            Some(error @ AdminError::Unfinished { records }) => {
                output.list(
                    "unfinished",
                    records,
                    &found::records("Unfinished", records),
                );
                output.print(&format!("Stopped: {error}."));
            }
            Some(AdminError::PartlyErased { erased, left }) => {
                output.value("changed", erased);
                output.value("left", left);
                output.print(&found::leftovers(*erased, left).join("\n"));
            }
            _ => return result,
        }
        Ok(false)
    }

    async fn size(&mut self) -> CommandResult {
        let (admin, output) = (&self.admin, &mut *self.output);
        let stats = admin.table_stats().await?;
        output.list(
            "tables",
            Vec::from_iter(stats.iter().map(tables::growth)),
            &tables::table_stats(&stats),
        );
        output.print(
                    "Growth is averaged over the age of the oldest row, which must be at least ten minutes old.",
                );
        if stats.iter().all(|table| table.retention.is_none()) {
            output
                .print("No inbox has recorded its retention, so the steady-state size is unknown.");
        }
        let partitions = admin.partitions().await?;
        if self.options.json || !partitions.is_empty() {
            output.print("");
            output.list("partitions", &partitions, &tables::partitions(&partitions));
        }
        let next_drop = partitions.iter().filter_map(|one| one.expires_at).min();
        output.value("next_drop", next_drop.map(format::timestamp));
        if let Some(time) = next_drop {
            output.print(&format!(
                "Next drop: due {} ({}).",
                Cell::Time(time).to_text(),
                format::timestamp(time)
            ));
        }
        Ok(true)
    }

    async fn show(&mut self, id: i64, is_raw: bool) -> CommandResult {
        let (letter, output) = (self.admin.dead_letters().get(id).await?, &mut *self.output);
        if is_raw {
            if std::io::stdout().is_terminal() {
                return Err(
                    "--raw could send control codes to the terminal; redirect the output to a file or a pipe"
                        .into(),
                );
            }
            write(&letter.payload);
            return Ok(true);
        }
        let envelope = letter
            .envelope()
            .unwrap_or_else(|_| Envelope::new(letter.payload.clone()));
        let entry = &letter.entry;
        let check = self.admin.dead_letters().check_replay(entry).await?;
        print_content(output, &envelope, Some(&entry.failure));
        output.record(
            "dead_letter",
            entry,
            &tables::dead_letter(entry, check.is_processed),
        );
        output.value("is_processed", check.is_processed);
        for advice in tables::advice(entry, &check) {
            output.print(&advice);
        }
        for case in &check.cases {
            output.print(&format!("\n{}\n    {}", case.situation, case.remedy));
            for line in case
                .link
                .into_iter()
                .chain(case.commands.iter().map(String::as_str))
            {
                output.print(&format!("        {line}"));
            }
            output.print(&format!("    {}", case.risk));
        }
        if entry.is_open() && check.obstacle.is_none() {
            output.print(&format!("  inbox dead-letters replay {id}"));
            output.print(&format!("  inbox dead-letters discard {id}"));
        }
        Ok(true)
    }

    async fn perform(&mut self, mut action: Action) -> CommandResult {
        if self.options.all_consumers {
            action.allow_all_consumers();
        } else if action.lacks_consumer() {
            // Do not ask for the confirmation of an action that cannot run.
            return Err(AdminError::NoConsumer.into());
        }
        let (admin, output) = (&self.admin, &mut *self.output);
        let (by, mut action) = (
            operator_name(self.options)?,
            action.limit_to(admin.now().await?),
        );
        let installation = format::line(&admin.installation().await?);
        if let Some(confirmation) = action.confirmation(admin).await? {
            if confirmation.count > 0
                && !self.options.yes
                && !confirm(
                    &installation,
                    &confirmation.text,
                    &action.warnings(admin, "discard with `--forget`").await?,
                )
            {
                return Ok(false);
            }
            action.limit_to_rows(confirmation.listed);
            output.print(&format!(
                "Running as {by}: {}.",
                format::line(&confirmation.text)
            ));
            if confirmation.count == 0
                && matches!(action, Action::ReplayAll(_) | Action::DiscardAll(_))
            {
                output.print(
                    "No open dead letters match. Note that `--consumer` excludes those whose type is unknown or \
                     unreadable. Run `inbox dead-letters list` to see all of them.",
                );
            }
        }
        let style =
            ProgressStyle::with_template("{wide_bar} {human_pos} of {human_len}, {eta} left")?;
        let bar = ProgressBar::new(0).with_style(style);
        let show_progress = |progress: Progress| {
            bar.set_length(progress.total);
            bar.set_position(progress.done);
        };
        let outcome = action.run(&admin.as_operator(&by), show_progress).await;
        bar.finish_and_clear();
        let outcome = outcome?;
        let is_partial = matches!(action, Action::Rerun { .. }) && !outcome.errors.is_empty();
        let done = if is_partial { "Partly done" } else { "Done" };
        output.print(&format!("{done}: {}.", format::line(&outcome.text)));
        output.print(&format!("Installation: {installation}"));
        if let Action::Rows(RowAction::Replay | RowAction::ForceReplay { .. }, ids) = &action
            && let Some(id) = ids.first()
        {
            output.print(&format!(
                "Check the result with `inbox dead-letters show {id}`."
            ));
        }
        if matches!(action, Action::Resend(_)) {
            output.print("Running relays send them now. `inbox status` shows how many are unsent.");
        }
        for error in outcome.error_summary() {
            print_error(&error);
        }
        output.value("by", by);
        output.value("installation", installation);
        output.fields(&outcome);
        Ok(outcome.errors.is_empty())
    }

    async fn dashboard(self, port: u16, allow_changes: bool) -> CommandResult {
        let by = allow_changes
            .then(|| operator_name(self.options))
            .transpose()?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.map_err(|error| {
            format!("cannot listen on port {port} ({error}); choose another with --port")
        })?;
        let rights = if allow_changes {
            ""
        } else {
            " It is read-only. Pass --allow-changes to enable replay and discard."
        };
        // A cookie would not do, because a browser also sends it to other users' ports on this host.
        let token = random_token().map_err(|error| format!("cannot generate a token: {error}"))?;
        let path = format!("/{token}/");
        print_error(&format!(
            "The dashboard is running at http://{}{path} (press Ctrl-C to stop). Anyone on this machine who has that \
             address can use it.{rights}",
            listener.local_addr()?
        ));
        let access = by.map_or(Access::Read, Access::Change);
        let dashboard = Dashboard::new(self.admin, move |request| {
            match is_secret(request.uri.path(), &path) {
                true => access.clone(),
                false => Access::Denied,
            }
        });
        dashboard.serve(listener, shutdown_signal()).await?;
        Ok(true)
    }
}

/// Compares every byte, so that the response time does not reveal how much of a guess was right.
fn is_secret(guess: &str, secret: &str) -> bool {
    let pairs = guess.bytes().zip(secret.bytes());
    let difference = pairs.fold(0, |difference, (a, b)| difference | (a ^ b));
    guess.len() == secret.len() && difference == 0
}

fn print_content(output: &mut Output, envelope: &Envelope, failure: Option<&str>) {
    let payload = format::payload(envelope);
    for (title, text) in [("Failure", failure), ("Payload", Some(&*payload))] {
        if let Some(text) = text {
            // Indent untrusted text, so that it cannot be mistaken for the CLI's own output.
            output.print(&format!("{title}\n {}\n", text.replace('\n', "\n ")));
        }
    }
    output.value("payload", str::from_utf8(&envelope.payload).ok());
    output.list(
        "headers",
        tables::header_list(envelope),
        &tables::headers(envelope),
    );
}

fn operator_name(options: &Options) -> Result<String, BoxError> {
    // Containers often set none of the variables below.
    let whoami = || {
        let reply = Command::new("whoami")
            .output()
            .ok()
            .filter(|reply| reply.status.success())?;
        Some(String::from_utf8(reply.stdout).ok()?.trim().to_owned())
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
        .ok_or("cannot determine your login for the audit log; pass --by NAME")?)
}
