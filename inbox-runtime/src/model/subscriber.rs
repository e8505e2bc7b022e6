//! What a consumer takes, and which of that is new.
//!
//! A wrong `on` or `from` looks like a rare type, and while another consumer takes the messages they are acked. So until
//! each of its subscriptions has processed a message, what a consumer passes over is kept (`process/passed_over`).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use inbox_core::{Envelope, HandlerSpec, PayloadHash};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// One name of a handler's `from` with one of its `on`. `None` stands for any.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Subscription {
    source: Option<String>,
    pub(crate) message_type: Option<String>,
}

impl Subscription {
    fn all_of(spec: &HandlerSpec) -> impl Iterator<Item = Self> {
        let names = |given: &'static [&str]| {
            let named = given.iter().map(|name| Some((*name).to_owned()));
            named.chain(given.is_empty().then_some(None))
        };
        names(spec.from).flat_map(move |source| {
            names(spec.on).map(move |message_type| Self {
                source: source.clone(),
                message_type,
            })
        })
    }

    pub(crate) fn takes(&self, source: &str, message_type: Option<&str>) -> bool {
        self.has_source(source) && self.has_type(message_type)
    }

    /// Whether it would take such a message if one of its two names were another.
    fn nearly_takes(&self, source: &str, message_type: Option<&str>) -> bool {
        self.has_source(source) || self.has_type(message_type)
    }

    fn has_source(&self, source: &str) -> bool {
        self.source.as_deref().is_none_or(|own| own == source)
    }

    fn has_type(&self, message_type: Option<&str>) -> bool {
        self.message_type.is_none() || self.message_type.as_deref() == message_type
    }
}

/// As in "no message of type `A` from `orders`".
impl fmt::Display for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("message")?;
        if let Some(name) = &self.message_type {
            write!(f, " of type `{name}`")?;
        }
        self.source
            .iter()
            .try_for_each(|name| write!(f, " from `{name}`"))
    }
}

pub(crate) struct Subscriber {
    pub(crate) consumer: &'static str,
    /// A hash of its subscriptions.
    pub(crate) version: String,
    subscriptions: Vec<Entry>,
    /// How many messages this version has kept, as far as this process knows, and how many it may.
    kept: AtomicU64,
    pub(crate) most: u64,
    /// Wakes the review.
    news: Arc<Notify>,
}

struct Entry {
    subscription: Subscription,
    handler: HandlerSpec,
    is_new: AtomicBool,
}

impl Subscriber {
    /// All its subscriptions are new until the database says otherwise.
    pub(crate) fn new(
        consumer: &'static str,
        specs: impl Iterator<Item = HandlerSpec>,
        most: u64,
        news: Arc<Notify>,
    ) -> Self {
        let mut subscriptions = Vec::new();
        for handler in specs.filter(|spec| spec.consumer == consumer) {
            subscriptions.extend(Subscription::all_of(&handler).map(|subscription| Entry {
                subscription,
                handler,
                is_new: true.into(),
            }));
        }
        let names = BTreeSet::from_iter(
            subscriptions
                .iter()
                .map(|entry| entry.subscription.to_string()),
        );
        let hash = PayloadHash::of(String::from_iter(names).as_bytes());
        let digits = hash.as_bytes().iter().rev().take(8);
        Self {
            consumer,
            version: digits.map(|byte| format!("{byte:02x}")).collect(),
            subscriptions,
            kept: 0.into(),
            most,
            news,
        }
    }

    /// Whether a message that the consumer does not take is kept. If so, it is counted.
    pub(crate) fn keeps(&self, source: &str, message_type: Option<&str>) -> bool {
        let mut new = self.new_subscriptions();
        if !new.any(|(subscription, _)| subscription.nearly_takes(source, message_type)) {
            return false;
        }
        let before = self.kept.fetch_add(1, Relaxed);
        if before == 0 || before + 1 == self.most {
            self.news.notify_one();
        }
        before < self.most
    }

    pub(crate) fn note_kept(&self, rows: u64) {
        self.kept.store(rows, Relaxed);
    }

    /// Only a success counts: a wrong name may bring messages too, and those fail.
    pub(crate) fn note_processed(&self, source: &str, envelope: &Envelope) {
        for entry in self.new_entries() {
            if entry
                .subscription
                .takes(source, envelope.type_name().as_deref())
            {
                entry.is_new.store(false, Relaxed);
                self.news.notify_one();
            }
        }
    }

    /// Learns which subscriptions have processed a message anywhere, and returns those that have by now.
    ///
    /// Former ones stay among them while one is new, which may be their misspelling.
    pub(crate) fn share(&self, proven: &BTreeSet<Subscription>) -> BTreeSet<Subscription> {
        let mut all = BTreeSet::new();
        for entry in &self.subscriptions {
            if proven.contains(&entry.subscription) || !entry.is_new.load(Relaxed) {
                entry.is_new.store(false, Relaxed);
                all.insert(entry.subscription.clone());
            } else {
                all.extend(proven.iter().cloned());
            }
        }
        all
    }

    pub(crate) fn new_subscriptions(&self) -> impl Iterator<Item = (&Subscription, &HandlerSpec)> {
        self.new_entries()
            .map(|entry| (&entry.subscription, &entry.handler))
    }

    fn new_entries(&self) -> impl Iterator<Item = &Entry> {
        self.subscriptions
            .iter()
            .filter(|entry| entry.is_new.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscriber(specs: &[HandlerSpec]) -> Subscriber {
        Subscriber::new("ledger", specs.iter().copied(), 3, Arc::default())
    }

    const LEDGER: HandlerSpec = HandlerSpec::new("ledger", "book");

    #[test]
    fn what_differs_in_one_name_is_kept_until_each_subscription_has_had_a_message() {
        let ledger = subscriber(&[LEDGER.on(&["Paid", "Refunded"]).from(&["eu"])]);
        assert!(ledger.keeps("eu", Some("Shipped")) && ledger.keeps("us", Some("Paid")));
        assert!(!ledger.keeps("us", Some("Shipped")));
        ledger.note_processed("eu", &Envelope::new("").message_type("Paid"));
        assert!(!ledger.keeps("us", Some("Paid")) && ledger.keeps("eu", None));
        assert!(!ledger.keeps("eu", None), "three is the limit");
        ledger.note_kept(0);
        ledger.note_processed("eu", &Envelope::new("").message_type("Refunded"));
        assert!(!ledger.keeps("eu", None));
    }

    #[test]
    fn the_version_is_that_of_the_subscriptions_however_they_are_written() {
        let version = |specs: &[HandlerSpec]| subscriber(specs).version;
        let both = version(&[LEDGER.on(&["A", "B"])]);
        assert_eq!(both, version(&[LEDGER.on(&["B"]), LEDGER.on(&["A"])]));
        assert_ne!(both, version(&[LEDGER.on(&["A", "B"]).from(&["eu"])]));
    }
}
