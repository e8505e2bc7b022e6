//! A Kafka cluster's address and librdkafka settings, and their validation.

use std::time::{Duration, Instant};

use inbox_core::BoxError;
use inbox_core::adapter::SourceError;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::types::RDKafkaConfRes;

use super::context::{Client, Context};
use super::settings::Settings;
use super::token::Token;
use crate::brokers::endpoint::{Credentials, Endpoint, Locator, ONLY_NATS, redacted};
use crate::brokers::tls::{TLS_REMEDY, Tls};

const BROKERS: &str = "bootstrap.servers";
const MECHANISM: &str = "sasl.mechanisms";
const OAUTHBEARER: &str = "OAUTHBEARER";
const PROTOCOL: &str = "security.protocol";

/// How long a client that timed out is polled for the cause.
const REASON_TIMEOUT: Duration = Duration::from_millis(1500);

/// The connection settings for a Kafka cluster, used to create sources and publishers.
///
/// Each open source joins its consumer group with its own client and threads. Each publisher also has its own client.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::kafka::Kafka;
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
    /// Creates the settings for a cluster from its bootstrap brokers, a comma-separated list of `host:port`.
    ///
    /// This does not connect to the cluster. For [TLS and SASL](crate::brokers#tls), pass an [`Endpoint`].
    pub fn new(brokers: impl Into<Endpoint>) -> Self {
        Self::at(Locator::Fixed(brokers.into()))
    }

    /// Creates the settings for a cluster whose address and credentials come from `provider`.
    ///
    /// The provider is called for each new librdkafka client. A client is replaced when a broker rejects its
    /// credentials or when no broker responds. See [`Endpoint`] for how provider errors are handled.
    ///
    /// The user and password become `sasl.username` and `sasl.password`. You must also [`set`](Self::set)
    /// `sasl.mechanisms`, and `security.protocol` unless you use [`Endpoint::tls`].
    ///
    /// A [token](Endpoint::token) selects the mechanism OAUTHBEARER, and is [refreshed](Endpoint::token_expires_at)
    /// without leaving the group. rdkafka cannot read a topic's settings with a token, so you must declare each
    /// source's [redelivery window](crate::SourceConfig::redelivery_window). It also cannot send SASL extensions, which
    /// Confluent Cloud's OAuth requires, so use an API key as the user and password there.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::kafka::Kafka;
    /// # use inbox_runtime::brokers::{Endpoint, Tls};
    /// let cluster = Kafka::from_provider(|| async {
    ///     let password = std::fs::read_to_string("/run/secrets/kafka")?;
    ///     Ok(Endpoint::new("kafka.internal:9093").tls(Tls::new()).user("billing", password.trim()))
    /// })
    /// .set("sasl.mechanisms", "SCRAM-SHA-512");
    /// ```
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

    /// Sets a librdkafka property for all sources and publishers created from this value.
    ///
    /// If a property is invalid, [`InboxBuilder::build`](crate::InboxBuilder::build) fails. TLS and SCRAM require the
    /// `tls` feature. For `gssapi` or a CMake build, add `rdkafka` to your dependencies and enable the corresponding
    /// feature there.
    ///
    /// `topic.metadata.refresh.interval.ms` defaults to 10 seconds, so that clients soon notice new partitions and
    /// leaders. `allow.auto.create.topics` defaults to `false`, so that no client creates a topic with a misspelled
    /// name.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::kafka::Kafka;
    /// let cluster = Kafka::new("localhost:9092").set("client.id", "billing");
    /// ```
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(name, value);
        self
    }

    /// Builds a client's configuration: `own` overrides the cluster's settings, which override `defaults`.
    pub(super) fn config(&self, defaults: &[(&str, &str)], own: &Settings) -> ClientConfig {
        let mut config = ClientConfig::new();
        // Otherwise rdkafka 0.40 takes the level from the `log` crate.
        config.set_log_level(RDKafkaLogLevel::Warning);
        // A frozen broker keeps its connections open, so only a refresh reveals that its partitions have moved.
        config.set("topic.metadata.refresh.interval.ms", "10000");
        // Producers and brokers both default to creating topics, so a misspelled destination would count as sent.
        config.set("allow.auto.create.topics", "false");
        for (name, value) in defaults {
            config.set(*name, *value);
        }
        for (name, _, value) in self.settings.iter().chain(own.iter()) {
            config.set(name, value);
        }
        config
    }

    /// Adds the current address and credentials to the configuration of a new client, and returns it with its token.
    pub(super) async fn locate(
        &self,
        mut config: ClientConfig,
    ) -> Result<(ClientConfig, Option<Token>), SourceError> {
        let endpoint = self.locator.endpoint().await?;
        apply(&endpoint, &mut config).map_err(SourceError::new)?;
        Ok((config, Token::start(&self.locator, endpoint)))
    }

    /// Changes a configuration so that its client checks as much as is known, and connects to no broker.
    pub(super) fn disconnect(&self, config: &mut ClientConfig) {
        // Without a provider's credentials, the settings for SASL would be incomplete.
        if self
            .locator
            .fixed()
            .is_none_or(|endpoint| apply(endpoint, config).is_err())
        {
            config.set(PROTOCOL, "plaintext");
        }
        config.remove(BROKERS);
        // The client would warn that it has no brokers.
        config.set_log_level(RDKafkaLogLevel::Emerg);
    }

    /// Returns a setting as the user wrote it, under any of its names. librdkafka ignores the spaces around a value.
    pub(super) fn setting<'a>(
        &'a self,
        own: &'a Settings,
        name: &str,
    ) -> Option<(&'a str, &'a str)> {
        let mut all = self.settings.iter().chain(own.iter());
        let (_, written, value) = all.rfind(|(usual, ..)| *usual == name)?;
        Some((written, value.trim()))
    }

    pub(super) fn problems(&self, own: &Settings) -> Vec<String> {
        let problem = |endpoint| apply(endpoint, &mut ClientConfig::new()).err();
        let mut problems = Vec::from_iter(self.locator.fixed().and_then(problem));
        if let Some((name, value)) = self.setting(own, BROKERS) {
            problems.push(format!(
                "the Kafka setting `{name}` is {}: remove it, and pass the brokers to `Kafka::new` or return them from \
                 the provider",
                redacted(value)
            ));
        }
        problems
    }
}

fn apply(endpoint: &Endpoint, config: &mut ClientConfig) -> Result<(), String> {
    check_brokers(&endpoint.address)?;
    config.set(BROKERS, &endpoint.address);
    match &endpoint.credentials {
        Some(Credentials::User(user, password)) => {
            config
                .set("sasl.username", user)
                .set("sasl.password", password);
        }
        Some(Credentials::Token(_)) if cfg!(feature = "tls") => {
            config.set(MECHANISM, OAUTHBEARER);
        }
        // librdkafka includes OAUTHBEARER only if it is built with OpenSSL.
        Some(Credentials::Token(_)) => {
            return Err(
                "`Endpoint::token` for Kafka requires the `tls` feature: enable it".to_owned(),
            );
        }
        Some(Credentials::Nats(_)) => return Err(ONLY_NATS.to_owned()),
        None => {}
    }
    if let Some(tls) = endpoint.encryption(false)? {
        encrypt(&tls, config);
    }
    Ok(())
}

fn encrypt(tls: &Tls, config: &mut ClientConfig) {
    let uses_sasl = config.get("sasl.username").is_some()
        || config.get(MECHANISM) == Some(OAUTHBEARER)
        || protocol(config).starts_with("sasl");
    config.set(PROTOCOL, if uses_sasl { "sasl_ssl" } else { "ssl" });
    if let Some(ca) = &tls.ca {
        config.set("ssl.ca.pem", String::from_utf8_lossy(ca));
    }
    if let Some(identity) = &tls.identity {
        config.set(
            "ssl.certificate.pem",
            String::from_utf8_lossy(&identity.chain),
        );
        config.set("ssl.key.pem", String::from_utf8_lossy(&identity.key));
    }
}

fn protocol(config: &ClientConfig) -> String {
    config.get(PROTOCOL).unwrap_or_default().to_lowercase()
}

fn check_brokers(brokers: &str) -> Result<(), String> {
    let well_formed = |broker: &str| {
        let broker = broker.trim();
        let place = broker.rsplit_once("://").map_or(broker, |(_, place)| place);
        place.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
        })
    };
    // librdkafka would treat a password as part of the host name, and log it.
    if !brokers.contains('@') && brokers.split(',').all(well_formed) {
        return Ok(());
    }
    Err(format!(
        "the Kafka brokers {} are not of the form `host:port,host:port`: correct them in `Kafka::new` or in the \
         provider",
        redacted(brokers)
    ))
}

pub(super) fn brokers(config: &ClientConfig) -> &str {
    config.get(BROKERS).unwrap_or_default()
}

/// Creates a consumer that is ready to send requests.
pub(super) fn consumer(config: &ClientConfig, token: Option<Token>) -> Result<Client, SourceError> {
    let has_token = token.is_some();
    let client: Client = config
        .create_with_context(Context::new(token))
        .map_err(|error| SourceError::new(config_error(&error)))?;
    if has_token {
        // rdkafka 0.40 does not connect until a poll has served its first event, which asks for the token.
        client.poll(Duration::ZERO);
    }
    Ok(client)
}

/// Explains a timeout. librdkafka reports bad credentials and TLS errors only when it is polled.
pub(super) fn connect_error(
    config: &ClientConfig,
    client: &Client,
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
        Some(RDKafkaErrorCode::SSL) => ("failed the TLS handshake", TLS_REMEDY),
        Some(_) => (
            "rejected the credentials",
            "check the token, or the user and password (`sasl.username`, `sasl.password`) and `sasl.mechanisms`",
        ),
        None if protocol(config).ends_with("ssl") => ("does not respond", TLS_REMEDY),
        None => (
            "does not respond",
            "check that the brokers are running and that the hosts and ports in `Kafka::new` are correct; if the \
             brokers require TLS or SASL, set `Endpoint::tls` or `security.protocol`",
        ),
    };
    let reason = client.context().connection_error.lock().clone();
    SourceError::new(format!(
        "Kafka at `{}` {what} ({}): {remedy}",
        brokers(config),
        reason.unwrap_or_else(|| error.to_string()),
    ))
}

/// Explains an invalid setting without showing secrets.
pub(super) fn config_error(error: &KafkaError) -> String {
    let KafkaError::ClientConfig(result, why, name, value) = error else {
        return error.to_string();
    };
    // An unknown name may be a misspelled password setting. If a choice is invalid, `why` quotes it anyway.
    let is_secret = *result == RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN
        || name.contains("sasl")
        || name.contains("ssl");
    let value = if is_secret { "***" } else { value };
    let remedy = if why.contains("not available at build time")
        || why.contains("not supported in this build")
    {
        "for TLS and SASL, enable the `tls` feature of inbox-runtime; for anything else, add `rdkafka` to your \
         dependencies and enable the feature there"
    } else {
        "correct it in `set`; librdkafka's CONFIGURATION.md lists all settings"
    };
    format!("the Kafka setting `{name}` = `{value}` is invalid ({why}): {remedy}")
}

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
    fn tls_always_encrypts_and_keeps_sasl() {
        for (name, value, expected) in [
            (PROTOCOL, "plaintext", "ssl"),
            (PROTOCOL, "SASL_PLAINTEXT", "sasl_ssl"),
            ("sasl.username", "billing", "sasl_ssl"),
            (MECHANISM, OAUTHBEARER, "sasl_ssl"),
        ] {
            let mut config = ClientConfig::new();
            encrypt(&Tls::new(), config.set(name, value));
            assert_eq!(protocol(&config), expected, "{name} = {value}");
        }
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
            let problems =
                inbox_core::adapter::Source::problems(&cluster.topic("orders").group("billing"));
            assert_eq!(problems.len(), 1, "{problems:?}");
            assert!(
                !format!("{cluster:?} {problems:?}").contains("hush"),
                "{problems:?}"
            );
        }
    }
}
