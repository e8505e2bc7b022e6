//! Checks the server's version, eviction, persistence and replicas. Uses `INFO`, as managed servers forbid `CONFIG`.

use inbox_core::adapter::BrokerInfo;
use redis::RedisError;

const HIDDEN: &str = "`INFO` is denied or does not report it";

pub(super) struct ServerInfo(pub(super) String);

impl ServerInfo {
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// Returns `true` if writes go to disk. Upstash has no append-only file, but persists every write.
    pub(super) fn is_persistent(&self) -> Option<bool> {
        let by_host = self.get("upstash_version").and(Some(true));
        by_host.or(self.get("aof_enabled").map(|it| it != "0"))
    }

    /// Returns the position of the primary's last write in the replication stream.
    pub(super) fn offset(&self) -> u64 {
        let offset = self.get("master_repl_offset");
        offset.and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    /// Counts the replicas that are online and have acknowledged `offset`.
    pub(super) fn replicas_at(&self, offset: u64) -> u32 {
        let has_reached = |line: &&str| {
            let get = |name| line.split(',').find_map(|field| field.strip_prefix(name));
            let reached = get("offset=").and_then(|it| it.parse().ok()).unwrap_or(0);
            line.starts_with("slave") && get("state=") == Some("online") && offset <= reached
        };
        u32::try_from(self.0.lines().filter(has_reached).count()).unwrap_or(u32::MAX)
    }

    pub(super) fn check(&self, mut info: BrokerInfo) -> BrokerInfo {
        for (field, requirement) in [
            ("redis_version", "that Redis is version 7 or newer"),
            (
                "maxmemory_policy",
                "that `maxmemory-policy` is `noeviction`",
            ),
        ] {
            if self.get(field).is_none() {
                info = info.not_checked(requirement, HIDDEN);
            }
        }
        if self.is_persistent().is_none() {
            info = info.not_checked("that `appendonly` is `yes`", HIDDEN);
        }
        info.problems(self.problem())
            .warnings(self.eviction_warning())
            .warnings(self.persistence_warning())
    }

    /// Before Redis 7, a group does not count the entries that it has read, and `XCLAIM` keeps trimmed ones pending.
    fn problem(&self) -> Option<String> {
        let version = self.get("redis_version")?;
        let major: u32 = version.split('.').next()?.parse().ok()?;
        (major < 7).then(|| format!("Redis {version} is too old; use Redis 7 or newer, or Valkey"))
    }

    fn eviction_warning(&self) -> Option<String> {
        let policy = self.get("maxmemory_policy")?;
        // The `volatile-*` policies only evict keys that have an expiry.
        (policy.starts_with("allkeys") && self.get("maxmemory") != Some("0")).then(|| {
            format!(
                "`maxmemory-policy` is `{policy}`, so Redis can evict the stream with its unprocessed entries; set it \
                 to `noeviction`"
            )
        })
    }

    /// This is Redis's default. It is no refusal, because some managed services are durable in another way.
    fn persistence_warning(&self) -> Option<String> {
        (!self.is_persistent()?).then(|| {
            "`appendonly` is `no`, so a crash of Redis loses the unprocessed entries that were added since its last \
             snapshot; set it to `yes`, or if your host does not allow that, have it fail over to a replica"
                .to_owned()
        })
    }
}

/// Returns `true` if the user lacks the permission for a command, or the server lacks the command.
pub(super) fn is_denied(error: &RedisError) -> bool {
    match error.code() {
        Some("NOPERM") => true,
        // A primary that has been demoted responds to `WAIT` with this code too.
        Some("ERR") => !error.to_string().contains("replica instances"),
        _ => false,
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
            let findings = (info.problem().is_some(), info.eviction_warning().is_some());
            assert_eq!(findings, found, "{}", info.0);
        }
    }
}
