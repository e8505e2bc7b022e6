//! Prints the summary and, with `--verbose`, a trace of the runtime's events.

use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use sqlx::SqlitePool;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::feed::Faults;
use crate::orders::{self, Orders};

/// The maximum number of invalid lines that `--verbose` lists.
const LISTED: usize = 20;

pub(crate) struct Screen {
    verbose: bool,
    last_progress: Mutex<Instant>,
    processed: AtomicU64,
    duplicates: AtomicU64,
    failed: AtomicU64,
}

impl Screen {
    /// Installs the global `tracing` subscriber.
    pub(crate) fn install(verbose: bool) -> &'static Self {
        let screen: &Self = Box::leak(Box::new(Self {
            verbose,
            last_progress: Mutex::new(Instant::now()),
            processed: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        }));
        // This fails only if a subscriber is already installed.
        let _ = tracing::subscriber::set_global_default(Events(screen));
        screen
    }

    /// Prints a line, with or without `--verbose`.
    pub(crate) fn line(&self, text: &str) {
        // A closed pipe (`| head`) must not stop the run.
        let _ = writeln!(std::io::stdout(), "{text}");
    }

    /// Traces an action of the producer or the broker.
    pub(crate) fn sent(&self, id: Option<&str>, what: &str) {
        self.detail(id.unwrap_or_default(), &format!("    {what}"));
    }

    /// Traces the outcome of a delivery.
    pub(crate) fn happened(&self, id: &str, what: &str) {
        self.detail(id, &format!("--> {what}"));
    }

    pub(crate) fn noted(&self, what: &str) {
        self.detail("", &format!("    {what}"));
    }

    fn detail(&self, id: &str, what: &str) {
        if self.verbose {
            self.line(&format!("{:<10}{what}", name(id)));
        }
    }

    /// Prints progress at most every five seconds.
    pub(crate) fn progress(&self, lines: u64) {
        let mut last = self
            .last_progress
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if last.elapsed() > Duration::from_secs(5) {
            *last = Instant::now();
            self.line(&format!(
                "line {lines}, {} booked",
                self.processed.load(Ordering::Relaxed)
            ));
        }
    }
}

/// Escapes and truncates an id, so that it is safe to print to a terminal.
fn name(id: &str) -> String {
    match id {
        "" => "(no id)".to_owned(),
        _ => id.chars().take(30).flat_map(char::escape_debug).collect(),
    }
}

/// A subscriber that counts and prints the runtime's events.
struct Events(&'static Screen);

impl Subscriber for Events {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::DEBUG
            && metadata.is_event()
            && metadata.target().starts_with("inbox_runtime")
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let counted = match fields.outcome.as_str() {
            "processed" => Some((&self.0.processed, "processed")),
            "duplicate" => Some((&self.0.duplicates, "duplicate")),
            "dead_letter" => Some((&self.0.failed, "dead letter")),
            _ => None,
        };
        if let Some((count, what)) = counted {
            count.fetch_add(1, Ordering::Relaxed);
            self.0.happened(&fields.message_id, what);
            return;
        }
        // The summary covers the injected faults and the invalid messages. Any other error is unexpected.
        let (level, names) = (*event.metadata().level(), event.metadata().fields());
        let is_unexpected = level == Level::ERROR && names.field("message_id").is_none();
        if is_unexpected || (self.0.verbose && level <= Level::WARN) {
            let _ = writeln!(
                std::io::stderr(),
                "{level} {}{}",
                fields.message,
                fields.others
            );
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Fields {
    message: String,
    message_id: String,
    outcome: String,
    others: String,
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        match field.name() {
            "message" => self.message = text,
            "message_id" => self.message_id = text,
            "outcome" => self.outcome = text,
            // Writing to a string cannot fail.
            name => drop(write!(self.others, ", {name}: {text}")),
        }
    }
}

/// Prints the summary. Returns `true` if the ledger and the dead letters are as expected.
pub(crate) async fn summary(
    pool: &SqlitePool,
    orders: &Orders,
    faults: &Faults,
    screen: &Screen,
) -> Result<bool, sqlx::Error> {
    let delivered = faults.delivered();
    if delivered == 0 {
        screen.line("The input is empty.");
        return Ok(true);
    }
    let row = |count: u64, label: &str| {
        if count > 0 {
            screen.line(&format!("  {label:<44}{count:>4}"));
        }
    };
    if screen.verbose {
        screen.line("");
    }
    screen.line("What went wrong:");
    for (fault, count) in faults.counts() {
        row(count as u64, fault);
    }
    row(orders.bad().len() as u64, "invalid orders");

    let [processed, duplicates, failed] = [&screen.processed, &screen.duplicates, &screen.failed]
        .map(|count| count.load(Ordering::Relaxed));
    // The broker also counts deliveries that it revoked before the inbox had started on them.
    let handled = processed + duplicates + failed;
    screen.line(&format!("\nThe inbox handled {handled} deliveries:"));
    row(processed, "booked");
    row(duplicates, "skipped as duplicates");
    row(failed, "dead-lettered (invalid, including copies)");
    if screen.verbose {
        row(
            delivered.saturating_sub(handled),
            "not counted: revoked and redelivered",
        );
        row(orders.blank(), "not counted: blank lines");
    }
    let all_kept = bad_lines(pool, orders, screen).await?;

    let (count, expected) = orders.expected();
    let ledger: Vec<(String, i64)> = sqlx::query_as("SELECT order_id, amount_cents FROM ledger")
        .fetch_all(pool)
        .await?;
    let sum: i128 = ledger
        .iter()
        .filter(|(id, _)| orders.has(id))
        .map(|(_, amount)| i128::from(*amount))
        .sum();
    screen.line(&format!(
        "\nFinal balance: {sum} cents. Expected: {expected} cents."
    ));
    if sum == expected {
        screen.line(&format!(
            "Every valid order ({count} in total) is booked exactly once."
        ));
    } else {
        screen.line("THE BALANCE IS WRONG: an order was booked twice or not at all.");
    }
    if sum == expected && processed > 0 && !screen.verbose {
        screen.line(
            "\nRun it again: the balance stays the same. Add `-- --verbose` to see every delivery.",
        );
    }
    Ok(sum == expected && all_kept)
}

/// Returns `true` if no invalid line is missing from the dead letters. `--verbose` also lists them.
async fn bad_lines(
    pool: &SqlitePool,
    orders: &Orders,
    screen: &Screen,
) -> Result<bool, sqlx::Error> {
    if orders.bad().is_empty() {
        return Ok(true);
    }
    let kept: Vec<(String, Vec<u8>)> =
        sqlx::query_as("SELECT reason, payload FROM inbox_dead_letters")
            .fetch_all(pool)
            .await?;
    let kept: std::collections::HashMap<u64, String> = kept
        .into_iter()
        .map(|(reason, payload)| (orders::hash(&payload), reason))
        .collect();
    let mut all_kept = true;
    if screen.verbose {
        screen.line("\nInvalid lines, with their reasons in the table inbox_dead_letters:");
    }
    for (place, bad) in orders.bad().iter().enumerate() {
        let reason = match kept.get(&bad.payload) {
            Some(reason) => reason.as_str(),
            None if bad.to_be_kept => {
                all_kept = false;
                "MISSING"
            }
            // An earlier line had the same id.
            None => "duplicate",
        };
        if screen.verbose && place < LISTED {
            screen.line(&format!(
                "  line {:<6} {reason:<12} {}",
                bad.number, bad.why
            ));
        }
    }
    if screen.verbose && orders.bad().len() > LISTED {
        screen.line(&format!("  and {} more", orders.bad().len() - LISTED));
    }
    if !all_kept {
        screen
            .line("\nAN INVALID LINE IS MISSING from the dead letters. Use --verbose to list it.");
    }
    Ok(all_kept)
}
