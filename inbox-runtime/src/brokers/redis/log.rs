//! The group's position, and samples of the entries around it. An offset has both parts of an entry's id.

use std::ops::Range;

use async_trait::async_trait;
use inbox_core::Envelope;
use inbox_core::adapter::{Log, LogPosition, SourceError};
use redis::cmd;

use super::message::Entry;
use super::source::{RESPONSE_TIMEOUT, RedisSource};

/// Returns the stream's last id, the group's last id, and its first pending one. A missing group starts at the beginning.
const POSITION: &str = "
    local function named(fields)
        local all = {}
        for n = 1, #fields, 2 do all[fields[n]] = fields[n + 1] end
        return all
    end
    local stream = redis.pcall('XINFO', 'STREAM', KEYS[1])
    if stream.err then return {'0-0', '0-0', false} end
    local last = named(stream)['last-generated-id']
    for _, fields in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
        local group = named(fields)
        if group.name == ARGV[1] then
            return {last, group['last-delivered-id'], redis.call('XPENDING', KEYS[1], ARGV[1])[2]}
        end
    end
    return {last, '0-0', false}";

#[async_trait]
impl Log for RedisSource {
    async fn positions(&self) -> Result<Vec<LogPosition>, SourceError> {
        let mut conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let found = self.group.script(POSITION).query_async(&mut conn).await;
        let (last, delivered, pending): (String, String, Option<String>) =
            found.map_err(|it| self.failed(&it))?;
        let [end, unread] = [last, delivered].map(|id| offset(&id).saturating_add(1));
        let next = pending.map_or(unread, |id| offset(&id).min(unread));
        Ok(vec![LogPosition::new(
            &self.group.stream,
            next.min(end),
            end,
        )])
    }

    async fn sample(
        &self,
        ranges: &[(String, Range<u128>)],
        limit: usize,
    ) -> Result<Vec<Vec<Envelope>>, SourceError> {
        let mut conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let (stream, mut samples) = (&self.group.stream, Vec::new());
        for (_, range) in ranges {
            let range = (
                stream,
                id(range.end.saturating_sub(1)),
                id(range.start),
                "COUNT",
                limit,
            );
            let entries = cmd("XREVRANGE").arg(range).query_async(&mut conn).await;
            let entries: Vec<Entry> = entries.map_err(|error| self.failed(&error))?;
            samples.push(
                entries
                    .iter()
                    .map(|it| it.delivered(stream, &self.payload_field))
                    .collect(),
            );
        }
        Ok(samples)
    }

    fn how_to_move(&self, stream: &str, offset: u128) -> String {
        let (group, last) = (&self.group.name, id(offset.saturating_sub(1)));
        format!(
            "`XGROUP SETID {stream} {group} {last}` (`XGROUP CREATE` if the group does not exist)"
        )
    }
}

fn offset(id: &str) -> u128 {
    let (time, sequence) = id.split_once('-').unwrap_or_default();
    let [time, sequence] = [time, sequence].map(|it| it.parse::<u64>().unwrap_or(0));
    u128::from(time) << 64 | u128::from(sequence)
}

fn id(offset: u128) -> String {
    format!("{}-{}", offset >> 64, offset & u128::from(u64::MAX))
}
