//! The certificates for a broker, and the TLS client that uses them.

use std::fmt;

#[cfg(feature = "tls")]
pub(super) mod client;

/// Covers both certificates, because a server that rejects the client's may only close the connection.
pub(super) const TLS_REMEDY: &str = "check that the server accepts TLS on this port, that its certificate is for this \
    host and from the CA in `Tls::ca`, and whether it requires a different `Tls::client_certificate`";

#[cfg(not(feature = "tls"))]
const NOT_BUILT: &str = "TLS is not built in; enable the `tls` feature of inbox-runtime";

/// The certificates for an encrypted connection to RabbitMQ, NATS, Redis or Kafka. Requires the `tls` feature.
///
/// Pass it to [`Endpoint::tls`](super::Endpoint::tls). The server's certificate and host name are always verified. The
/// `Debug` output never contains the key. For databases and SQS, see [TLS](crate::brokers#tls).
///
/// If a source has a malformed certificate or key, [`InboxBuilder::build`](crate::InboxBuilder::build) fails.
///
/// # Examples
///
/// ```no_run
/// use inbox_runtime::brokers::{Endpoint, Tls};
///
/// let tls = Tls::new().ca(std::fs::read("ca.pem")?);
/// let endpoint = Endpoint::new("amqps://rabbit.internal").tls(tls);
/// # std::io::Result::Ok(())
/// ```
#[derive(Clone, Default)]
pub struct Tls {
    pub(super) ca: Option<Vec<u8>>,
    pub(super) identity: Option<Identity>,
}

#[derive(Clone, Hash)]
pub(super) struct Identity {
    pub(super) chain: Vec<u8>,
    pub(super) key: Vec<u8>,
}

impl Tls {
    /// Creates settings that trust the system's certificate authorities and present no client certificate.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the certificate authorities in `pem`, the contents of a PEM file, instead of the system's.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::brokers::Tls;
    /// let tls = Tls::new().ca(std::fs::read("ca.pem")?);
    /// # std::io::Result::Ok(())
    /// ```
    #[must_use]
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca = Some(pem.into());
        self
    }

    /// Presents a client certificate to the server (mutual TLS). Both arguments are the contents of PEM files.
    ///
    /// `chain` holds the client's certificate, followed by any intermediates. `key` must not be encrypted.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::brokers::Tls;
    /// let tls = Tls::new().client_certificate(std::fs::read("client.pem")?, std::fs::read("client.key")?);
    /// # std::io::Result::Ok(())
    /// ```
    #[must_use]
    pub fn client_certificate(
        mut self,
        chain: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        let (chain, key) = (chain.into(), key.into());
        self.identity = Some(Identity { chain, key });
        self
    }
}

#[cfg(not(feature = "tls"))]
impl Tls {
    pub(super) fn check(&self) -> Result<(), String> {
        Err(NOT_BUILT.to_owned())
    }

    #[cfg(any(feature = "rabbitmq", feature = "redis"))]
    pub(super) async fn connect(
        &self,
        _host: &str,
        _port: u16,
    ) -> std::io::Result<tokio::net::TcpStream> {
        Err(std::io::Error::other(NOT_BUILT))
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("has_ca", &self.ca.is_some())
            .field("has_client_certificate", &self.identity.is_some())
            .finish()
    }
}
