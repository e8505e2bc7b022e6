//! Checks the server's version and eviction policy. Uses `INFO`, because managed servers forbid `CONFIG`.

pub(super) struct ServerInfo(pub(super) String);

impl ServerInfo {
    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// Before Redis 7, `XAUTOCLAIM` does not return the ids of trimmed entries.
    pub(super) fn problem(&self) -> Option<String> {
        let version = self.get("redis_version")?;
        let major: u32 = version.split('.').next()?.parse().ok()?;
        (major < 7).then(|| format!("Redis {version} is too old; use Redis 7 or newer, or Valkey"))
    }

    pub(super) fn warning(&self) -> Option<String> {
        let Some(policy) = self.get("maxmemory_policy") else {
            return Some(
                "cannot read Redis's `maxmemory-policy`; allow `INFO`, or make sure that it is `noeviction`"
                    .to_owned(),
            );
        };
        // The `volatile-*` policies only evict keys that have an expiry.
        (policy.starts_with("allkeys") && self.get("maxmemory") != Some("0")).then(|| {
            format!(
                "`maxmemory-policy` is `{policy}`, so Redis can evict the stream with its unprocessed entries; set it \
                 to `noeviction`"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_servers_are_rejected_and_eviction_is_warned_of() {
        for (version, limit, policy, found) in [
            ("7.0.15", 9, "noeviction", (false, false)),
            ("10.0.0", 9, "volatile-lru", (false, false)),
            ("7.2.4", 0, "allkeys-lru", (false, false)),
            ("7.2.4", 9, "allkeys-lfu", (false, true)),
            ("6.2.1", 9, "noeviction", (true, false)),
        ] {
            let info = ServerInfo(format!(
                "redis_version:{version}\r\nmaxmemory_policy:{policy}\r\nmaxmemory:{limit}\r\n"
            ));
            let findings = (info.problem().is_some(), info.warning().is_some());
            assert_eq!(findings, found, "{}", info.0);
        }
    }
}
