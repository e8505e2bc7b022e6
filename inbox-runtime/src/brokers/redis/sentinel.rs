//! Finds the primary with the client's Sentinel support.
//!
//! This happens only when a connection opens. A failover ends the old connections: the sentinels close them when they
//! demote the primary, and commands time out if it is frozen. A publisher must know sooner, and asks [`is_replaced`].

use std::collections::HashMap;
use std::io;

use redis::sentinel::{SentinelClientBuilder, SentinelServerType};
use redis::{ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisResult};

use crate::brokers::tls::Tls;

/// One sentinel's entry for a service in `SENTINEL MASTERS`.
pub(super) type View = HashMap<String, String>;

/// Returns `true` if the server with this `run_id` is being replaced as the primary, or has been.
///
/// The sentinel that leads a failover names the old primary until the end, with a flag. The others learn of it later,
/// and the highest epoch wins.
pub(super) fn is_replaced(views: &[View], run_id: &str) -> bool {
    let epoch = |view: &View| view.get("config-epoch")?.parse::<u64>().ok();
    let is_failing_over = |view: &View| {
        view.get("flags")
            .is_some_and(|it| it.contains("failover_in_progress"))
    };
    let naming_it = || {
        views
            .iter()
            .filter(|view| view.get("runid").is_some_and(|it| it == run_id))
    };
    naming_it().any(is_failing_over) || naming_it().map(epoch).max() < views.iter().map(epoch).max()
}

/// Returns the address of the primary of `service`. The client uses `login` to verify that server's role.
pub(super) async fn find_primary(
    sentinels: &[ConnectionInfo],
    service: &str,
    login: &RedisConnectionInfo,
    tls: Option<&Tls>,
) -> RedisResult<ConnectionAddr> {
    let addresses = sentinels.iter().map(|one| match one.addr().clone() {
        ConnectionAddr::Tcp(host, port) if tls.is_some() => ConnectionAddr::TcpTls {
            host,
            port,
            insecure: false,
            tls_params: None,
        },
        address => address,
    });
    let mut client = SentinelClientBuilder::new(addresses, service, SentinelServerType::Master)?;
    let sentinel_login = sentinels.first().map(ConnectionInfo::redis_settings);
    if let Some(user) = sentinel_login.and_then(RedisConnectionInfo::username) {
        client = client.set_client_to_sentinel_username(user);
    }
    if let Some(password) = sentinel_login.and_then(RedisConnectionInfo::password) {
        client = client.set_client_to_sentinel_password(password);
    }
    if let Some(user) = login.username() {
        client = client.set_client_to_redis_username(user);
    }
    if let Some(password) = login.password() {
        client = client.set_client_to_redis_password(password);
    }
    #[cfg(feature = "tls")]
    if let Some(tls) = tls {
        client = encrypted(client, tls);
    }
    let primary = client.build()?.async_get_client().await.map_err(|error| {
        io::Error::other(format!(
            "found no usable primary named `{service}`: {error}"
        ))
    })?;
    Ok(primary.get_connection_info().addr().clone())
}

#[cfg(feature = "tls")]
fn encrypted(client: SentinelClientBuilder, tls: &Tls) -> SentinelClientBuilder {
    // redis 1.8 takes no provider, and panics if the program has two and no default. This keeps an existing default.
    let _ = crate::brokers::tls::client::fallback_provider().install_default();
    let certificates = redis::TlsCertificates {
        root_cert: tls.ca.clone(),
        client_tls: tls.identity.clone().map(|identity| redis::ClientTlsConfig {
            client_cert: identity.chain,
            client_key: identity.key,
        }),
    };
    client
        .set_client_to_sentinel_tls_mode(redis::TlsMode::Secure)
        .set_client_to_sentinel_certificates(certificates.clone())
        .set_client_to_redis_tls_mode(redis::TlsMode::Secure)
        .set_client_to_redis_certificates(certificates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_is_replaced_from_the_start_of_a_failover() {
        let view = |(run_id, epoch, flags): (&str, &str, &str)| {
            let fields = [("runid", run_id), ("config-epoch", epoch), ("flags", flags)];
            View::from(fields.map(|(name, value)| (name.to_owned(), value.to_owned())))
        };
        let (before, after) = (("old", "9", "master"), ("new", "10", "master"));
        let leading = ("old", "10", "master,failover_in_progress");
        for (views, expected) in [
            ([before, before], [false, true]),
            ([before, leading], [true, true]),
            ([after, leading], [true, false]),
            ([before, after], [true, false]),
        ] {
            let replaced = ["old", "new"].map(|server| is_replaced(&views.map(view), server));
            assert_eq!(replaced, expected, "{views:?}");
        }
        assert!(!is_replaced(&[], "old"));
    }
}
