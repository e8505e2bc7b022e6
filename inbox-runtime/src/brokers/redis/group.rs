//! The Redis commands that one member of a consumer group sends.

use std::fmt;
use std::time::Duration;

use redis::aio::MultiplexedConnection as Connection;
use redis::{Cmd, RedisResult, Value, cmd};

use super::message::Entry;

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

/// Counts the entries that have left the stream, beyond those that the group has read. This is a script because both
/// numbers must be from the same moment. Redis does not always know `entries-read`.
const COUNT_LOST: &str = "
    local function named(fields)
        local all = {}
        for n = 1, #fields, 2 do all[fields[n]] = fields[n + 1] end
        return all
    end
    local stream = named(redis.call('XINFO', 'STREAM', KEYS[1]))
    for _, fields in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
        local group = named(fields)
        local read = group['entries-read'] or (group['last-delivered-id'] == '0-0' and 0)
        if group.name == ARGV[1] and read then
            return math.max(0, stream['entries-added'] - stream.length - read)
        end
    end
    return 0";

/// A consumer group, and this instance's name in it.
#[derive(Debug, Clone)]
pub(super) struct Group {
    pub(super) stream: String,
    pub(super) name: String,
    pub(super) consumer: String,
    /// How long an entry must be idle before another consumer may claim it.
    pub(super) lease: Duration,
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

    /// Returns a lower bound for the number of entries that were trimmed before the group read them.
    pub(super) async fn count_lost(&self, conn: &mut Connection) -> RedisResult<u64> {
        self.script(COUNT_LOST).query_async(conn).await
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
    pub(super) async fn read(
        &self,
        conn: &mut Connection,
        after: &str,
        count: usize,
        block: Duration,
    ) -> RedisResult<Vec<Entry>> {
        let streams: Option<((Value, Vec<Entry>),)> = cmd("XREADGROUP")
            .arg(("GROUP", &self.name, &self.consumer))
            .arg(("COUNT", count, "BLOCK", block.as_millis()))
            .arg(("STREAMS", &self.stream, after))
            .query_async(conn)
            .await?;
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
