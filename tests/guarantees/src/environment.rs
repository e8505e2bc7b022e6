//! Server addresses, and unique names that isolate tests on a shared server.

use std::sync::atomic::{AtomicU64, Ordering};

/// Returns an environment variable that `tests/run` sets.
///
/// # Panics
///
/// Panics if the variable is missing, so that a test without its server fails.
#[must_use]
#[cfg(any(feature = "servers", test))]
#[cfg_attr(not(feature = "servers"), expect(unreachable_pub))]
pub fn environment(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| {
        panic!("{name} is not set: run the tests with `tests/run`, which starts the servers")
    })
}

/// Returns a name that no other test uses.
#[must_use]
pub fn unique(prefix: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    format!(
        "{prefix}_{}_{}_{number}",
        std::process::id(),
        now.as_nanos() % 1_000_000_000
    )
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::environment;

    #[test]
    #[cfg_attr(
        not(feature = "servers"),
        ignore = "tests that need a server or the pinned compiler were not built; run `tests/run` for those"
    )]
    fn every_server_is_reachable() {
        let variables = include_str!("../../servers/compose.env").lines();
        for (name, _) in variables.filter_map(|line| line.split_once('=')) {
            let url = environment(name);
            let address = url.split(['/', '@']).rfind(|part| part.contains(':'));
            if let Err(error) = TcpStream::connect(address.unwrap_or(&url)) {
                panic!("{name}={url} is not reachable: {error}");
            }
        }
    }
}
