//! A broker's address and credentials, either fixed or fetched for each connection.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use inbox_core::BoxError;
use inbox_core::adapter::SourceError;

use super::tls::Tls;

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);

/// A broker's address, credentials and certificates.
///
/// Pass an endpoint to a broker's `new` to supply credentials without escaping them in a URL, or return one from a
/// provider. The `Debug` output never contains passwords, tokens or keys.
///
/// # Providers
///
/// A *provider* is the async function passed to `from_provider` on `RabbitMq`, `Nats`, `Kafka` or `Redis`. It is called
/// whenever a source or publisher opens a new connection, so you can change a password or address without a restart.
/// Existing connections are not affected, except that Kafka [refreshes their tokens](Self::token_expires_at).
///
/// If a provider returns an error, panics or takes more than 10 seconds, the broker is treated as unavailable: sources
/// retry and publishes fail. The error appears in the log and the health report, so it must not contain secrets. During
/// an outage, the provider is called every few seconds, possibly by several sources concurrently. Cache the result if
/// it is expensive to get.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::Endpoint;
///
/// let endpoint = Endpoint::new("amqp://rabbit.internal").user("billing", "p@ss/word");
/// ```
#[derive(Clone)]
pub struct Endpoint {
    pub(super) address: String,
    pub(super) credentials: Option<Credentials>,
    #[cfg_attr(not(feature = "kafka"), allow(dead_code))]
    pub(super) token_expires_at: Option<SystemTime>,
    tls: Option<Tls>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Credentials {
    User(String, String),
    Token(String),
    Nats(String),
}

#[cfg(any(feature = "kafka", feature = "rabbitmq", feature = "redis"))]
pub(super) const ONLY_NATS: &str =
    "only NATS supports `Endpoint::nats_credentials`; use `Endpoint::user`";

impl Endpoint {
    /// Creates an endpoint for `address`, which has the format that the broker's `new` expects.
    pub fn new(address: impl Into<String>) -> Self {
        Self {
            address: address.into(),
            credentials: None,
            token_expires_at: None,
            tls: None,
        }
    }

    /// Sets the user and password, overriding any other credentials. They need no escaping.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::Endpoint;
    /// let endpoint = Endpoint::new("amqp://rabbit.internal").user("billing", "p@ss/word");
    /// ```
    #[must_use]
    pub fn user(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::User(user.into(), password.into()));
        self
    }

    /// Sets a token to use instead of a user and password.
    ///
    /// This is the server's token for NATS, an OAuth 2 token for RabbitMQ, the `requirepass` value for Redis, or an
    /// OAUTHBEARER token for Kafka, where it requires the `tls` feature.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::Endpoint;
    /// let endpoint = Endpoint::new("nats://nats.internal").token("s3cret");
    /// ```
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::Token(token.into()));
        self
    }

    /// Sets when the [token](Self::token) expires, so that Kafka's clients can refresh it in time.
    ///
    /// Each client calls the provider again after half of the remaining time, but at most once a second. By default, it
    /// does so every 30 seconds. If a call fails, the client keeps its token and retries. Other brokers ignore this.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::{Endpoint, Tls};
    /// # fn example(token: String, expiry: std::time::SystemTime) {
    /// let endpoint = Endpoint::new("kafka.example.com:9098").tls(Tls::new()).token(token).token_expires_at(expiry);
    /// # }
    /// ```
    #[must_use]
    pub const fn token_expires_at(mut self, time: SystemTime) -> Self {
        self.token_expires_at = Some(time);
        self
    }

    /// Sets the contents of a NATS `.creds` file to use instead of a user and password. Requires the `tls` feature.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::brokers::Endpoint;
    /// let credentials = std::fs::read_to_string("billing.creds")?;
    /// let endpoint = Endpoint::new("tls://nats.internal").nats_credentials(credentials);
    /// # std::io::Result::Ok(())
    /// ```
    #[must_use]
    pub fn nats_credentials(mut self, contents: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::Nats(contents.into()));
        self
    }

    /// Encrypts connections with these certificates, regardless of the address's scheme. Requires the `tls` feature.
    ///
    /// By default, the schemes `amqps://`, `rediss://` and `tls://` use [`Tls::new`], and others are not encrypted.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::{Endpoint, Tls};
    /// let endpoint = Endpoint::new("kafka.example.com:9093").tls(Tls::new());
    /// ```
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Returns the validated TLS settings, or `None` for an unencrypted connection.
    pub(super) fn encryption(&self, has_tls_scheme: bool) -> Result<Option<Tls>, String> {
        let tls = self.tls.clone().or_else(|| has_tls_scheme.then(Tls::new));
        if let Some(Err(problem)) = tls.as_ref().map(Tls::check) {
            let address = redacted(&self.address);
            return Err(format!(
                "cannot encrypt connections to {address}: {problem}"
            ));
        }
        Ok(tls)
    }
}

impl<T: Into<String>> From<T> for Endpoint {
    fn from(address: T) -> Self {
        Self::new(address)
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint")
            .field("address", &redacted(&self.address))
            .field("tls", &self.tls)
            .finish_non_exhaustive()
    }
}

type Provider = dyn Fn() -> BoxFuture<'static, Result<Endpoint, BoxError>> + Send + Sync;

/// Supplies the endpoint for each new connection.
#[derive(Clone)]
pub(super) enum Locator {
    Fixed(Endpoint),
    Provided(Arc<Provider>),
}

impl Locator {
    pub(super) fn provided<F>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Endpoint, BoxError>> + Send + 'static,
    {
        Self::Provided(Arc::new(move || provider().boxed()))
    }

    /// The endpoint, if it can be checked before the first connection.
    pub(super) fn fixed(&self) -> Option<&Endpoint> {
        match self {
            Self::Fixed(endpoint) => Some(endpoint),
            Self::Provided(_) => None,
        }
    }

    /// Implements `Publisher::broker_name`. It leaves out the scheme, credentials and options, which do not change the
    /// broker, and a provider's address, which may change at any time.
    pub(super) fn broker_name(&self, system: &str) -> String {
        let Some(endpoint) = self.fixed() else {
            return system.to_owned();
        };
        let (mut nodes, mut first_path) = (Vec::new(), None);
        for url in urls(&endpoint.address).into_iter().map(redacted_url) {
            let place = split_scheme(&url).1.rsplit('@').next().unwrap_or_default();
            let (hosts, path) = place.split_at(place.find('/').unwrap_or(place.len()));
            // The first URL selects the virtual host or database. Another one on the same nodes is another broker.
            let path = first_path.get_or_insert(path.trim_end_matches('/').replace(',', "%2C"));
            let hosts = hosts.split(',').map(str::trim);
            nodes.extend(hosts.map(|host| format!("{host}{path}")));
        }
        nodes.sort_unstable();
        format!("{system}:{}", nodes.join(","))
    }

    pub(super) async fn endpoint(&self) -> Result<Endpoint, SourceError> {
        let provider = match self {
            Self::Fixed(endpoint) => return Ok(endpoint.clone()),
            Self::Provided(provider) => provider,
        };
        let asking = AssertUnwindSafe(async { provider().await })
            .catch_unwind()
            .unwrap_or_else(|_| Err("it panicked".into()));
        tokio::time::timeout(PROVIDER_TIMEOUT, asking)
            .await
            .unwrap_or_else(
                |_| Err(format!("it did not return within {PROVIDER_TIMEOUT:?}").into()),
            )
            .map_err(|error| {
                SourceError::with_source("the function passed to `from_provider` failed", error)
            })
    }
}

/// Equal for equal endpoints, and for clones of one provider.
impl Hash for Locator {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Self::Fixed(endpoint) => {
                let identity = endpoint.tls.as_ref().and_then(|tls| tls.identity.as_ref());
                (&endpoint.address, &endpoint.credentials, identity).hash(state);
            }
            Self::Provided(provider) => Arc::as_ptr(provider).addr().hash(state),
        }
    }
}

impl fmt::Debug for Locator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(endpoint) => f.write_str(&redacted(&endpoint.address)),
            Self::Provided(_) => f.write_str("Provided"),
        }
    }
}

/// Splits a list at each comma that a scheme follows. Any other comma may be part of a password.
pub(super) fn urls(address: &str) -> Vec<&str> {
    let (mut urls, mut start) = (Vec::new(), 0);
    for (comma, _) in address.match_indices(',') {
        let (scheme, _) = split_scheme(address[comma + 1..].trim_start());
        if !scheme.is_empty() {
            urls.push(address[start..comma].trim());
            start = comma + 1;
        }
    }
    urls.push(address[start..].trim());
    urls
}

/// Rejects a URL whose credentials contain a character that ends the host, so that a part of them would be taken for
/// it. The path may contain an `@` only if it is a name, like a virtual host.
#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
pub(super) fn check_escaping(url: &str, path_is_name: bool) -> Result<(), String> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let before_at = rest.rsplit_once('@').unwrap_or_default().0;
    let Some(end) = before_at.find(['/', '?', '#']) else {
        return Ok(());
    };
    let (authority, tail) = before_at.split_at(end);
    let host = authority.rsplit('@').next().unwrap_or_default();
    let is_in_option = tail
        .split_once('?')
        .is_some_and(|(_, query)| query.contains('='));
    // A URL without a host has the path of a Unix socket.
    let is_in_path = tail.starts_with('/') && (path_is_name || authority.is_empty());
    if has_plausible_port(host) && !host.ends_with(':') && (is_in_option || is_in_path) {
        return Ok(());
    }
    Err(format!(
        "the user or password in {} contains `/`, `?` or `#`; escape them as `%2F`, `%3F` and `%23`, or pass the \
         credentials to `Endpoint::user`",
        redacted(url)
    ))
}

/// Formats an address or a list of them for logs. Hides possible secrets, even in a malformed address.
pub(super) fn redacted(address: &str) -> String {
    let shown = Vec::from_iter(urls(address).into_iter().map(redacted_url));
    format!("`{}`", shown.join(","))
}

/// A password may contain any separator, so everything up to the last `@` is treated as credentials.
fn redacted_url(url: &str) -> String {
    let (scheme, rest) = split_scheme(url);
    let (login, places) = match rest.rsplit_once('@') {
        None => (String::new(), rest),
        Some((login, places)) => match login.split_once(':') {
            Some((user, _)) if !scheme.is_empty() && !user.contains('@') => {
                (format!("{user}:***@"), places)
            }
            // A single value before the `@` may be a token.
            _ => ("***@".to_owned(), places),
        },
    };
    let places = places.split('?').next().unwrap_or_default();
    // `user:password` without a host looks like `host:port`.
    let mut without_login = places.split(',').skip(usize::from(!login.is_empty()));
    if !without_login.all(has_plausible_port) {
        return "***".to_owned();
    }
    format!("{scheme}{login}{places}")
}

/// The scheme with its `://`, if there is one, and the rest.
fn split_scheme(url: &str) -> (&str, &str) {
    match url.split_once("://") {
        Some((scheme, _))
            if scheme
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || c == '_') =>
        {
            url.split_at(scheme.len() + 3)
        }
        _ => ("", url),
    }
}

fn has_plausible_port(place: &str) -> bool {
    let place = place.trim();
    let ipv6 = place
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'));
    let place = ipv6.map_or(place, |(_, rest)| rest);
    let (_, port) = place.split_once(':').unwrap_or_default();
    port.chars()
        .take_while(|c| *c != '/')
        .all(|c| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use crate::db::FailureText;

    use super::*;

    #[test]
    fn no_secret_is_ever_shown() {
        for (address, shown) in [
            ("amqp://u:secret@h:1/v", "`amqp://u:***@h:1/v`"),
            ("amqp://u:sec@ret/@h", "`amqp://u:***@h`"),
            ("amqp://h?password=secret", "`amqp://h`"),
            ("nats://secret@h", "`nats://***@h`"),
            ("nats://u:a,secret,b@h", "`nats://u:***@h`"),
            (
                "nats://secret@h:1,nats://secret@g:1",
                "`nats://***@h:1,nats://***@g:1`",
            ),
            ("amqp://u:secret@h,amqp://u:secret", "`amqp://u:***@h,***`"),
            ("amqp://u:secret@h,u:secret", "`***`"),
            (
                "amqp://h?password=secret, amqp://u:secret@g",
                "`amqp://h,amqp://u:***@g`",
            ),
            ("u:secret@h", "`***@h`"),
            ("amqp://u:secret", "`***`"),
            ("amqp:u:secret", "`***`"),
            ("amqp://h:5672/v", "`amqp://h:5672/v`"),
            (
                "a:1, SASL_SSL://b:2,[::1]:3",
                "`a:1,SASL_SSL://b:2,[::1]:3`",
            ),
            ("", "``"),
        ] {
            assert_eq!(redacted(address), shown);
            let endpoint = Endpoint::new(address).token("secret");
            assert!(!format!("{endpoint:?}").contains("secret"), "{address}");
        }
    }

    #[test]
    fn a_brokers_name_does_not_depend_on_how_it_is_reached() {
        for (address, name) in [
            ("amqp://h:1/v", "x:h:1/v"),
            ("amqps://u:se,c@ret@h:1/v?heartbeat=5", "x:h:1/v"),
            ("redis://:secret@h/", "x:h"),
            ("b:2, SSL://a:1", "x:a:1,b:2"),
            ("amqp://u:p@b/v?heartbeat=5,amqp://u:p@a/v", "x:a/v,b/v"),
            ("redis://:secret@a/1,redis://b", "x:a/1,b/1"),
        ] {
            assert_eq!(Locator::Fixed(address.into()).broker_name("x"), name);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_provider_that_fails_hangs_or_panics_is_an_error() {
        for (locator, says) in [
            (
                Locator::provided(|| async { Err("sealed".into()) }),
                "sealed",
            ),
            (Locator::provided(std::future::pending), "within 10s"),
            (
                Locator::provided(|| async { panic!("no vault") }),
                "panicked",
            ),
        ] {
            let error = FailureText::of_error(&locator.endpoint().await.unwrap_err());
            assert!(error.as_str().contains(says), "{error:?}");
        }
    }
}
