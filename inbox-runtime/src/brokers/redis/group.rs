//! The Redis commands that one member of a consumer group sends.

use std::fmt;
use std::time::Duration;

use inbox_core::adapter::Gap;
use redis::aio::MultiplexedConnection as Connection;
use redis::{Cmd, RedisResult, Value, cmd};

use super::message::Entry;
use crate::brokers::common::{Skipped, deleted_unread};

/// The id before all entries.
pub(super) const START: &str = "0-0";

/// Sets the idle time of entries, and returns the ids of trimmed ones. This is a script because `XCLAIM` alone would
/// take back entries that another consumer has claimed in the meantime.
const SET_IDLE: &str = "
    local stream, group, consumer, idle, trimmed = KEYS[1], ARGV[1], ARGV[2], ARGV[3], {}
    for n = 4, #ARGV do
        local id = ARGV[n]
        if #redis.call('XPENDING', stream, group, id, id, 1, consumer) == 1
            and #redis.call('XCLAIM', stream, group, consumer, 0, id, 'IDLE', idle, 'JUSTID') == 0 then
            table.insert(trimmed, id)
        end
    end
    return trimmed";

/// Deletes idle consumers that have no pending entries. This is a script because an entry read between the check and
/// the deletion would be lost. A consumer that is still alive is recreated by its next read.
const DELETE_IDLE_CONSUMERS: &str = "
    for _, fields in ipairs(redis.call('XINFO', 'CONSUMERS', KEYS[1], ARGV[1])) do
        local consumer = {}
        for n = 1, #fields, 2 do consumer[fields[n]] = fields[n + 1] end
        if consumer.pending == 0 and consumer.idle > tonumber(ARGV[2]) then
            redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], consumer.name)
        end
    end";

/// Returns how many entries were trimmed unread and how many have left the stream, or nil if the group has no gap. This
/// is a script because all numbers must be from the same moment.
///
/// It also corrects the group's `entries-read`. Redis leaves that unset for a new group, and Redis 7.0 does not add the
/// entries that a read skips, so that every later trim would look like a loss. A gap is added only if a read follows.
/// `SETID` gets the id that the group already has, so it cannot skip an entry.
const FIND_GAP: &str = "
    local key, name, read_follows = KEYS[1], ARGV[1], ARGV[2] == '1'
    local function named(fields)
        local all = {}
        for n = 1, #fields, 2 do all[fields[n]] = fields[n + 1] end
        return all
    end
    local stream, group = named(redis.call('XINFO', 'STREAM', key)), nil
    for _, fields in ipairs(redis.call('XINFO', 'GROUPS', key)) do
        if named(fields).name == name then group = named(fields) end
    end
    if not group then return nil end
    local last, read = group['last-delivered-id'], group['entries-read']
    local removed = stream['entries-added'] - stream.length
    local function correct(count)
        if count ~= read then redis.call('XGROUP', 'SETID', key, name, last, 'ENTRIESREAD', count) end
    end
    if last == stream['last-generated-id'] then return correct(stream['entries-added']) end
    if (read and read >= removed) or next(redis.call('XRANGE', key, '-', last, 'COUNT', 1)) then return nil end
    if not read or (read_follows and stream.length > 0) then correct(removed) end
    return read and {removed - read, removed}";

/// Returns the number of unread and pending entries, or nil if the lag is unknown, as after `XDEL` of an unread
/// entry. In Redis 7.0, the lag includes entries that were trimmed unread, so the stream's length limits the result.
const COUNT_UNACKNOWLEDGED: &str = "
    for _, fields in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
        local group = {}
        for n = 1, #fields, 2 do group[fields[n]] = fields[n + 1] end
        if group.name == ARGV[1] and group.lag and group.lag >= 0 then
            return math.min(group.lag + group.pending, redis.call('XLEN', KEYS[1]))
        end
    end";

/// A consumer group, and this instance's name in it.
#[derive(Debug, Clone)]
pub(super) struct Group {
    pub(super) stream: String,
    pub(super) name: String,
    pub(super) consumer: String,
    /// How long an entry must be idle before another consumer may claim it.
    pub(super) lease: Duration,
    pub(super) skipped: Skipped,
}

impl Group {
    fn command(&self, name: &str) -> Cmd {
        let mut command = cmd(name);
        command.arg(&self.stream).arg(&self.name);
        command
    }

    fn script(&self, text: &str) -> Cmd {
        let mut command = cmd("EVAL");
        command.arg((text, 1, &self.stream, &self.name));
        command
    }

    pub(super) async fn exists(&self, conn: &mut Connection) -> RedisResult<bool> {
        match self.command("XPENDING").exec_async(conn).await {
            Err(error) if error.code() == Some("NOGROUP") => Ok(false),
            response => response.map(|()| true),
        }
    }

    pub(super) async fn oldest(&self, conn: &mut Connection) -> RedisResult<Option<Entry>> {
        let range = (&self.stream, "-", "+", "COUNT", 1);
        let mut entries: Vec<Entry> = cmd("XRANGE").arg(range).query_async(conn).await?;
        Ok(entries.pop())
    }

    pub(super) async fn unacknowledged(&self, conn: &mut Connection) -> RedisResult<Option<u64>> {
        self.script(COUNT_UNACKNOWLEDGED).query_async(conn).await
    }

    /// Looks for entries that were trimmed before the group read them.
    pub(super) async fn find_gap(&self, conn: &mut Connection) -> RedisResult<Option<Gap>> {
        if !self.exists(conn).await? {
            return Ok(None);
        }
        let found = self.script(FIND_GAP).arg(false).query_async(conn).await?;
        Ok(self.gap(found))
    }

    fn gap(&self, found: Option<(i64, i64)>) -> Option<Gap> {
        found.map(|(count, end)| deleted_unread(self.to_string(), count, end))
    }

    /// Creates the stream and group if they are missing, and deletes idle consumers.
    pub(super) async fn join(&self, conn: &mut Connection) -> RedisResult<()> {
        // A server that is out of memory rejects `CREATE` even if the group exists.
        if !self.exists(conn).await? {
            let create = ("CREATE", &self.stream, &self.name, START, "MKSTREAM");
            match cmd("XGROUP").arg(create).exec_async(conn).await {
                Err(error) if error.code() == Some("BUSYGROUP") => {}
                response => response?,
            }
        }
        let lease = self.lease.as_millis();
        self.script(DELETE_IDLE_CONSUMERS)
            .arg(lease)
            .exec_async(conn)
            .await
    }

    /// Reads this consumer's pending entries `after` an id. If `after` is `>`, waits up to `block` for new entries.
    ///
    /// If the group `may_lag`, the same round trip first looks for a gap, which the read would pass without a trace.
    pub(super) async fn read(
        &self,
        conn: &mut Connection,
        after: &str,
        count: usize,
        block: Duration,
        may_lag: bool,
    ) -> RedisResult<Vec<Entry>> {
        let mut read = cmd("XREADGROUP");
        read.arg(("GROUP", &self.name, &self.consumer))
            .arg(("COUNT", count, "BLOCK", block.as_millis()))
            .arg(("STREAMS", &self.stream, after));
        let streams: Option<((Value, Vec<Entry>),)> = if may_lag {
            let mut pipeline = redis::pipe();
            pipeline.add_command(self.script(FIND_GAP)).arg(true);
            pipeline.add_command(read).ignore_errors();
            let (found, streams): (RedisResult<_>, RedisResult<_>) =
                pipeline.query_async(conn).await?;
            // A failed check must not stop the consumer. `find_gap` runs the same script, and reports its errors.
            if let Some(gap) = self.gap(found.ok().flatten()) {
                self.skipped.add(gap);
            }
            streams?
        } else {
            read.query_async(conn).await?
        };
        Ok(streams.map_or_else(Vec::new, |((_, entries),)| entries))
    }

    /// Claims entries with expired leases. Also returns the next cursor, which is [`START`] when the scan is complete.
    pub(super) async fn claim(
        &self,
        conn: &mut Connection,
        from: &str,
        count: usize,
    ) -> RedisResult<(String, Vec<Entry>)> {
        let (next, entries, trimmed): (_, _, Vec<String>) = self
            .command("XAUTOCLAIM")
            .arg((&self.consumer, self.lease.as_millis(), from, "COUNT", count))
            .query_async(conn)
            .await?;
        self.report(&trimmed);
        Ok((next, entries))
    }

    /// Prepares redelivered entries: acks and logs the trimmed ones, and sets the delivery count of the others.
    pub(super) async fn recover(
        &self,
        conn: &mut Connection,
        mut entries: Vec<Entry>,
    ) -> RedisResult<Vec<Entry>> {
        let trimmed = entries.extract_if(.., |entry| entry.is_trimmed());
        let trimmed: Vec<_> = trimmed.map(|entry| entry.id).collect();
        self.report(&trimmed);
        self.ack(conn, &trimmed).await?;
        if entries.is_empty() {
            return Ok(entries);
        }
        let mut pipeline = redis::pipe();
        for Entry { id, .. } in &entries {
            pipeline
                .add_command(self.command("XPENDING"))
                .arg((id, id, 1));
        }
        let pending: Vec<Vec<(Value, Value, Value, u64)>> = pipeline.query_async(conn).await?;
        let counted = entries
            .into_iter()
            .zip(pending)
            .filter_map(|(mut entry, pending)| {
                // The entry is no longer pending if its previous owner just acked it.
                let (.., deliveries) = pending.first()?;
                entry.earlier_deliveries =
                    deliveries.saturating_sub(1).try_into().unwrap_or(u32::MAX);
                Some(entry)
            });
        Ok(counted.collect())
    }

    pub(super) async fn ack(&self, conn: &mut Connection, ids: &[String]) -> RedisResult<()> {
        if ids.is_empty() {
            return Ok(());
        }
        self.command("XACK").arg(ids).exec_async(conn).await
    }

    /// Sets the idle time of the entries that this consumer still owns. Zero renews a lease; `self.lease` expires it.
    pub(super) async fn set_idle(
        &self,
        conn: &mut Connection,
        ids: &[String],
        idle: Duration,
    ) -> RedisResult<()> {
        let trimmed: Vec<String> = self
            .script(SET_IDLE)
            .arg((&self.consumer, idle.as_millis(), ids))
            .query_async(conn)
            .await?;
        self.report(&trimmed);
        Ok(())
    }

    fn report(&self, trimmed: &[String]) {
        if !trimmed.is_empty() {
            tracing::error!(
                stream = self.stream,
                group = self.name,
                entries = ?trimmed,
                "pending entries are missing from the stream, and are lost unless they are still in flight; only trim \
                 entries that every group has acked"
            );
        }
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the group `{}` of the Redis stream `{}`",
            self.name, self.stream
        )
    }
}
