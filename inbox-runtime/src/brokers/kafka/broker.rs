//! The address of a Kafka cluster and librdkafka's settings, with what can be wrong about both.

use std::fmt;
use std::time::{Duration, Instant};

use inbox_core::{BoxError, SourceError};
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::types::RDKafkaConfRes;

use crate::brokers::endpoint::{Credentials, Endpoint, Locator, redacted};

const BROKERS: &str = "bootstrap.servers";

/// How long a client that timed out is polled for the cause.
const REASON_TIMEOUT: Duration = Duration::from_millis(1500);

/// A Kafka cluster and how to connect to it; makes sources and publishers.
///
/// Each open source is a member of its consumer group with a client and a thread of its own; each publisher has a
/// client of its own.
///
/// ```
/// use inbox_runtime::brokers::Kafka;
///
/// let cluster = Kafka::new("kafka-1.internal:9092,kafka-2.internal:9092");
/// let orders = cluster.topic("orders").group("billing");
/// let publisher = cluster.publisher();
/// ```
#[derive(Debug, Clone)]
pub struct Kafka {
    pub(super) locator: Locator,
    settings: Settings,
}

impl Kafka {
    /// The cluster that one of these brokers belongs to: `host:port`, several with commas between them.
    ///
    /// Nothing is connected here.
    pub fn new(brokers: impl Into<Endpoint>) -> Self {
        Self::at(Locator::Fixed(brokers.into()))
    }

    /// Asks `provider` for address and credentials before each connection; see [`Endpoint`].
    ///
    /// User and password become `sasl.username` and `sasl.password`; [`set`](Self::set) `security.protocol` and
    /// `sasl.mechanisms` besides. A connection is a client of librdkafka here: it is replaced when a broker refuses its
    /// credentials, or when none answers any more.
    pub fn from_provider<F>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Endpoint, BoxError>> + Send + 'static,
    {
        Self::at(Locator::provided(provider))
    }

    fn at(locator: Locator) -> Self {
        Self {
            locator,
            settings: Settings::default(),
        }
    }

    /// A setting of librdkafka for all clients, for example `security.protocol` or `client.id`.
    ///
    /// Invalid settings are reported among the [`problems`](inbox_core::Source::problems) of a source. TLS and SASL
    /// need the feature `kafka-ssl`. For `gssapi`, `zstd` or a build with CMake, enable that feature of the crate
    /// `rdkafka` in your application.
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(name, value);
        self
    }

    /// One client's configuration: `defaults`, overridden by the cluster's settings, overridden by `own`.
    pub(super) fn config(&self, defaults: &[(&str, &str)], own: &Settings) -> ClientConfig {
        let mut config = ClientConfig::new();
        // Otherwise rdkafka takes the level from the `log` crate.
        config.set_log_level(RDKafkaLogLevel::Warning);
        for (name, value) in defaults {
            config.set(*name, *value);
        }
        for (name, value) in self.settings.0.iter().chain(&own.0) {
            config.set(name.as_str(), value.as_str());
        }
        config
    }

    /// Adds the current address and credentials to the configuration of a new client.
    pub(super) async fn locate(
        &self,
        mut config: ClientConfig,
    ) -> Result<ClientConfig, SourceError> {
        let endpoint = self.locator.endpoint().await?;
        check_brokers(&endpoint.address).map_err(SourceError::new)?;
        config.set(BROKERS, endpoint.address);
        match endpoint.credentials {
            Some(Credentials::User(user, password)) => {
                config
                    .set("sasl.username", user)
                    .set("sasl.password", password);
            }
            Some(Credentials::Token(_)) => {
                return Err(SourceError::new(
                    "Kafka takes no `Endpoint::token`: give `Endpoint::user`, or let librdkafka fetch its tokens \
                     (`sasl.oauthbearer.method`)",
                ));
            }
            None => {}
        }
        Ok(config)
    }

    /// The effective name and value of a setting with these aliases, if the user set it.
    pub(super) fn setting<'a>(
        &'a self,
        own: &'a Settings,
        names: &[&str],
    ) -> Option<(&'a str, &'a str)> {
        own.0
            .iter()
            .rev()
            .chain(self.settings.0.iter().rev())
            // librdkafka also takes the settings of topics with this prefix.
            .find(|(name, _)| names.contains(&name.strip_prefix("topic.").unwrap_or(name)))
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }

    pub(super) fn problems(&self, own: &Settings) -> Vec<String> {
        let brokers = self.locator.fixed();
        let mut problems = Vec::from_iter(brokers.and_then(|brokers| check_brokers(brokers).err()));
        if let Some((name, value)) = self.setting(own, &[BROKERS, "metadata.broker.list"]) {
            problems.push(format!(
                "the Kafka setting `{name}` is {}: name the brokers in `Kafka::new` or by the provider alone",
                redacted(value)
            ));
        }
        problems
    }
}

fn check_brokers(brokers: &str) -> Result<(), String> {
    let well_formed = |broker: &str| {
        let broker = broker.trim();
        let place = broker.rsplit_once("://").map_or(broker, |(_, place)| place);
        place.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
        })
    };
    // librdkafka would take a password for a part of the host's name, and log it.
    if !brokers.contains('@') && brokers.split(',').all(well_formed) {
        return Ok(());
    }
    Err(format!(
        "the Kafka brokers {} are not of the form `host:port,host:port`: correct them in `Kafka::new` or in the provider",
        redacted(brokers)
    ))
}

/// The brokers that a client starts from.
pub(super) fn brokers(config: &ClientConfig) -> &str {
    config.get(BROKERS).unwrap_or_default()
}

/// Explains a time-out. librdkafka reports bad credentials and TLS errors only when it is polled.
pub(super) fn connect_error<C: ConsumerContext>(
    config: &ClientConfig,
    client: &BaseConsumer<C>,
    error: &KafkaError,
) -> SourceError {
    let is_security = |code: &RDKafkaErrorCode| {
        use RDKafkaErrorCode::{Authentication, SSL, SaslAuthenticationFailed};
        matches!(code, Authentication | SaslAuthenticationFailed | SSL)
    };
    let until = Instant::now() + REASON_TIMEOUT;
    let mut events = std::iter::from_fn(|| {
        let left = until.saturating_duration_since(Instant::now());
        (!left.is_zero()).then(|| client.poll(left.min(Duration::from_millis(50))))
    })
    .filter_map(|event| event?.err()?.rdkafka_error_code());
    let cause = error
        .rdkafka_error_code()
        .filter(is_security)
        .or_else(|| events.find(is_security));
    let (what, remedy) = match cause {
        Some(RDKafkaErrorCode::SSL) => (
            "could not be agreed with on encryption",
            "check the settings that begin with `ssl.`, and that the brokers speak TLS on this port",
        ),
        Some(_) => (
            "refuses the credentials",
            "check user and password (`sasl.username`, `sasl.password`) and `sasl.mechanisms`",
        ),
        None => (
            "does not answer",
            "check that the brokers run, and hosts and ports in `Kafka::new`; where they want TLS or SASL, set \
             `security.protocol`",
        ),
    };
    SourceError::new(format!(
        "Kafka at `{}` {what} ({}): {remedy}",
        brokers(config),
        cause.map_or_else(|| error.to_string(), |code| code.to_string()),
    ))
}

/// librdkafka's settings; the last one wins.
#[derive(Clone, Default)]
pub(super) struct Settings(Vec<(String, String)>);

impl Settings {
    pub(super) fn set(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.0.push((name.into(), value.into()));
    }
}

/// Names alone: a value can be a password.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.0.iter().map(|(name, _)| name))
            .finish()
    }
}

/// Explains an invalid setting without showing secrets.
pub(super) fn config_error(error: &KafkaError) -> String {
    let KafkaError::ClientConfig(result, why, name, value) = error else {
        return error.to_string();
    };
    // An unknown name may be a misspelled password. Where a choice is invalid, `why` quotes it.
    let is_secret = *result == RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN
        || name.contains("sasl")
        || name.contains("ssl");
    let value = if is_secret { "***" } else { value };
    let remedy = if why.contains("not available at build time")
        || why.contains("not supported in this build")
    {
        "for encryption and SASL switch on the feature `kafka-ssl` of inbox-runtime, for anything else name `rdkafka` \
         among your dependencies and switch it on there"
    } else {
        "correct it in `set`; librdkafka's CONFIGURATION.md lists all of them"
    };
    format!("the Kafka setting `{name}` = `{value}` is refused ({why}): {remedy}")
}

/// Whether a switch of librdkafka is on.
pub(super) fn is_on(value: &str) -> bool {
    matches!(
        value.to_ascii_lowercase().as_str(),
        "true" | "t" | "1" | "yes" | "on"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_without_a_port_are_named() {
        for (brokers, right) in [
            ("localhost:9092", true),
            ("a:1,b:2", true),
            ("a:1, b:2", true),
            ("[::1]:9092", true),
            ("PLAINTEXT://a:1", true),
            ("", false),
            ("localhost", false),
            ("a:1,", false),
            ("a:port", false),
            (":9092", false),
        ] {
            let problems = Kafka::new(brokers).problems(&Settings::default());
            assert_eq!(problems.is_empty(), right, "{brokers}: {problems:?}");
        }
        let twice = Kafka::new("a:1").set("bootstrap.servers", "b:1");
        assert!(twice.problems(&Settings::default())[0].contains("`b:1`"));
    }

    #[test]
    fn no_password_is_ever_shown() {
        let cluster = Kafka::new("a:1").set("sasl.password", "hush");
        let source = cluster.topic("orders").set("ssl.key.password", "hush");
        assert!(!format!("{cluster:?} {source:?}").contains("hush"));
        for cluster in [
            Kafka::new("SASL_SSL://user:hush@a:1"),
            Kafka::new("a:1").set("sasl.pasword", "hush"),
            Kafka::new("a:1").set("basic.auth.user.info", "user:hush"),
            Kafka::new("a:1").set("sasl.jaas.config", "password=hush"),
        ] {
            let problems = inbox_core::Source::problems(&cluster.topic("orders").group("billing"));
            assert_eq!(problems.len(), 1, "{problems:?}");
            assert!(
                !format!("{cluster:?} {problems:?}").contains("hush"),
                "{problems:?}"
            );
        }
    }
}
