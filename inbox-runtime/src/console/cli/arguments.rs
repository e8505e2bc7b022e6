//! The command line. The comments here are its help.

use std::time::SystemTime;

use clap::{Args, Parser, Subcommand};
use inbox_core::Tables;

use crate::admin::{DeadLetterReason, Filter};

/// Inspects and repairs an inbox through its database. Start with `inbox status`.
#[derive(Debug, Parser)]
#[command(
    name = "inbox",
    version,
    after_help = "Exit status: 0 all is well; 1 something needs attention, was refused or was not confirmed; 2 it could not run."
)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub(super) command: CliCommand,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Options of every command")]
pub(super) struct Options {
    /// postgres://.., mysql://.. or sqlite:FILE
    #[arg(
        long,
        global = true,
        env = "DATABASE_URL",
        hide_env_values = true,
        value_name = "URL"
    )]
    pub(super) database_url: Option<String>,
    /// Print JSON, for programs
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Do not ask before a change
    #[arg(long, short, global = true)]
    pub(super) yes: bool,
    /// Who makes the change [default: your login]
    #[arg(long, global = true, env = "INBOX_OPERATOR", value_name = "NAME")]
    pub(super) by: Option<String>,
    /// The schema of the inbox's tables
    #[arg(long, global = true, env = "INBOX_SCHEMA")]
    schema: Option<String>,
    /// What the service gave to `Tables::prefix`
    #[arg(long, global = true, env = "INBOX_PREFIX")]
    prefix: Option<String>,
    /// What the service gave to `Tables::processed`
    #[arg(
        long,
        global = true,
        env = "INBOX_PROCESSED_TABLE",
        value_name = "NAME"
    )]
    processed_table: Option<String>,
    /// Connect through a pooler in transaction mode
    #[arg(long, global = true)]
    pub(super) behind_pooler: bool,
}

impl Options {
    pub(super) fn tables(&self) -> Tables {
        let tables = self.schema.iter().fold(Tables::default(), Tables::schema);
        let tables = self
            .prefix
            .as_deref()
            .into_iter()
            .fold(tables, Tables::prefix);
        self.processed_table.iter().fold(tables, Tables::processed)
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum CliCommand {
    /// What runs, what waits, and what needs attention
    Status,
    /// Each consumer's retention, id rules and pause
    #[command(subcommand)]
    Consumers(Consumers),
    /// Messages that failed permanently
    #[command(subcommand)]
    DeadLetters(DeadLetters),
    /// Messages that wait for their next attempt
    #[command(subcommand)]
    Waiting(Waiting),
    /// Ordering keys that are blocked by a dead letter
    #[command(subcommand)]
    Blocked(Blocked),
    /// Stored messages that were processed
    #[command(subcommand)]
    Stored(Stored),
    /// Messages that are not sent yet
    #[command(subcommand)]
    Outbox(Outbox),
    /// Serve the dashboard on localhost
    Dashboard {
        #[arg(long, default_value_t = 7878)]
        port: u16,
        /// Let the dashboard replay and discard. Every user of this machine can reach it
        #[arg(long)]
        allow_changes: bool,
    },
    /// Show the size, daily growth and expected final size of each table
    Size,
    /// Remove what is older than the retention that the inboxes have stored
    Purge,
    /// Run an inbox's startup checks on this database
    Check,
    /// Create or upgrade the tables
    Migrate {
        /// Print the SQL instead. Of the URL only its kind counts: `--database-url postgres:`
        #[arg(long)]
        print: bool,
        /// Leave out the migrations up to this one, which you have
        #[arg(
            long,
            requires = "print",
            default_value_t = 0,
            hide_default_value = true,
            value_name = "NUMBER"
        )]
        after: usize,
    },
    /// Print the completions for a shell
    Completions { shell: clap_complete::Shell },
}

#[derive(Debug, Subcommand)]
pub(super) enum Consumers {
    /// List all that have started on these tables
    List,
    /// Stop starting its messages, in all processes. An inline consumer also stops the others on its sources
    Pause { consumer: String },
    /// Let a paused consumer continue
    Resume { consumer: String },
}

#[derive(Debug, Subcommand)]
pub(super) enum DeadLetters {
    /// List the open ones, the latest first
    List {
        #[command(flatten)]
        filter: DeadLetterFilter,
        /// List those that were replayed instead
        #[arg(long)]
        replayed: bool,
        /// Continue the list after this id
        #[arg(long, value_name = "ID")]
        after: Option<i64>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show one with its failure, headers and payload
    Show {
        #[arg(value_parser = dead_letter_id)]
        id: i64,
        /// Write only the payload, byte for byte, into a file or a pipe
        #[arg(long, conflicts_with = "json")]
        raw: bool,
    },
    /// Run them through their handler again. Doing that twice is safe
    Replay {
        #[command(flatten)]
        target: Target,
        /// Even if its id was processed, which may apply it twice
        #[arg(long, conflicts_with = "all")]
        force: bool,
    },
    /// Delete them and their messages permanently
    Discard(Target),
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// The id that `list` shows
    #[arg(required_unless_present = "all", conflicts_with_all = ["all", "DeadLetterFilter"], value_parser = dead_letter_id)]
    pub(super) id: Option<i64>,
    /// All open ones that the filters find
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    pub(super) filter: DeadLetterFilter,
}

#[derive(Debug, Subcommand)]
pub(super) enum Waiting {
    /// List them by consumer and due time
    List {
        #[command(flatten)]
        filter: ConsumerFilter,
        #[command(flatten)]
        limit: Limit,
    },
    /// End their delay, so that they are retried now
    Retry {
        #[command(flatten)]
        target: OneOrAll,
        #[command(flatten)]
        filter: ConsumerFilter,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Blocked {
    /// List them, each with the message that blocks it (its head)
    List {
        #[command(flatten)]
        filter: ConsumerFilter,
        #[command(flatten)]
        limit: Limit,
    },
    /// Run the head again, followed by the messages that wait for it
    Resume { head: i64 },
    /// Continue without the head
    Skip { head: i64 },
}

#[derive(Debug, Subcommand)]
pub(super) enum Stored {
    /// List them, the latest first
    List {
        #[command(flatten)]
        filter: StoredFilter,
        #[command(flatten)]
        limit: Limit,
    },
    /// Run their handler a second time, on purpose
    Replay {
        #[command(flatten)]
        filter: StoredFilter,
        /// A name for this replay, such as a ticket's. Under one name each message runs once
        #[arg(long)]
        replay_id: String,
        /// The reason, for the record
        #[arg(long)]
        reason: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Outbox {
    /// List the oldest of each state
    List {
        #[arg(long, value_parser = ["dead", "waiting", "pending", "delayed"])]
        state: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Make one dead or delayed message due now, or all dead letters
    Retry(OneOrAll),
    /// Send all that waits for a wrong destination to another, with its ids and in its order
    Redirect { from: String, to: String },
    /// Delete one, so that it is never sent and those behind it go on
    Discard { id: i64 },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct OneOrAll {
    /// The id that `list` shows
    pub(super) id: Option<i64>,
    /// All of them
    #[arg(long)]
    all: bool,
}

#[derive(Debug, Args)]
pub(super) struct Limit {
    /// The maximum number of entries
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(super) limit: u32,
}

#[derive(Debug, Args)]
pub(super) struct ConsumerFilter {
    /// Only those of this consumer
    #[arg(long)]
    consumer: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct DeadLetterFilter {
    /// Only those of this consumer
    #[arg(long)]
    consumer: Option<String>,
    /// Only those from this source
    #[arg(long)]
    source: Option<String>,
    /// Only those with this reason, such as attempts_exhausted
    #[arg(long)]
    reason: Option<DeadLetterReason>,
    /// Only messages of this type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,
    /// Only this message; can be repeated
    #[arg(long)]
    message_id: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct StoredFilter {
    /// Only those of this consumer
    #[arg(long)]
    consumer: Option<String>,
    /// Only messages of this type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,
    /// Only this message; can be repeated
    #[arg(long)]
    message_id: Vec<String>,
    /// Only those received at this time or later, such as 2026-12-24T02:00Z
    #[arg(long, value_parser = time)]
    since: Option<SystemTime>,
    /// Only those received before this time
    #[arg(long, value_parser = time)]
    until: Option<SystemTime>,
}

impl ConsumerFilter {
    pub(super) fn build(self) -> Filter {
        self.consumer
            .into_iter()
            .fold(Filter::new(), Filter::consumer)
    }
}

impl DeadLetterFilter {
    pub(super) fn build(self) -> Filter {
        let filter = message_filter(self.consumer, self.message_type, self.message_id);
        let filter = self.source.into_iter().fold(filter, Filter::source);
        self.reason.into_iter().fold(filter, Filter::reason)
    }
}

impl StoredFilter {
    pub(super) fn build(self) -> Filter {
        let filter = message_filter(self.consumer, self.message_type, self.message_id);
        let filter = self.since.into_iter().fold(filter, Filter::since);
        self.until.into_iter().fold(filter, Filter::until)
    }
}

fn message_filter(
    consumer: Option<String>,
    message_type: Option<String>,
    ids: Vec<String>,
) -> Filter {
    let filter = message_type
        .into_iter()
        .fold(ConsumerFilter { consumer }.build(), Filter::message_type);
    if ids.is_empty() {
        filter
    } else {
        filter.message_ids(ids)
    }
}

fn time(text: &str) -> Result<SystemTime, &'static str> {
    let time = text
        .parse::<jiff::Timestamp>()
        .and_then(SystemTime::try_from);
    time.or(Err(
        "write it with its zone, as in 2026-12-24T02:00Z or 2026-12-24T03:00+01:00",
    ))
}

fn dead_letter_id(text: &str) -> Result<i64, &'static str> {
    let id = text.trim_start_matches('#').parse();
    id.or(Err(
        "give the id that `inbox dead-letters list` shows; `--message-id` finds a message there",
    ))
}
