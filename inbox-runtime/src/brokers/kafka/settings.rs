//! The user's librdkafka settings, under one name each.
//!
//! rdkafka 0.40 applies settings in no particular order, so an alias could otherwise undo a default or get past a check.

use std::fmt;

/// Each alias, with the name that this adapter uses.
const ALIASES: [(&str, &str); 11] = [
    ("metadata.broker.list", "bootstrap.servers"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("sasl.mechanism", "sasl.mechanisms"),
    (
        "sasl.oauthbearer.client.credentials.client.id",
        "sasl.oauthbearer.client.id",
    ),
    (
        "sasl.oauthbearer.client.credentials.client.secret",
        "sasl.oauthbearer.client.secret",
    ),
    ("fetch.message.max.bytes", "max.partition.fetch.bytes"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("message.send.max.retries", "retries"),
    ("compression.codec", "compression.type"),
    ("request.required.acks", "acks"),
    ("delivery.timeout.ms", "message.timeout.ms"),
];

#[derive(Clone, Default)]
pub(super) struct Settings(Vec<(String, String)>);

impl Settings {
    pub(super) fn set(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.0.push((name.into(), value.into()));
    }

    /// Returns the usual name of each setting, the name that the user wrote, and the value. The last value wins.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, &str, &str)> {
        self.0
            .iter()
            .map(|(name, value)| (usual_name(name), &**name, &**value))
    }
}

/// Shows only the names, because a value may be a password.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.0.iter().map(|(name, _)| name))
            .finish()
    }
}

fn usual_name(name: &str) -> &str {
    let name = match name.strip_prefix("topic.") {
        // A topic's own setting of this name is another one than the client's.
        Some("enable.auto.commit") => "auto.commit.enable",
        // The other names with this prefix are settings of the client.
        Some(rest) if !rest.starts_with("metadata.") && rest != "blacklist" => rest,
        _ => name,
    };
    let usual = ALIASES.iter().find(|(alias, _)| *alias == name);
    usual.map_or(name, |(_, usual)| usual)
}
