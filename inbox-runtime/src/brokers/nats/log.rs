//! The consumer's position, and samples of the messages around it.
//!
//! The partition is the stream, with its creation time and the consumer's filters: another one has other messages.

use std::ops::Range;

use async_trait::async_trait;
use inbox_core::Envelope;
use inbox_core::adapter::{Log, LogPosition, SourceError};
use serde_json::Value;

use super::connection::{ApiError, Connection, ConsumerId};
use super::filters::filters;
use super::source::{CHECK_LIMIT, JetStreamSource};
use super::unreadable::{read_next, stored_envelope};

#[async_trait]
impl Log for JetStreamSource {
    async fn positions(&self) -> Result<Vec<LogPosition>, SourceError> {
        let connection = self.broker.connect_from(0, CHECK_LIMIT).await?;
        self.unless_missing(self.position(&connection).await.map(Vec::from_iter))
    }

    async fn sample(
        &self,
        ranges: &[(String, Range<u128>)],
        limit: usize,
    ) -> Result<Vec<Vec<Envelope>>, SourceError> {
        let connection = self.broker.connect_from(0, CHECK_LIMIT).await?;
        let mut samples = Vec::new();
        for (_, range) in ranges {
            let [start, end] =
                [range.start, range.end].map(|it| u64::try_from(it).unwrap_or(u64::MAX));
            samples
                .push(self.unless_missing(self.read_range(&connection, start..end, limit).await)?);
        }
        Ok(samples)
    }

    fn how_to_move(&self, _: &str, offset: u128) -> String {
        format!(
            "recreate the {} with {offset} as its START (see \"Recreating a consumer\" in the guide)",
            self.consumer
        )
    }
}

impl JetStreamSource {
    /// Treats what is denied or does not exist as empty. Opening the source reports that.
    fn unless_missing<T>(&self, result: Result<Vec<T>, ApiError>) -> Result<Vec<T>, SourceError> {
        match result {
            Err(ApiError::Denied(_)) => Ok(Vec::new()),
            Err(error) if error.is(ApiError::NO_STREAM) || error.is(ApiError::NO_CONSUMER) => {
                Ok(Vec::new())
            }
            result => result.map_err(|error| {
                SourceError::new(format!(
                    "cannot read the position of the {} ({error})",
                    self.consumer
                ))
            }),
        }
    }

    /// Returns the consumer's state, or only its declared `config` if the source is about to create it.
    async fn consumer_or_declaration(&self, connection: &Connection) -> Result<Value, ApiError> {
        match (
            connection.consumer_info(&self.consumer).await,
            &self.declaration,
        ) {
            (Err(error), Some(declared)) if error.is(ApiError::NO_CONSUMER) => {
                Ok(serde_json::json!({ "config": declared.config(&self.consumer.name) }))
            }
            (response, _) => response,
        }
    }

    async fn position(&self, connection: &Connection) -> Result<Option<LogPosition>, ApiError> {
        let consumer = self.consumer_or_declaration(connection).await?;
        let name = &self.consumer.stream;
        let stream = connection
            .request(&format!("STREAM.INFO.{name}"), None)
            .await?;
        // The other kinds of streams delete a message with its ack.
        if stream["config"]["retention"] != "limits" {
            return Ok(None);
        }
        let end = stream["state"]["last_seq"]
            .as_u64()
            .unwrap_or(0)
            .saturating_add(1);
        let subjects = Vec::from_iter(filters(&consumer["config"])).join(" ");
        let partition = format!(
            "{name} {} {subjects}",
            stream["created"].as_str().unwrap_or_default()
        );
        Ok(next(&consumer, end)
            .map(|next| LogPosition::new(partition, next.min(end).into(), end.into())))
    }

    /// Reads the last messages of a range, or its first ones if the filters match none of those.
    async fn read_range(
        &self,
        connection: &Connection,
        range: Range<u64>,
        limit: usize,
    ) -> Result<Vec<Envelope>, ApiError> {
        let (consumer, ConsumerId { stream, .. }) = (
            self.consumer_or_declaration(connection).await?,
            &self.consumer,
        );
        let mut found = Vec::new();
        for start in [
            range.start.max(range.end.saturating_sub(limit as u64)),
            range.start,
        ] {
            for filter in filters(&consumer["config"]) {
                let mut next = start;
                while found.len() < limit
                    && let Some(stored) = read_next(connection, stream, filter, next).await?
                    && let Some(sequence) = stored["seq"]
                        .as_u64()
                        .filter(|it| (next..range.end).contains(it))
                {
                    // The source skips the server's markers, which have no payload.
                    found.extend(
                        stored_envelope(stream, &stored)
                            .filter(|it| !it.payload.is_empty() || it.id.is_some()),
                    );
                    next = sequence + 1;
                }
            }
            if !found.is_empty() {
                break;
            }
        }
        Ok(found)
    }
}

/// Returns the sequence number below which a consumer has nothing left to deliver, if that is known.
fn next(consumer: &Value, end: u64) -> Option<u64> {
    let config = &consumer["config"];
    // Such a consumer skips some messages among those that it delivers.
    if config["deliver_policy"] == "last_per_subject" {
        return None;
    }
    let Some(delivered) = consumer["delivered"]["stream_seq"].as_u64() else {
        return match config["deliver_policy"].as_str() {
            None | Some("all") => Some(1),
            Some("new") => Some(end),
            _ => config["opt_start_seq"].as_u64(),
        };
    };
    if consumer["num_ack_pending"] == 0 {
        return delivered.checked_add(1);
    }
    // Before the first ack, the floor need not be where the consumer began.
    let floor = &consumer["ack_floor"];
    floor["stream_seq"]
        .as_u64()
        .filter(|_| floor["consumer_seq"] != 0)?
        .checked_add(1)
}
