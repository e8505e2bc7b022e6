//! Lets one assignment at a time read a stream whose order matters.
//!
//! The turn is a consumer in the group that has no entries, so it needs no further key or permission. Its idle time is
//! the lease. Whoever takes the turn first claims all pending entries, in order, and `group.rs` reads new ones only while
//! the turn exists. A reader that has lost it can therefore only repeat entries that its successor also has.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use redis::RedisResult;
use redis::aio::MultiplexedConnection as Connection;

use super::group::Group;

/// How long the others wait for a reader that has died, unless the entries' lease is shorter.
const LEASE: Duration = Duration::from_secs(6);

/// Other versions find the turns by this start of their names.
const PREFIX: &str = "inbox:reader:";

/// Renews the turn, or with `1` takes it if no other is alive. Reading a consumer's history creates it, and resets its
/// idle time.
const HOLD: &str = "
    local stream, group, own, prefix, lease, may_take = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5] == '1'
    local has_turn, expired = false, {}
    for _, fields in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
        local consumer = {}
        for n = 1, #fields, 2 do consumer[fields[n]] = fields[n + 1] end
        if consumer.name == own then
            has_turn = true
        elseif consumer.name:sub(1, #prefix) == prefix then
            if consumer.idle <= tonumber(lease) then return 0 end
            table.insert(expired, consumer.name)
        end
    end
    if not (has_turn or may_take) then return 0 end
    for _, name in ipairs(expired) do redis.call('XGROUP', 'DELCONSUMER', stream, group, name) end
    redis.call('XREADGROUP', 'GROUP', group, own, 'COUNT', 1, 'STREAMS', stream, '0')
    return 1";

pub(super) struct Turn {
    pub(super) name: String,
    pub(super) lease: Duration,
    is_held: AtomicBool,
}

impl Turn {
    pub(super) fn new(group: &Group) -> Self {
        Self {
            name: format!("{PREFIX}{:016x}", fastrand::u64(..)),
            lease: group.lease.min(LEASE),
            is_held: AtomicBool::new(false),
        }
    }

    /// Returns `false` if another reader has the turn.
    pub(super) async fn take(&self, group: &Group, conn: &mut Connection) -> RedisResult<bool> {
        let is_held = self.hold(group, conn, true).await?;
        self.is_held.store(is_held, Relaxed);
        Ok(is_held)
    }

    /// Returns `false` if this reader had the turn, and has lost it.
    pub(super) async fn renew(&self, group: &Group, conn: &mut Connection) -> RedisResult<bool> {
        // It may be released during the request.
        Ok(!self.is_held.load(Relaxed)
            || self.hold(group, conn, false).await?
            || !self.is_held.load(Relaxed))
    }

    /// Gives up the turn. If that fails, it expires.
    pub(super) async fn release(&self, group: &Group, conn: &mut Connection) {
        // A `take` that was cancelled may have succeeded too.
        self.is_held.store(false, Relaxed);
        let delete = ("DELCONSUMER", &group.stream, &group.name, &self.name);
        let _ = redis::cmd("XGROUP").arg(delete).exec_async(conn).await;
    }

    async fn hold(
        &self,
        group: &Group,
        conn: &mut Connection,
        may_take: bool,
    ) -> RedisResult<bool> {
        let mut script = group.script(HOLD);
        script.arg((&self.name, PREFIX, self.lease.as_millis(), may_take));
        script.query_async(conn).await
    }
}
