//! The Redis commands that one member of a consumer group sends.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::adapter::Gap;
use redis::aio::MultiplexedConnection as Connection;
use redis::{Cmd, RedisResult, Value, cmd};

use super::message::Entry;
use crate::brokers::common::{Skipped, deleted_unread};

/// The id before all entries.
pub(super) const START: &str = "0-0";

/// Sets the idle time of entries. This is a script because `XCLAIM` alone would take back entries that another consumer
/// has claimed in the meantime. It would also forget a trimmed entry, which is lost if this process now crashes.
const SET_IDLE: &str = "
    local stream, group, consumer, idle = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
    for n = 4, #ARGV do
        local id = ARGV[n]
        if #redis.call('XPENDING', stream, group, id, id, 1, consumer) == 1
            and #redis.call('XRANGE', stream, id, id) == 1 then
            redis.call('XCLAIM', stream, group, consumer, 0, id, 'IDLE', idle, 'JUSTID')
        end
    end";

/// Claims those of the given entries that have been idle long enough, and returns them with the number of trimmed ones.
/// `XAUTOCLAIM` would also drop the trimmed entries that are still in flight, and then nothing would prove a loss.
const CLAIM: &str = "
    local stream, group, consumer, idle, entries, trimmed = KEYS[1], ARGV[1], ARGV[2], ARGV[3], {}, 0
    for n = 4, #ARGV do
        local id = ARGV[n]
        if #redis.call('XPENDING', stream, group, 'IDLE', idle, id, id, 1) == 1 then
            local entry = redis.call('XCLAIM', stream, group, consumer, 0, id)[1]
            if entry then table.insert(entries, entry) else trimmed = trimmed + 1 end
        end
    end
    return {entries, trimmed}";

/// Counts the pending entries, up to 1,000, that were trimmed and whose lease has expired.
const COUNT_TRIMMED: &str = "
    local first = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)[1]
    return #redis.call('XPENDING', KEYS[1], ARGV[1], 'IDLE', ARGV[2], '-', first and '(' .. first[1] or '+', 1000)";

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

/// Returns the group's last id, how many entries were trimmed unread, and how many have left the stream. This is a
/// script because all numbers must be from the same moment.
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
    local unread = 0
    if last == stream['last-generated-id'] then
        correct(stream['entries-added'])
    elseif not (read and read >= removed) and not next(redis.call('XRANGE', key, '-', last, 'COUNT', 1)) then
        if not read or (read_follows and stream.length > 0) then correct(removed) end
        if read then unread = removed - read end
    end
    return {last, unread, removed}";

/// Reads new entries. This is a script because a read cannot be undone: it must not happen after this reader has lost
/// its turn, nor after the group was moved back, until the inbox has checked the new position.
const READ_NEW: &str = "
    local stream, group, consumer, count, seen, turn = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
    local function find(name, ...)
        for _, fields in ipairs(redis.call('XINFO', ...)) do
            local one = {}
            for n = 1, #fields, 2 do one[fields[n]] = fields[n + 1] end
            if one.name == name then return one end
        end
    end
    local function padded(id)
        return (id:gsub('%d+', function(part) return string.rep('0', 20 - #part) .. part end))
    end
    local state = find(group, 'GROUPS', stream)
    if state and padded(state['last-delivered-id']) < padded(seen) then
        return redis.error_reply('ERR the group was moved back')
    end
    if turn ~= '' and not find(turn, 'CONSUMERS', stream, group) then
        return redis.error_reply('ERR another process has taken over')
    end
    return redis.call('XREADGROUP', 'GROUP', group, consumer, 'COUNT', count, 'STREAMS', stream, '>')";

/// The result of [`FIND_GAP`], which is `None` if the group does not exist.
type Position = Option<(String, i64, i64)>;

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

    pub(super) fn script(&self, text: &str) -> Cmd {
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

    /// Describes how to create the group, if it is missing and the stream has an entry from before `cutoff`.
    pub(super) async fn old_history(
        &self,
        conn: &mut Connection,
        cutoff: SystemTime,
    ) -> RedisResult<Option<String>> {
        if self.exists(conn).await? {
            return Ok(None);
        }
        // An entry's id begins with its time.
        let cutoff = cutoff
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis();
        let range = (&self.stream, "-", cutoff.saturating_sub(1), "COUNT", 1);
        let older: Vec<Entry> = cmd("XRANGE").arg(range).query_async(conn).await?;
        let Self { stream, name, .. } = self;
        Ok((!older.is_empty()).then(|| {
            // The purge would overtake any position that we suggest, and the source accepts every group that exists.
            format!(
                "{self} does not exist; create it with `XGROUP CREATE {stream} {name} START`, where START is the id \
                 of the last processed entry, `$` (the end) or `0` (the start)"
            )
        }))
    }

    pub(super) async fn unacknowledged(&self, conn: &mut Connection) -> RedisResult<Option<u64>> {
        self.script(COUNT_UNACKNOWLEDGED).query_async(conn).await
    }

    /// Looks for entries that were trimmed before the group read them, or while they were pending.
    pub(super) async fn find_gap(&self, conn: &mut Connection) -> RedisResult<Option<Gap>> {
        if !self.exists(conn).await? {
            return Ok(None);
        }
        let mut counting = self.script(COUNT_TRIMMED);
        counting.arg(self.lease.as_millis());
        let pending = counting.query_async(conn).await?;
        let Some((_, unread, removed)) = self.position(conn).await? else {
            return Ok(None);
        };
        let gaps = [self.unread(unread, removed), self.trimmed(pending, removed)];
        Ok(self.skipped.all_but_first(gaps.into_iter().flatten()))
    }

    async fn position(&self, conn: &mut Connection) -> RedisResult<Position> {
        self.script(FIND_GAP).arg(false).query_async(conn).await
    }

    fn unread(&self, count: i64, removed: i64) -> Option<Gap> {
        (count > 0).then(|| deleted_unread(self.to_string(), count, removed))
    }

    fn trimmed(&self, count: i64, removed: i64) -> Option<Gap> {
        (count > 0).then(|| {
            let description = format!(
                "entries were trimmed while they were pending in {self} ({count} at the latest check); trim only \
                 entries that every group has acked, and have the producer resend them (see \"Resending messages\" in \
                 the guide)"
            );
            Gap::new(format!("the pending entries of {self}"), removed, description)
        })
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

    /// Reads this consumer's pending entries `after` an id.
    pub(super) async fn read_pending(
        &self,
        conn: &mut Connection,
        after: &str,
        count: usize,
    ) -> RedisResult<Vec<Entry>> {
        cmd("XREADGROUP")
            .arg(("GROUP", &self.name, &self.consumer, "COUNT", count))
            .arg(("STREAMS", &self.stream, after))
            .query_async(conn)
            .await
            .map(entries_of)
    }

    /// Reads new entries, and returns them with the group's last id. With `wait`, it first waits for that long until
    /// the stream has an entry after that id. Fails if the group is behind the id that this reader has `seen`.
    ///
    /// A read passes a gap without a trace, so the same round trip looks for one just before. That is why the read
    /// itself must not block.
    pub(super) async fn read_new(
        &self,
        conn: &mut Connection,
        count: usize,
        wait: Option<(&str, Duration)>,
        seen: &str,
        turn: Option<&str>,
    ) -> RedisResult<(Vec<Entry>, String)> {
        let mut pipeline = redis::pipe();
        match wait {
            Some((after, limit)) => pipeline
                .cmd("XREAD")
                .arg(("COUNT", 1, "BLOCK", limit.as_millis()))
                .arg(("STREAMS", &self.stream, after)),
            // This only keeps the shape of the response. A user with `+@stream` may not send `PING`.
            None => pipeline.cmd("XLEN").arg(&self.stream),
        };
        pipeline.add_command(self.script(FIND_GAP)).arg(true);
        pipeline.add_command(self.script(READ_NEW));
        pipeline
            .arg((&self.consumer, count, seen, turn.unwrap_or_default()))
            .ignore_errors();
        let (waited, position, read): (RedisResult<Value>, RedisResult<Position>, RedisResult<_>) =
            pipeline.query_async(conn).await?;
        // A failed check must not stop the consumer. `find_gap` runs the same script, and reports its errors.
        let (last, unread, removed) = position.ok().flatten().unwrap_or(("$".to_owned(), 0, 0));
        self.skipped.add_all(self.unread(unread, removed));
        let entries = entries_of(read?);
        if entries.is_empty() {
            waited?;
        }
        let last = entries.last().map_or(last, |entry| entry.id.clone());
        Ok((entries, last))
    }

    /// Returns the ids of the entries that have been `idle` for that long, `after` an id.
    pub(super) async fn pending(
        &self,
        conn: &mut Connection,
        after: &str,
        count: usize,
        idle: Duration,
    ) -> RedisResult<Vec<String>> {
        let pending: Vec<(String, Value, Value, Value)> = self
            .command("XPENDING")
            .arg(("IDLE", idle.as_millis(), format!("({after}"), "+", count))
            .query_async(conn)
            .await?;
        Ok(pending.into_iter().map(|(id, ..)| id).collect())
    }

    /// Claims the entries that have been `idle` for that long, and reports the trimmed ones as a gap.
    pub(super) async fn claim(
        &self,
        conn: &mut Connection,
        ids: &[String],
        idle: Duration,
    ) -> RedisResult<Vec<Entry>> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let mut claim = self.script(CLAIM);
        claim.arg((&self.consumer, idle.as_millis(), ids));
        let (entries, trimmed) = claim.query_async(conn).await?;
        if trimmed > 0 {
            let position = self.position(conn).await.ok().flatten();
            let removed = position.map_or(0, |(.., removed)| removed);
            self.skipped.add_all(self.trimmed(trimmed, removed));
        }
        Ok(entries)
    }

    /// Prepares redelivered entries: reports the trimmed ones, and sets the delivery count of the others.
    pub(super) async fn recover(
        &self,
        conn: &mut Connection,
        mut entries: Vec<Entry>,
    ) -> RedisResult<Vec<Entry>> {
        let trimmed = entries.extract_if(.., |entry| entry.is_trimmed());
        let trimmed: Vec<_> = trimmed.map(|entry| entry.id).collect();
        self.claim(conn, &trimmed, Duration::ZERO).await?;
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
        self.script(SET_IDLE)
            .arg((&self.consumer, idle.as_millis(), ids))
            .exec_async(conn)
            .await
    }
}

fn entries_of(streams: Option<((Value, Vec<Entry>),)>) -> Vec<Entry> {
    streams.map_or_else(Vec::new, |((_, entries),)| entries)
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
