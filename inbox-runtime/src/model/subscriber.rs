//! What a consumer takes, and which of that is new.
//!
//! A wrong `on` or `from` looks like a rare type, and while another consumer takes the messages they are acked. So until
//! each of its subscriptions has processed a message, what a consumer passes over is kept (`process/passed_over`).

use std::cell::LazyCell;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use inbox_core::{Envelope, HandlerSpec, Passed};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// Whether a handler takes messages of this source.
pub(crate) fn listens_to(spec: &HandlerSpec, source: &str) -> bool {
    spec.from.is_empty() || spec.from.contains(&source)
}

/// Whether a handler takes messages of this type.
pub(crate) fn takes_type(spec: &HandlerSpec, type_name: Option<&str>) -> bool {
    spec.on.is_empty() || type_name.is_some_and(|name| spec.on.contains(&name))
}

/// One name of a handler's `from` with one of its `on`. `None` stands for any.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Subscription {
    pub(crate) source: Option<String>,
    #[serde(rename = "type")]
    pub(crate) message_type: Option<String>,
}

impl Subscription {
    fn all_of(spec: HandlerSpec) -> impl Iterator<Item = Self> {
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

    /// Those for which a message was kept; none if somebody has changed its row.
    pub(crate) fn behind(passed: &Passed) -> Vec<Self> {
        serde_json::from_str(&passed.kept_for).unwrap_or_default()
    }

    pub(crate) fn takes(&self, source: &str, message_type: Option<&str>) -> bool {
        self.has_source(source) && self.has_type(message_type)
    }

    /// Whether it would take such a message if one of its two names were another.
    fn nearly_takes(&self, source: &str, message_type: Option<&str>) -> bool {
        self.has_source(source) || self.has_type(message_type)
    }

    pub(crate) fn has_source(&self, source: &str) -> bool {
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

/// A subscription with all else that a deploy can change about it, as later versions read it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Taker {
    /// The path of the function.
    pub(crate) handler: String,
    pub(crate) consumer: String,
    /// Where it finds the id of a message.
    pub(crate) id: String,
    pub(crate) subscription: Subscription,
}

impl Taker {
    pub(crate) fn all_of(spec: HandlerSpec) -> impl Iterator<Item = Self> {
        Subscription::all_of(spec).map(move |subscription| Self {
            handler: spec.name.to_owned(),
            consumer: spec.consumer.to_owned(),
            id: spec.id.to_string(),
            subscription,
        })
    }
}

pub(crate) struct Subscriber {
    pub(crate) consumer: &'static str,
    subscriptions: Vec<Subscribed>,
    /// How many messages are kept for one subscription; 0 for none.
    pub(crate) most: u64,
    /// Wakes the review.
    news: Arc<Notify>,
}

pub(crate) struct Subscribed {
    pub(crate) taker: Taker,
    pub(crate) handler: HandlerSpec,
    /// It has processed a message in this process.
    is_proven: AtomicBool,
    /// It has processed none anywhere, as far as this process knows.
    is_new: AtomicBool,
    /// While it is new, this process keeps messages for it.
    is_kept_for: bool,
    /// How many messages are kept for it, as far as this process knows.
    pub(crate) kept: AtomicU64,
}

impl Subscriber {
    /// `specs` are those of all consumers. Subscriptions are new until the database says otherwise.
    pub(crate) fn new(
        consumer: &'static str,
        specs: &[HandlerSpec],
        most: u64,
        news: Arc<Notify>,
    ) -> Self {
        let (own, others): (Vec<HandlerSpec>, Vec<_>) =
            specs.iter().partition(|spec| spec.consumer == consumer);
        // A source that nobody else listens to was added for this consumer, and what it does not take is a dead letter.
        let is_shared = |source: &str| others.iter().any(|spec| listens_to(spec, source));
        let mut subscriptions = Vec::new();
        for handler in own {
            subscriptions.extend(Taker::all_of(handler).map(|taker| {
                let source = taker.subscription.source.as_deref();
                Subscribed {
                    is_kept_for: most > 0 && source.is_none_or(is_shared),
                    is_new: true.into(),
                    is_proven: false.into(),
                    taker,
                    handler,
                    kept: 0.into(),
                }
            }));
        }
        Self {
            consumer,
            subscriptions,
            most,
            news,
        }
    }

    /// What is kept of a message that the consumer does not take. It counts as kept.
    pub(crate) fn passes_over(&self, source: &str, message_type: Option<&str>) -> Option<Passed> {
        let mut kept_for = Vec::new();
        for new in self.new_ones().filter(|new| {
            new.is_kept_for && new.taker.subscription.nearly_takes(source, message_type)
        }) {
            let count = new.kept.fetch_add(1, Relaxed) + 1;
            if count == 1 || count == self.most {
                self.news.notify_one();
            }
            kept_for.extend((count <= self.most).then_some(&new.taker.subscription));
        }
        kept_for.first()?;
        Some(Passed {
            consumer: self.consumer.to_owned(),
            kept_for: serde_json::to_string(&kept_for).ok()?,
            source: source.to_owned(),
            message_type: message_type.map(str::to_owned),
        })
    }

    /// Only a success counts: a wrong name may bring messages too, and those fail.
    pub(crate) fn note_processed(&self, source: &str, envelope: &Envelope) {
        let type_name = LazyCell::new(|| envelope.type_name());
        for one in &self.subscriptions {
            if !one.is_proven.load(Relaxed)
                && one.taker.subscription.takes(source, type_name.as_deref())
            {
                one.is_proven.store(true, Relaxed);
                one.is_new.store(false, Relaxed);
                self.news.notify_one();
            }
        }
    }

    /// These have processed a message in another process, or before the start.
    pub(crate) fn note_proven(&self, proven: &[Taker]) {
        for new in self.new_ones() {
            let mut own = proven.iter().filter(|old| old.consumer == self.consumer);
            if own.any(|old| old.subscription == new.taker.subscription) {
                new.is_new.store(false, Relaxed);
            }
        }
    }

    pub(crate) fn new_ones(&self) -> impl Iterator<Item = &Subscribed> {
        self.subscriptions
            .iter()
            .filter(|one| one.is_new.load(Relaxed))
    }

    /// What has processed a message in this process.
    pub(crate) fn proven(&self) -> impl Iterator<Item = Taker> {
        let all = self.subscriptions.iter();
        all.filter(|one| one.is_proven.load(Relaxed))
            .map(|one| one.taker.clone())
    }

    pub(crate) fn has(&self, subscription: &Subscription) -> bool {
        self.subscriptions
            .iter()
            .any(|one| one.taker.subscription == *subscription)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEDGER: HandlerSpec = HandlerSpec::new("ledger", "book");
    const AUDIT: HandlerSpec = HandlerSpec::new("audit", "note");

    fn kept_for(ledger: &Subscriber, source: &str, name: &str) -> Vec<String> {
        let passed = ledger.passes_over(source, Some(name));
        let all = passed.iter().flat_map(Subscription::behind);
        all.filter_map(|one| one.message_type).collect()
    }

    #[test]
    fn what_differs_in_one_name_is_kept_for_each_new_subscription_up_to_its_limit() {
        let specs = [LEDGER.on(&["Paid", "Refunded"]).from(&["eu"]), AUDIT];
        let ledger = Subscriber::new("ledger", &specs, 2, Arc::default());
        assert_eq!(kept_for(&ledger, "us", "Shipped"), [""; 0]);
        assert_eq!(kept_for(&ledger, "us", "Paid"), ["Paid"]);
        assert_eq!(kept_for(&ledger, "eu", "Shipped"), ["Paid", "Refunded"]);
        assert_eq!(kept_for(&ledger, "us", "Paid"), [""; 0], "two is the limit");
        ledger.note_processed("eu", &Envelope::new("").message_type("Refunded"));
        assert_eq!(ledger.passes_over("eu", None), None);
    }

    #[test]
    fn nothing_is_kept_for_the_only_consumer_of_a_source() {
        let specs = [LEDGER.from(&["monthly"]), AUDIT.from(&["orders"])];
        let ledger = Subscriber::new("ledger", &specs, 2, Arc::default());
        assert_eq!(ledger.passes_over("orders", Some("Paid")), None);
        assert_eq!(
            ledger.new_ones().count(),
            1,
            "what other processes keep for it is still needed"
        );
    }
}
