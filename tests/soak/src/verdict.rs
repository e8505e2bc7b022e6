//! Checks the outcome of every message.

use std::collections::{BTreeMap, HashMap, HashSet};

use inbox_guarantees::Sandbox;

use crate::counts::Happened;
use crate::database::SoakDatabase;
use crate::message::{
    ACCOUNTS, Action, Expected, IN_ORDER, Key, Message, NEIGHBOR, PLACES, account, account_name,
    consumers,
};

/// The maximum number of messages listed for each kind of violation.
const NAMED: usize = 20;

/// The id of claims that are older than the main service's retention, but not the neighbor's.
const OLD: &str = "old";

/// Replaces the reason of a dead letter whose attempts were used up by crashes. This can happen to any message, because
/// being in flight during several kills looks the same as causing them.
const KILLED: &str = "killed too often";

/// The condition for such a dead letter.
pub(crate) const WAS_KILLED: &str = "failure LIKE '%the process died%'";

/// The violations and totals of a run.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    /// Ledger rows.
    pub(crate) processed: usize,
    /// Ledger rows that only a replay could write.
    pub(crate) replayed: usize,
    /// Orders placed by the chain of services.
    pub(crate) chained: usize,
    /// Open dead letters by reason.
    pub(crate) dead: BTreeMap<String, usize>,
    /// Failures that were recorded after a duplicate had already succeeded. They are harmless.
    pub(crate) counted_late: usize,
    /// Messages that were neither processed nor dead-lettered.
    pub(crate) lost: Vec<String>,
    /// Messages that have more than one ledger row, or more than one open dead letter.
    pub(crate) doubled: Vec<String>,
    /// Messages that took effect after a later one with their ordering key.
    pub(crate) overtaken: Vec<String>,
    /// All other violations.
    pub(crate) wrong: Vec<String>,
}

impl Verdict {
    pub(crate) fn is_good(&self) -> bool {
        self.lost.is_empty()
            && self.doubled.is_empty()
            && self.overtaken.is_empty()
            && self.wrong.is_empty()
    }

    /// Prints the violations of the run `name` to stderr.
    pub(crate) fn print_violations(&self, name: &str) {
        for (what, messages) in [
            ("lost", &self.lost),
            ("duplicated", &self.doubled),
            ("out of order", &self.overtaken),
            ("wrong", &self.wrong),
        ] {
            for message in messages.iter().take(NAMED) {
                eprintln!("error: {name}, {what}: {message}");
            }
            if messages.len() > NAMED {
                eprintln!("error: {name}, {what}: {} more", messages.len() - NAMED);
            }
        }
    }
}

/// The ledger rows, open dead letters and claim of one key.
#[derive(Debug, Default)]
struct Found {
    amounts: Vec<i64>,
    reasons: Vec<String>,
    is_claimed: bool,
}

/// Gives each consumer an [`OLD`] claim.
pub(crate) async fn insert_old_claims<Db: SoakDatabase>(sandbox: &Sandbox<Db>) {
    let time = Db::in_seconds(-20 * 24 * 3600);
    for consumer in consumers() {
        let sql = format!(
            "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at) \
             VALUES ('{OLD}', '{consumer}', {time})"
        );
        Db::run(&sandbox.pool, &sql).await;
    }
}

/// Compares the tables with the produced messages. No messages may be in flight, and a purge must have completed.
pub(crate) async fn judge<Db: SoakDatabase>(
    sandbox: &Sandbox<Db>,
    messages: &[Message],
    happened: &Happened,
) -> Verdict {
    let mut verdict = judge_messages(sandbox, messages, happened).await;
    verdict.judge_sums(sandbox).await;
    verdict.judge_order(sandbox, happened).await;
    verdict
}

/// Checks only the outcomes and the claims. A message that is in flight counts as lost.
pub(crate) async fn judge_messages<Db: SoakDatabase>(
    sandbox: &Sandbox<Db>,
    messages: &[Message],
    happened: &Happened,
) -> Verdict {
    let mut verdict = Verdict::default();
    let mut found: HashMap<Key, Found> = HashMap::new();
    for (key, amount) in bookings(sandbox).await {
        verdict.processed += 1;
        found.entry(key).or_default().amounts.push(amount);
    }
    for (key, reason) in dead_letters(sandbox).await {
        *verdict.dead.entry(reason.clone()).or_default() += 1;
        found.entry(key).or_default().reasons.push(reason);
    }
    for key in claims(sandbox).await {
        found.entry(key).or_default().is_claimed = true;
    }

    for consumer in consumers() {
        let key = (consumer.to_owned(), OLD.to_owned());
        if found.remove(&key).is_some() != PLACES[NEIGHBOR].consumers.contains(&consumer) {
            verdict.note(
                &key,
                format_args!("the purge ignored the owner's retention"),
            );
        }
    }
    for message in messages {
        for (key, expected) in message.expected() {
            let of_it = found.remove(&key).unwrap_or_default();
            verdict.judge_one(message, &key, expected, &of_it, happened);
        }
    }
    for (key, found) in found {
        verdict.note(&key, format_args!("was never produced, but has {found:?}"));
    }
    verdict
}

impl Verdict {
    fn judge_one(
        &mut self,
        message: &Message,
        key: &Key,
        expected: Expected,
        found: &Found,
        happened: &Happened,
    ) {
        let what = || format!("{} ({:?}): {found:?}", named(key), message.task.action);
        let (may_succeed, reason) = match expected {
            Expected::Processed => (true, None),
            Expected::ProcessedOr(reason) => (true, Some(reason)),
            Expected::Dead(reason) => (false, Some(reason)),
        };
        match (found.amounts.len(), found.reasons.len()) {
            (0, 0) if happened.is_resent || !happened.discarded.contains(key) => {
                return self.lost.push(what());
            }
            // A producer's copy may be processed if its original is dead-lettered during its claim.
            (0 | 1, 0 | 1) => {}
            // Deliveries without an id cannot be deduplicated.
            (0, _) if reason == Some("invalid_id") => {}
            _ => return self.doubled.push(what()),
        }
        let is_right_amount = |amount: &i64| may_succeed && *amount == message.task.order.amount;
        let is_right_reason = |why: &String| match (why.as_str(), reason) {
            (KILLED, _) => true,
            // The operator cannot name a message that has no id.
            ("canceled", Some("invalid_id")) => true,
            ("canceled", _) => happened.canceled.contains(key),
            // A replay needs no ordering key, so the broken payload reaches the decoder.
            ("undecodable", Some("no_ordering_key")) => true,
            (why, reason) => reason == Some(why),
        };
        if !found.amounts.iter().all(is_right_amount) || !found.reasons.iter().all(is_right_reason)
        {
            self.wrong
                .push(format!("{} instead of {expected:?}", what()));
        }
        if found.is_claimed == found.amounts.is_empty() {
            self.wrong
                .push(format!("{}: claim and ledger disagree", what()));
        }
        if message.task.action == Action::NeedsReplay {
            self.replayed += found.amounts.len();
        }
    }

    async fn judge_sums<Db: SoakDatabase>(&mut self, sandbox: &Sandbox<Db>) {
        for (consumer, number) in consumers().flat_map(|it| (0..ACCOUNTS).map(move |n| (it, n))) {
            let account = account(consumer, &account_name(number));
            let sum = format!("SELECT sum(amount) FROM ledger WHERE account = '{account}'");
            let (sum, balance) = (
                Db::number(&sandbox.pool, &sum).await,
                sandbox.balance(&account).await,
            );
            if sum != balance {
                self.wrong.push(format!(
                    "{account} has a balance of {balance}, but its ledger rows sum to {sum}"
                ));
            }
        }
        let waiting = waiting(sandbox).await;
        if waiting != 0 {
            self.wrong.push(format!(
                "{waiting} messages are still waiting in the database"
            ));
        }
        let late = "SELECT count(*) FROM inbox_attempts WHERE EXISTS (SELECT 1 FROM inbox_processed_messages \
                    WHERE inbox_processed_messages.message_id = inbox_attempts.message_id \
                    AND inbox_processed_messages.consumer_name = inbox_attempts.consumer_name)";
        self.counted_late =
            usize::try_from(Db::number(&sandbox.pool, late).await).unwrap_or_default();
    }

    /// Checks that each account's messages were processed in the order in which they were stored, and that the
    /// neighbor's retention did not remove their rows.
    async fn judge_order<Db: SoakDatabase>(&mut self, sandbox: &Sandbox<Db>, happened: &Happened) {
        let replayed = format!(
            "SELECT message_id FROM inbox_dead_letters WHERE consumer_name = '{IN_ORDER}' \
             AND replays > 0 AND message_id IS NOT NULL"
        );
        // A replay runs out of order. A discarded dead letter no longer shows whether it was replayed.
        let mut exempt: HashSet<_> = Db::texts(&sandbox.pool, &replayed)
            .await
            .into_iter()
            .collect();
        exempt.extend(happened.discarded.iter().map(|(_, name)| name.clone()));
        let sql = format!(
            "SELECT concat(account, '|', msg_id, '|', COALESCE(m.id, 0)) FROM ledger \
             LEFT JOIN inbox_messages m ON message_id = msg_id AND consumer_name = '{IN_ORDER}' \
             WHERE account LIKE '{IN_ORDER}/%' ORDER BY ledger.id"
        );
        let rows = Db::texts(&sandbox.pool, &sql).await;
        let mut last = HashMap::new();
        for [account, name, row] in rows.iter().map(|row| parts(row)) {
            let row: i64 = row.parse().expect("the id is not a number");
            if row == 0 {
                self.wrong.push(format!("{name} has no stored row"));
            } else if !exempt.contains(name)
                && let Some((other, its_row)) = last.insert(account, (name, row))
                && its_row > row
            {
                self.overtaken
                    .push(format!("{other} overtook {name} on {account}"));
            }
        }
    }

    fn note(&mut self, key: &Key, what: std::fmt::Arguments<'_>) {
        self.wrong.push(format!("{}: {what}", named(key)));
    }
}

fn named((consumer, name): &Key) -> String {
    if consumer.is_empty() {
        name.clone()
    } else {
        format!("{name} for {consumer}")
    }
}

/// Counts the unfinished messages in the database.
pub(crate) async fn waiting<Db: SoakDatabase>(sandbox: &Sandbox<Db>) -> i64 {
    let sql = "SELECT count(*) FROM inbox_messages WHERE status NOT IN ('done', 'dead')";
    Db::number(&sandbox.pool, sql).await
}

async fn bookings<Db: SoakDatabase>(sandbox: &Sandbox<Db>) -> Vec<(Key, i64)> {
    let sql = "SELECT concat(account, '|', msg_id, '|', amount) FROM ledger";
    let rows = Db::texts(&sandbox.pool, sql).await;
    rows.iter()
        .map(|row| {
            let [account, name, amount] = parts(row);
            let consumer = account.split('/').next().unwrap_or_default();
            let amount = amount.parse().expect("the amount is not a number");
            ((consumer.to_owned(), name.to_owned()), amount)
        })
        .collect()
}

async fn claims<Db: SoakDatabase>(sandbox: &Sandbox<Db>) -> HashSet<Key> {
    let sql = "SELECT concat(consumer_name, '|', message_id, '|') FROM inbox_processed_messages";
    let rows = Db::texts(&sandbox.pool, sql).await;
    rows.iter()
        .map(|row| {
            let [consumer, name, _] = parts(row);
            (consumer.to_owned(), name.to_owned())
        })
        .collect()
}

/// Returns the open dead letters and their reasons.
///
/// The name comes from the payload, because some have no id. A dead letter whose payload was erased counts as lost.
async fn dead_letters<Db: SoakDatabase>(sandbox: &Sandbox<Db>) -> Vec<(Key, String)> {
    let sql = format!(
        "SELECT concat(COALESCE(consumer_name, ''), '|', COALESCE(message_id, ''), '|', \
         CASE WHEN {WAS_KILLED} THEN '{KILLED}' ELSE reason END, '|', {}) \
         FROM inbox_dead_letters WHERE status IN ('open', 'discarded')",
        Db::PAYLOAD_AS_TEXT
    );
    let rows = Db::texts(&sandbox.pool, &sql).await;
    rows.iter()
        .map(|row| {
            let [consumer, id, reason, payload] = parts(row);
            let payload: serde_json::Value = payload.parse().unwrap_or_default();
            let name = payload["name"]
                .as_str()
                .filter(|name| id.is_empty() || id == *name);
            (
                (consumer.to_owned(), name.unwrap_or(row).to_owned()),
                reason.to_owned(),
            )
        })
        .collect()
}

fn parts<const N: usize>(row: &str) -> [&str; N] {
    let parts: Vec<&str> = row.split('|').collect();
    parts.try_into().expect("the wrong number of columns")
}
