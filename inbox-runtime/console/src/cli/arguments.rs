//! The CLI's arguments. The doc comments in this file are the help text.

use std::time::{Duration, SystemTime};

use clap::builder::{StringValueParser, TypedValueParser as _};
use clap::{Args, Parser, Subcommand};
use inbox_runtime::admin::{DeadLetterReason, Filter, WaitingState};
use inbox_runtime::config::parse_duration;
use inbox_runtime::schema::Tables;

use crate::moment::{Moment, timestamp};
use crate::queries::{OUTBOX_STATES, paged, waiting_state};

/// Inspects and repairs an inbox through its database. Start with `inbox status`.
#[derive(Debug, Parser)]
#[command(
    name = "inbox",
    version,
    after_help = "Exit status:\n  \
        0  Success\n  \
        1  Something needs attention, an action was only partly done, or a change was not confirmed\n  \
        2  The command failed"
)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub(super) command: CliCommand,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(super) struct Options {
    /// The database to connect to: postgres://.., mysql://.. or sqlite:FILE
    #[arg(
        long,
        global = true,
        env = "DATABASE_URL",
        hide_env_values = true,
        value_name = "URL",
        value_parser = StringValueParser::new().map(|url| url.trim().to_owned())
    )]
    pub(super) database_url: Option<String>,
    /// Print the result as one JSON object
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Skip the confirmation prompt
    #[arg(long, short, global = true)]
    pub(super) yes: bool,
    /// Let a bulk action without --consumer affect every consumer, including those of other services
    #[arg(long, global = true)]
    pub(super) all_consumers: bool,
    /// The operator name for the audit log [default: your login]
    #[arg(long, global = true, env = "INBOX_OPERATOR", value_name = "NAME")]
    pub(super) by: Option<String>,
    /// The schema that contains the inbox tables
    #[arg(long, global = true, env = "INBOX_SCHEMA")]
    schema: Option<String>,
    /// The table prefix, if the service sets `Tables::prefix`
    #[arg(long, global = true, env = "INBOX_PREFIX")]
    prefix: Option<String>,
    /// The name of the processed-messages table, if the service sets `Tables::processed`
    #[arg(
        long,
        global = true,
        env = "INBOX_PROCESSED_TABLE",
        value_name = "NAME"
    )]
    processed_table: Option<String>,
}

impl Options {
    pub(super) fn tables(&self) -> Tables {
        let mut tables = Tables::default();
        if let Some(schema) = &self.schema {
            tables = tables.schema(schema);
        }
        if let Some(prefix) = &self.prefix {
            tables = tables.prefix(prefix);
        }
        if let Some(name) = &self.processed_table {
            tables = tables.processed(name);
        }
        tables
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum CliCommand {
    /// Show alerts, and the state, backlog and speed of each consumer and source
    Status {
        /// Refresh every 5s, or at this interval, until interrupted. With --json, print one object per line
        #[arg(long, short, num_args = 0..=1, default_missing_value = "5s", value_parser = duration, value_name = "INTERVAL")]
        watch: Option<Duration>,
    },
    /// Show what happened to a message in each consumer
    Find {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        limit: Limit,
    },
    /// Permanently erase the payloads of a finished message, or of all messages of a tenant. Claims are kept
    Erase(Selection),
    /// Inspect, pause and resume consumers, close circuit breakers, accept changed id rules, and reset retention
    #[command(subcommand)]
    Consumers(Consumers),
    /// Inspect, replay and discard messages that failed permanently
    #[command(subcommand)]
    DeadLetters(DeadLetters),
    /// Inspect, retry and dead-letter messages that are waiting in the database
    #[command(subcommand)]
    Waiting(Waiting),
    /// List and unblock ordering keys that are blocked by a failed message
    #[command(subcommand)]
    Blocked(Blocked),
    /// List and rerun processed messages (stored mode only)
    #[command(subcommand)]
    Processed(Processed),
    /// Inspect, retry, redirect and discard unsent outbox messages, accept a moved broker, and reset retention
    #[command(subcommand)]
    Outbox(Outbox),
    /// Move a consumer to partitioned claims, and create partitions (PostgreSQL only)
    #[command(subcommand)]
    Partitions(Partitions),
    /// List the schedules, and run one now or for a tick that was skipped
    #[command(subcommand)]
    Schedules(Schedules),
    /// End the wait that a service has asked a rate limit for
    EndHold {
        /// The name of the rate limit
        limit: String,
        /// The key that is held, if the steps have one
        #[arg(long)]
        key: Option<String>,
    },
    /// Clear a source's alert for missed messages, after the producer has resent them
    ClearMissed { source: String },
    /// Let a source open although its position at the broker does not fit the claims
    AcceptPosition { source: String },
    /// Serve the dashboard on localhost, at an address with a random token
    Dashboard {
        /// The port to listen on
        #[arg(long, default_value_t = 7878)]
        port: u16,
        /// Enable actions such as replay and discard
        #[arg(long)]
        allow_changes: bool,
    },
    /// Show the size, daily growth and expected final size of each table, and list the partitions
    Size,
    /// Delete rows and drop partitions that are older than their retention
    Purge {
        /// Purge only the rows of this consumer, and no sent outbox messages
        #[arg(long)]
        consumer: Option<String>,
    },
    /// Run the startup checks on this database
    Check,
    /// Create or upgrade the tables
    Migrate {
        /// Print the SQL instead of running it. Only the URL's scheme is needed, as in `--database-url postgres:`
        #[arg(long)]
        print: bool,
        /// Print only the migrations after this one
        #[arg(
            long,
            requires = "print",
            default_value_t = 0,
            hide_default_value = true,
            value_name = "NUMBER"
        )]
        after: usize,
        /// On Citus, distribute the claims by tenant, next to the rows of this distributed table
        #[arg(long, value_name = "TABLE")]
        colocate_with: Option<String>,
    },
    /// Print a shell completion script
    Completions { shell: clap_complete::Shell },
}

#[derive(Debug, Subcommand)]
pub(super) enum Consumers {
    /// List each consumer's retention, watermark, id rules, pause state and hold on its claims
    List,
    /// Show a consumer's alerts, speed, last error, sources and recent history
    Show { consumer: String },
    /// Pause a consumer in all processes. Pausing an inline consumer also stops the other consumers of its sources
    Pause { consumer: String },
    /// Resume a paused consumer
    Resume { consumer: String },
    /// Close the circuit breakers of a consumer and of its sources in all processes, and release held sources
    CloseBreaker { consumer: String },
    /// Let a consumer start with changed id rules. Messages processed under the old rules are no longer recognized
    AcceptIds {
        consumer: String,
        /// The fingerprint of the new rules, from the service's startup error
        fingerprint: String,
    },
    /// Stop keeping messages for subscriptions that were removed on purpose, and delete those that were kept
    Retire {
        consumer: String,
        /// Only the subscriptions to this source
        #[arg(long)]
        source: Option<String>,
        /// Only the subscriptions for this type, or `*` for a handler without `on`
        #[arg(long = "type", value_name = "TYPE")]
        message_type: Option<String>,
    },
    /// Let the purge delete the claims that it holds for a retired consumer
    ReleaseClaims { consumer: String },
    /// Shorten a consumer's recorded retention to the longest one among its running processes
    ResetRetention { consumer: String },
    /// Reduce a consumer's recorded standbys to those that its running processes require
    ResetDurability { consumer: String },
}

#[derive(Debug, Subcommand)]
pub(super) enum Schedules {
    /// List each consumer's schedules, with their last ticks
    List,
    /// Run a consumer's schedule now, in addition to its ticks
    Run {
        consumer: String,
        /// The name of the schedule, as `inbox schedules list` shows it
        #[arg(value_name = "SCHEDULE")]
        name: String,
        /// Instead, run the tick that was skipped at this time, such as 2026-12-24T02:00Z. It cannot run twice
        #[arg(long, value_name = "TIME", value_parser = timestamp)]
        at: Option<SystemTime>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Partitions {
    /// Start to partition an existing consumer's claims. All of its instances must have `created_at`. Cannot be undone
    Start { consumer: String },
    /// Create the missing partitions of all partitioned consumers. Run this as the owner of the tables
    Create {
        /// How far into the future to create them, such as 7d or 36h
        #[arg(long, default_value = "7d", value_parser = duration, value_name = "DURATION")]
        ahead: Duration,
    },
    /// Replace partitions that were dropped by mistake with empty ones. Their messages become late. Cannot be undone
    AcceptLoss {
        consumer: String,
        /// Promise that all lost claims are of messages created before this time, such as 2026-12-24T02:00Z. Later
        /// messages run normally. Defaults to an hour from now, which is always safe
        #[arg(long, value_name = "TIME", value_parser = timestamp)]
        created_before: Option<SystemTime>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum DeadLetters {
    /// List open dead letters, newest first
    List {
        #[command(flatten)]
        filter: DeadLetterFilter,
        /// List replayed dead letters instead of open ones
        #[arg(long)]
        replayed: bool,
        #[command(flatten)]
        page: Paging,
    },
    /// Group open dead letters by consumer, reason and error, largest group first
    Causes {
        #[command(flatten)]
        filter: DeadLetterFilter,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show a dead letter's error, headers and payload
    Show {
        /// The id of the dead letter, as shown by `list`
        #[arg(value_parser = dead_letter_id)]
        id: i64,
        /// Write only the payload, unchanged. The output must be redirected to a file or a pipe
        #[arg(long, conflicts_with = "json")]
        raw: bool,
    },
    /// Run dead-lettered messages through their handler again, unless they may have been processed
    Replay {
        #[command(flatten)]
        target: Target,
        /// Replay a message that may already have taken effect. The confirmation states the risk, and `show` says
        /// whether this is the right remedy
        #[arg(long)]
        force: bool,
    },
    /// Permanently delete the messages of dead letters. A record keeps copies from running for the retention period
    Discard {
        #[command(flatten)]
        target: Target,
        /// Delete the record too, so that a producer can send the message again. This also works after a discard
        #[arg(long)]
        forget: bool,
        /// Select discarded dead letters instead of open ones
        #[arg(long, requires = "forget", conflicts_with = "ids")]
        discarded: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// The ids of the dead letters, as shown by `list`
    #[arg(value_name = "ID", required_unless_present = "all", conflicts_with_all = ["all", "DeadLetterFilter"], value_parser = dead_letter_id)]
    pub(super) ids: Vec<i64>,
    /// Select all open dead letters that match the filters
    #[arg(long)]
    pub(super) all: bool,
    #[command(flatten)]
    pub(super) filter: DeadLetterFilter,
}

#[derive(Debug, Subcommand)]
pub(super) enum Waiting {
    /// List waiting messages: those that block their ordering keys, then new ones and retries by due time. With --after, list
    /// them by id
    List {
        #[command(flatten)]
        filter: WaitingFilter,
        #[command(flatten)]
        page: Paging,
    },
    /// Show a waiting message's state, last error, headers and payload
    Show {
        /// The id of the entry, as shown by `list`
        id: i64,
    },
    /// Dead-letter waiting messages. Later messages with their ordering keys run without them
    DeadLetter {
        /// The ids in the first column of `list`
        #[arg(value_name = "ID", required_unless_present = "consumer")]
        #[arg(conflicts_with_all = ["consumer", "message_type"])]
        ids: Vec<i64>,
        /// Select all waiting messages of this consumer
        #[arg(long)]
        consumer: Option<String>,
        /// Only messages of this type; '' selects those without one
        #[arg(long = "type", value_name = "TYPE", requires = "consumer")]
        message_type: Option<String>,
    },
    /// Run waiting messages now. `--all` leaves out those that are scheduled with `not_before`
    Retry {
        #[command(flatten)]
        target: IdsOrAll,
        #[command(flatten)]
        filter: WaitingFilter,
    },
    /// Give a consumer's waiting messages another source or type, after you have renamed one
    #[command(group = clap::ArgGroup::new("to").required(true).multiple(true))]
    Reassign {
        /// The consumer that the messages belong to
        #[arg(long)]
        consumer: String,
        /// The source that the messages came from
        #[arg(long)]
        source: String,
        /// Only messages of this type; '' selects those without one
        #[arg(long = "type", value_name = "TYPE")]
        message_type: Option<String>,
        /// Run them in the handlers of this source
        #[arg(long, group = "to", value_name = "SOURCE")]
        to_source: Option<String>,
        /// Run them in the handler of this type
        #[arg(long, group = "to", value_name = "TYPE", requires = "message_type")]
        to_type: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Blocked {
    /// List blocked ordering keys, and the message that blocks each one (its head)
    List {
        #[command(flatten)]
        filter: KeyFilter,
        #[command(flatten)]
        page: Paging,
    },
    /// Retry dead heads, and then run the messages that they were blocking
    Resume(Ids),
    /// Unblock ordering keys without running their dead heads
    Skip(Ids),
}

#[derive(Debug, Subcommand)]
pub(super) enum Processed {
    /// List processed messages, newest first
    List {
        #[command(flatten)]
        filter: ProcessedFilter,
        #[command(flatten)]
        limit: Limit,
    },
    /// Run processed messages through their handler a second time (stored mode only)
    Rerun {
        #[command(flatten)]
        filter: ProcessedFilter,
        /// A name for this rerun, such as a ticket number. Each message is rerun only once per name
        #[arg(long)]
        rerun_id: String,
        /// The reason for the rerun, for the audit log
        #[arg(long)]
        reason: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Outbox {
    /// List the oldest unsent messages in each state
    List {
        /// Filter by state
        #[arg(long, value_parser = OUTBOX_STATES.map(|(name, _)| name))]
        state: Option<String>,
        #[command(flatten)]
        filter: OutboxFilter,
        #[command(flatten)]
        page: Paging,
    },
    /// Show an unsent message's due time, last error, headers and payload
    Show {
        /// The id of the entry, as shown by `list`
        id: i64,
    },
    /// Retry dead or scheduled messages now, or all dead letters
    Retry {
        /// The ids of the entries, as shown by `list`
        #[arg(value_name = "ID", required_unless_present = "all", conflicts_with_all = ["all", "OutboxFilter"])]
        ids: Vec<i64>,
        /// Select all dead letters that match the filters
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        filter: OutboxFilter,
    },
    /// Correct a misspelled destination of unsent messages, keeping their ids and order
    Redirect { from: String, to: String },
    /// Delete unsent messages, which unblocks later messages with the same key
    Discard(Ids),
    /// Send sent messages again with their original ids, after a broker or a receiver lost them
    Resend(SentFilter),
    /// Stop resending, and count the remaining messages as sent again
    CancelResend {
        /// Filter by destination
        #[arg(long)]
        destination: Option<String>,
    },
    /// Let relays start with another broker name, after the outbox's broker has moved
    AcceptBroker { name: String },
    /// Shorten the recorded retention of sent messages to the longest one among the running relays
    ResetRetention,
    /// Reduce the outbox's recorded standbys to those that the running relays require
    ResetDurability,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct IdsOrAll {
    /// The ids of the entries, as shown by `list`
    #[arg(value_name = "ID")]
    pub(super) ids: Vec<i64>,
    /// Select all delayed messages that match the filters
    #[arg(long)]
    pub(super) all: bool,
}

#[derive(Debug, Args)]
pub(super) struct Ids {
    /// The ids in the first column of `list`
    #[arg(required = true, value_name = "ID")]
    pub(super) ids: Vec<i64>,
}

#[derive(Debug, Args)]
pub(super) struct Limit {
    /// The maximum number of entries to list
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(super) limit: u32,
}

#[derive(Debug, Args)]
pub(super) struct Paging {
    /// Continue the list after this id
    #[arg(long, value_name = "ID")]
    pub(super) after: Option<i64>,
    #[command(flatten)]
    pub(super) size: Limit,
}

impl Paging {
    pub(super) fn of(&self, filter: Filter) -> Filter {
        paged(filter, self.after, self.size.limit)
    }
}

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// The message id. Without --tenant, it matches in every tenant
    #[arg(required_unless_present = "tenant", allow_hyphen_values = true)]
    message_id: Option<String>,
    /// Select only the messages of this tenant
    #[arg(long)]
    tenant: Option<String>,
}

impl Selection {
    pub(super) fn build(&self) -> Filter {
        let mut filter = Filter::new();
        if let Some(tenant) = &self.tenant {
            filter = filter.tenant(tenant);
        }
        match &self.message_id {
            Some(id) => filter.message_ids([id]),
            None => filter,
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct MessageFilter {
    /// Filter by consumer
    #[arg(long)]
    consumer: Option<String>,
    /// Filter by tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Filter by message id (can be repeated)
    #[arg(long, allow_hyphen_values = true)]
    message_id: Vec<String>,
    /// Select messages received at or after this time, such as 1h (ago) or 2026-12-24T02:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<Moment>,
    /// Select messages received before this time
    #[arg(long, value_name = "TIME")]
    until: Option<Moment>,
}

#[derive(Debug, Args)]
pub(super) struct DeadLetterFilter {
    /// Filter by consumer
    #[arg(long)]
    consumer: Option<String>,
    /// Filter by tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Filter by source
    #[arg(long)]
    source: Option<String>,
    /// Filter by reason, such as `attempts_exhausted`
    #[arg(long)]
    reason: Option<DeadLetterReason>,
    /// Filter by the id of a cause, as shown by `causes`
    #[arg(long)]
    cause: Option<String>,
    /// Select messages that last failed at or after this time, such as 1h (ago) or 2026-12-24T02:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<Moment>,
    /// Select messages that last failed before this time
    #[arg(long, value_name = "TIME")]
    until: Option<Moment>,
    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,
    /// Filter by message id (can be repeated)
    #[arg(long, allow_hyphen_values = true)]
    message_id: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct KeyFilter {
    #[command(flatten)]
    messages: MessageFilter,
    /// Filter by source
    #[arg(long)]
    source: Option<String>,
    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,
    /// Filter by ordering key
    #[arg(long, allow_hyphen_values = true)]
    key: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct WaitingFilter {
    #[command(flatten)]
    keys: KeyFilter,
    /// Filter by state: due, delayed, scheduled, queued or blocked
    #[arg(long, value_parser = waiting_state)]
    state: Option<WaitingState>,
}

#[derive(Debug, Args)]
pub(super) struct ProcessedFilter {
    #[command(flatten)]
    messages: MessageFilter,
    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct OutboxFilter {
    /// Filter by destination
    #[arg(long)]
    destination: Option<String>,
    /// Filter by tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Filter by message id (can be repeated)
    #[arg(long, allow_hyphen_values = true)]
    message_id: Vec<String>,
    /// Select messages written at or after this time, such as 1h (ago) or 2026-12-24T02:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<Moment>,
    /// Select messages written before this time
    #[arg(long, value_name = "TIME")]
    until: Option<Moment>,
}

impl OutboxFilter {
    pub(super) fn build(self, now: SystemTime) -> Filter {
        let filter = message_filter(None, self.tenant, None, self.message_id);
        let filter = (self.destination.into_iter()).fold(filter, Filter::destination);
        in_period(filter, self.since, self.until, now)
    }
}

#[derive(Debug, Args)]
pub(super) struct SentFilter {
    /// Filter by destination
    #[arg(long)]
    destination: Option<String>,
    /// Filter by tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Select messages sent at or after this time, such as 1h (ago) or 2026-12-24T02:00Z. Defaults to all that are retained
    #[arg(long, value_name = "TIME")]
    since: Option<Moment>,
    /// Select messages sent before this time
    #[arg(long, value_name = "TIME")]
    until: Option<Moment>,
}

impl SentFilter {
    pub(super) fn build(self, now: SystemTime) -> Filter {
        let filter = OutboxFilter {
            destination: self.destination,
            tenant: self.tenant,
            message_id: Vec::new(),
            since: self.since,
            until: self.until,
        };
        filter.build(now)
    }
}

impl MessageFilter {
    pub(super) fn build(self, now: SystemTime) -> Filter {
        let filter = message_filter(self.consumer, self.tenant, None, self.message_id);
        in_period(filter, self.since, self.until, now)
    }
}

impl DeadLetterFilter {
    pub(super) fn build(self, now: SystemTime) -> Filter {
        let mut filter = message_filter(
            self.consumer,
            self.tenant,
            self.message_type,
            self.message_id,
        );
        if let Some(source) = self.source {
            filter = filter.source(source);
        }
        if let Some(cause) = self.cause {
            filter = filter.cause(cause);
        }
        if let Some(reason) = self.reason {
            filter = filter.reason(reason);
        }
        in_period(filter, self.since, self.until, now)
    }
}

impl KeyFilter {
    pub(super) fn build(self, now: SystemTime) -> Filter {
        let filter = self.messages.build(now);
        let filter = self.source.into_iter().fold(filter, Filter::source);
        let filter = self
            .message_type
            .into_iter()
            .fold(filter, Filter::message_type);
        self.key.into_iter().fold(filter, Filter::ordering_key)
    }
}

impl WaitingFilter {
    pub(super) fn build(self, now: SystemTime) -> Filter {
        let filter = self.keys.build(now);
        self.state.into_iter().fold(filter, Filter::waiting_state)
    }
}

impl ProcessedFilter {
    pub(super) fn build(self, now: SystemTime) -> Filter {
        let filter = self.messages.build(now);
        match self.message_type {
            Some(name) => filter.message_type(name),
            None => filter,
        }
    }
}

fn in_period(
    mut filter: Filter,
    since: Option<Moment>,
    until: Option<Moment>,
    now: SystemTime,
) -> Filter {
    if let Some(since) = since {
        filter = filter.since(since.resolve(now));
    }
    if let Some(until) = until {
        filter = filter.until(until.resolve(now));
    }
    filter
}

fn message_filter(
    consumer: Option<String>,
    tenant: Option<String>,
    message_type: Option<String>,
    ids: Vec<String>,
) -> Filter {
    let mut filter = Filter::new();
    if let Some(consumer) = consumer {
        filter = filter.consumer(consumer);
    }
    if let Some(tenant) = tenant {
        filter = filter.tenant(tenant);
    }
    if let Some(message_type) = message_type {
        filter = filter.message_type(message_type);
    }
    if ids.is_empty() {
        filter
    } else {
        filter.message_ids(ids)
    }
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text)
        .filter(|time| !time.is_zero())
        .ok_or("expected a positive whole number and a unit, such as 5s, 36h or 7d")
}

/// Rejects an age, because an operator who means "an hour from now" by `1h` would have messages applied twice.
fn dead_letter_id(text: &str) -> Result<i64, &'static str> {
    let id = text.trim_start_matches('#').parse();
    id.or(Err(
        "expected a numeric dead letter id; to look one up, run `inbox dead-letters list --message-id ID`",
    ))
}
