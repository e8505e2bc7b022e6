//! What is wrong or risky about a server, by its answer to `INFO`: managed servers forbid `CONFIG`.

pub(super) struct ServerInfo(pub(super) String);

impl ServerInfo {
    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// Before version 7, `XAUTOCLAIM` does not name the entries that were trimmed.
    pub(super) fn problem(&self) -> Option<String> {
        let version = self.get("redis_version")?;
        let major: u32 = version.split('.').next()?.parse().ok()?;
        (major < 7).then(|| format!("Redis {version} is too old: use Redis 7 or newer, or Valkey"))
    }

    pub(super) fn warning(&self) -> Option<String> {
        let Some(policy) = self.get("maxmemory_policy") else {
            return Some("Redis does not tell its `maxmemory-policy`: allow `INFO`, or see to it that it is `noeviction`".to_owned());
        };
        // The `volatile-*` policies take only keys that are set to expire anyway.
        (policy.starts_with("allkeys") && self.get("maxmemory") != Some("0")).then(|| {
            format!(
                "with the `maxmemory-policy` `{policy}`, Redis can evict the stream with all that is not processed yet: \
                 set it to `noeviction`"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_servers_are_refused_and_eviction_is_warned_of() {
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
