//! Waits for the replicas that are online, and continues without those that have left.
//!
//! A planned failover looks like a replica that leaves. Sentinel promotes it without telling the old primary, which
//! accepts writes for about ten more seconds and then discards them. Before a write counts with fewer replicas, the
//! sentinels must therefore confirm the primary. If they are unknown, the write outwaits that time instead.

use std::time::Duration;

use inbox_core::adapter::SourceError;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::time::Instant;

use super::broker::Redis;
use super::server::{ServerInfo, is_denied};
use crate::log_limit::log_limited;

/// How long a confirmation of the primary lasts. Without it, a replica could join and be promoted between two writes.
const TRUST_FOR: Duration = Duration::from_secs(5);

/// After this time, a missing replica counts as removed on purpose, unless it was the last one.
const MISSED_FOR: Duration = Duration::from_hours(1);

/// What a publisher knows about the replicas.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    primary: Primary,
    /// The highest number of replicas that followed any primary, and when that was last seen.
    most: Option<(u32, Instant)>,
}

#[derive(Debug, Default)]
struct Primary {
    /// Its `master_replid`, which a failover or a restart changes.
    id: String,
    /// The number of replicas that a write waits for.
    required: u32,
    /// The offset of the last write that a replica missed. A frozen or loading replica is still listed as online, so
    /// only those that have reached this offset count.
    missed_offset: u64,
    /// When the sentinels or all replicas last showed that it is the primary.
    trusted_at: Option<Instant>,
}

impl Replicas {
    /// Takes note of `INFO replication`, and returns the number of replicas that follow the primary.
    fn observe(&mut self, info: &ServerInfo) -> u32 {
        let id = info.get("master_replid").unwrap_or_default();
        if self.primary.id != id {
            self.primary = Primary::default();
            id.clone_into(&mut self.primary.id);
        }
        let following = info.replicas_at(self.primary.missed_offset);
        self.primary.required = self.primary.required.max(following);
        let is_missed = |(most, seen_at): (u32, Instant)| {
            following < most && (following == 0 || seen_at.elapsed() < MISSED_FOR)
        };
        if !self.most.is_some_and(is_missed) {
            self.most = Some((following, Instant::now()));
        }
        following
    }

    fn most(&self) -> u32 {
        self.most.map_or(0, |(most, _)| most)
    }

    /// Describes the replicas that have left, if any.
    pub(super) fn shortage(&mut self, info: &ServerInfo) -> Option<String> {
        let (following, most) = (self.observe(info), self.most());
        (following < most).then(|| {
            format!(
                "only {following} of {most} Redis replicas are online, and messages are published without the others; \
                 restore them"
            )
        })
    }

    /// Waits for the replicas to have what `conn` wrote before it read `info`. Fails if the primary is being replaced.
    pub(super) async fn confirm(
        &mut self,
        broker: &Redis,
        conn: &mut MultiplexedConnection,
        info: &ServerInfo,
        confirm_timeout: Duration,
    ) -> Result<(), SourceError> {
        self.observe(info);
        let required = self.primary.required;
        let limit = confirm_timeout / if broker.service.is_some() { 10 } else { 2 };
        let found = match wait(conn, required, limit).await {
            Ok(found) => found,
            Err(error) if is_denied(&error) => return Ok(()),
            Err(error) => return Err(SourceError::new(format!("`WAIT` failed: {error}"))),
        };
        let trusted_at = self.primary.trusted_at;
        if found < required || trusted_at.is_none_or(|at| at.elapsed() > TRUST_FOR) {
            self.primary.trusted_at = None;
            broker.check_primary(conn).await?;
            self.primary.trusted_at = Some(Instant::now());
        } else if found >= self.most().max(1) {
            self.primary.trusted_at = Some(Instant::now());
        }
        if found < required {
            log_limited!(
                warn,
                (),
                "only {found} of {required} Redis replicas responded within {limit:?}; publishing without the others"
            );
            self.primary.required = found;
            self.primary.missed_offset = info.offset();
        }
        Ok(())
    }
}

/// Returns the number of replicas that have everything that `conn` wrote, once it reaches `count` or `limit` has passed.
pub(super) async fn wait(
    conn: &mut MultiplexedConnection,
    count: u32,
    limit: Duration,
) -> RedisResult<u32> {
    if count == 0 {
        return Ok(0);
    }
    // Zero would wait forever.
    let millis = limit.as_millis().clamp(1, u32::MAX.into());
    redis::cmd("WAIT")
        .arg((count, millis))
        .query_async(conn)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(primary: &str, offsets: &[u64]) -> ServerInfo {
        let lines = offsets.iter().enumerate().map(|(number, offset)| {
            format!("slave{number}:ip=::1,port=1,state=online,offset={offset},lag=0\r\n")
        });
        let syncing = "slave9:ip=::1,port=1,state=wait_bgsave,offset=0,lag=0";
        ServerInfo(format!(
            "{}{syncing}\r\nmaster_replid:{primary}\r\n",
            String::from_iter(lines)
        ))
    }

    #[test]
    fn a_replica_that_missed_a_write_counts_again_once_it_has_that() {
        let mut replicas = Replicas::default();
        assert_eq!(replicas.observe(&info("a", &[0, 5])), 2);
        replicas.primary.missed_offset = 7;
        assert_eq!(replicas.observe(&info("a", &[9, 5])), 1);
        assert_eq!(replicas.observe(&info("a", &[9, 7])), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_is_missed_for_an_hour_and_the_last_one_until_it_returns() {
        let mut replicas = Replicas::default();
        assert_eq!(replicas.shortage(&info("a", &[1, 1])), None);
        assert!(replicas.shortage(&info("b", &[1])).is_some());
        assert_eq!(replicas.primary.required, 1);
        tokio::time::advance(MISSED_FOR).await;
        assert_eq!(replicas.shortage(&info("b", &[1])), None);
        tokio::time::advance(MISSED_FOR).await;
        assert!(replicas.shortage(&info("b", &[])).is_some());
    }
}
