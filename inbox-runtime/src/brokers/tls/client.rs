//! Turns [`Tls`] into a rustls client. The PEM parser's errors are never shown, because they can quote a key.
#![cfg_attr(not(any(feature = "rabbitmq", feature = "redis")), allow(dead_code))]

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::{Identity, Tls};

impl Tls {
    /// Validates the certificates and the key, without any I/O.
    pub(in crate::brokers) fn check(&self) -> Result<(), String> {
        self.config_with(RootCertStore::empty()).map(drop)
    }

    pub(in crate::brokers) async fn connect(
        &self,
        host: &str,
        port: u16,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(self.config().await?));
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        connector.connect(name, stream).await
    }

    pub(in crate::brokers) async fn config(&self) -> io::Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        if self.ca.is_none() {
            let system =
                tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await?;
            roots.add_parsable_certificates(system.certs);
            if roots.is_empty() {
                return Err(io::Error::other(
                    "the system has no CA certificates; install `ca-certificates`, or set `Tls::ca`",
                ));
            }
        }
        self.config_with(roots).map_err(io::Error::other)
    }

    fn config_with(&self, mut roots: RootCertStore) -> Result<ClientConfig, String> {
        if let Some(pem) = &self.ca {
            for certificate in certificates(pem, "Tls::ca")? {
                roots.add(certificate).map_err(|error| {
                    format!("a certificate in `Tls::ca` is invalid ({error}); replace it")
                })?;
            }
        }
        // In rustls 0.23, `ClientConfig::builder` panics if the program has two providers and no default.
        let provider = CryptoProvider::get_default().cloned();
        let provider = provider.unwrap_or_else(|| Arc::new(fallback_provider()));
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| format!("the default rustls provider is unusable: {error}"))?
            .with_root_certificates(roots);
        let Some(Identity { chain, key }) = &self.identity else {
            return Ok(builder.with_no_client_auth());
        };
        let chain = certificates(chain, "Tls::client_certificate")?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
            "`Tls::client_certificate` has no valid key; pass the contents of an unencrypted PEM file, not its path"
        })?;
        builder.with_client_auth_cert(chain, key).map_err(|error| {
            format!("`Tls::client_certificate` is invalid ({error}); pass an X.509 v3 certificate and its own key")
        })
    }
}

/// Returns the provider for a program that has not installed a default one.
///
/// rustls 0.23.48 deprecates `ring` because it has no post-quantum key exchange. It stays our fallback, because the
/// NATS client is built with it too, and aws-lc-rs would add a large C library to every build. A program that wants
/// another provider installs that as the default.
// Not `expect`, because an application may have locked an older rustls.
#[allow(deprecated)]
pub(in crate::brokers) fn fallback_provider() -> CryptoProvider {
    ring::default_provider()
}

fn certificates(pem: &[u8], setting: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(format!(
            "`{setting}` has no valid certificate; pass the contents of a PEM file, not its path"
        )),
    }
}
