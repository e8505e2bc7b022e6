//! Recovers messages that the client cannot parse.
//!
//! The server stores almost any bytes as headers and subjects, but some make async-nats 0.53 drop its connection on
//! every delivery. After a lost connection, the source therefore reads the unacked messages through the JSON API, which
//! returns headers as Base64, and delivers the invalid ones itself.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use async_nats::header::HeaderName;
use async_nats::{StatusCode, Subject};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use inbox_core::Envelope;
use inbox_core::extract::Headers;
use serde_json::{Value, json};

use super::connection::{ApiError, Connection, ConsumerId};
use super::filters::filters;
use super::message;
use crate::log_limit::log_limited;

/// One scan reads a prefetch of messages, and this many more, because some of them may be acked.
const SCAN_MARGIN: usize = 100;

/// The state that a source keeps from one assignment to the next.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// Whether the last assignment was lost, possibly because of a message that the client cannot parse.
    pub(super) was_lost: AtomicBool,
    /// The sequence number at which the last scan stopped. The stream does not show which messages are acked, so while
    /// an early one waits for its retry, scans from the ack floor would keep finding the same ones.
    resume_at: AtomicU64,
}

#[derive(Debug)]
pub(super) struct Unreadable {
    pub(super) envelope: Envelope,
    /// The ack subject.
    pub(super) reply: Subject,
}

/// Returns up to `limit` unacked messages that the client cannot parse. A failed scan is repeated after the next lost
/// connection.
pub(super) async fn find(
    connection: &Connection,
    id: &ConsumerId,
    limit: usize,
    recovery: &Recovery,
) -> Vec<Unreadable> {
    let (stream, consumer) = (&id.stream, &id.name);
    let found = scan(connection, id, limit, recovery).await.unwrap_or_else(|error| {
        log_limited!(warn, consumer, stream, consumer, %error, "failed to scan the unacked messages");
        Vec::new()
    });
    if !found.is_empty() {
        log_limited!(
            warn,
            consumer,
            stream,
            consumer,
            messages = found.len(),
            "the connection was lost because the NATS client cannot parse some messages"
        );
    }
    found
}

async fn scan(
    connection: &Connection,
    id: &ConsumerId,
    limit: usize,
    recovery: &Recovery,
) -> Result<Vec<Unreadable>, ApiError> {
    let (stream, consumer) = (&id.stream, &id.name);
    let info = connection.consumer_info(id).await?;
    if info["num_ack_pending"] == 0 {
        return Ok(Vec::new());
    }
    let last = info["delivered"]["stream_seq"].as_u64().unwrap_or(0);
    let floor = info["ack_floor"]["stream_seq"].as_u64().unwrap_or(0);
    let resumed = Some(recovery.resume_at.load(Relaxed)).filter(|at| *at > floor && *at <= last);
    let (mut found, mut resume_at) = (Vec::new(), u64::MAX);
    for filter in filters(&info["config"]) {
        let (mut next, earlier) = (resumed.unwrap_or(floor + 1), found.len());
        for scanned in 0_usize.. {
            if scanned == limit.saturating_add(SCAN_MARGIN) || found.len() - earlier == limit {
                resume_at = resume_at.min(next);
                break;
            }
            let Some(stored) = read_next(connection, stream, filter, next).await? else {
                break;
            };
            let sequence = stored["seq"].as_u64().unwrap_or(u64::MAX);
            if sequence > last {
                break;
            }
            next = sequence + 1;
            let Some(envelope) = is_unreadable(&stored)
                .then(|| stored_envelope(stream, &stored))
                .flatten()
            else {
                continue;
            };
            // Such a consumer never gets a message that already had a successor when the consumer was created.
            if info["config"]["deliver_policy"] == "last_per_subject"
                && let Some(subject) = stored["subject"].as_str()
                && let Some(successor) = read_next(connection, stream, subject, next).await?
                && time(&successor["time"]) < time(&info["created"])
            {
                continue;
            }
            // The server only uses the stream sequence number.
            let reply = format!("$JS.ACK.{stream}.{consumer}.1.{sequence}.0.0.0").into();
            found.push((sequence, Unreadable { envelope, reply }));
        }
    }
    found.sort_by_key(|(sequence, _)| *sequence);
    let first_omitted = found.get(limit).map_or(u64::MAX, |(sequence, _)| *sequence);
    recovery
        .resume_at
        .store(resume_at.min(first_omitted), Relaxed);
    Ok(found.into_iter().take(limit).map(|(_, one)| one).collect())
}

/// Reads the first message that matches `filter`, from the sequence number `from` on.
pub(super) async fn read_next(
    connection: &Connection,
    stream: &str,
    filter: &str,
    from: u64,
) -> Result<Option<Value>, ApiError> {
    let query = json!({"seq": from, "next_by_subj": filter});
    match connection
        .request(&format!("STREAM.MSG.GET.{stream}"), Some(&query))
        .await
    {
        Ok(response) => Ok(Some(response["message"].clone())),
        Err(error) if error.is(ApiError::NO_MESSAGE) => Ok(None),
        Err(error) => Err(error),
    }
}

fn time(value: &Value) -> Option<jiff::Timestamp> {
    value.as_str()?.parse().ok()
}

fn bytes(stored: &Value, name: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD
        .decode(stored[name].as_str().unwrap_or_default())
        .ok()
}

/// Returns a message that [`read_next`] has found.
pub(super) fn stored_envelope(stream: &str, stored: &Value) -> Option<Envelope> {
    let (subject, headers) = (
        stored["subject"].as_str().unwrap_or_default(),
        bytes(stored, "hdrs")?,
    );
    let mut envelope = message::envelope(subject, bytes(stored, "data")?, read(&headers));
    let stored_at = time(&stored["time"]).and_then(|at| at.try_into().ok());
    envelope.broker_id = stored_at
        .zip(stored["seq"].as_u64())
        .and_then(|(at, it)| message::broker_id(stream, it, at));
    Some(envelope)
}

/// Returns `true` if the client cannot parse a stored message.
fn is_unreadable(stored: &Value) -> bool {
    let headers = bytes(stored, "hdrs").unwrap_or_default();
    let subject = stored["subject"].as_str().unwrap_or_default();
    // If a message has headers, the client splits its subject at any Unicode whitespace, such as a no-break space.
    let is_split = !headers.is_empty() && subject.split_whitespace().count() != 1;
    !is_readable(&headers) || is_split || subject.contains(char::REPLACEMENT_CHARACTER)
}

fn is_readable(headers: &[u8]) -> bool {
    if headers.is_empty() {
        return true;
    }
    let Ok(headers) = std::str::from_utf8(headers) else {
        return false;
    };
    let mut lines = headers.lines();
    let status = lines
        .next()
        .and_then(|first| first.strip_prefix("NATS/1.0"))
        .map(str::trim)
        .map(|status| status.split(' ').next().unwrap_or_default());
    if status.is_none_or(|status| !status.is_empty() && status.parse::<StatusCode>().is_err()) {
        return false;
    }
    let mut may_continue = false;
    lines.all(|line| {
        let continues = std::mem::replace(&mut may_continue, !line.is_empty());
        line.is_empty()
            || continues && line.starts_with(char::is_whitespace)
            || line
                .split_once(':')
                .is_some_and(|(name, _)| name.parse::<HeaderName>().is_ok())
    })
}

/// Parses headers leniently.
fn read(bytes: &[u8]) -> Headers {
    let mut headers = Headers::new();
    for line in bytes.split(|byte| *byte == b'\n').skip(1) {
        let line = line.trim_ascii_end();
        if line.is_empty() {
            continue;
        }
        let colon = line.iter().position(|byte| *byte == b':');
        let (name, value) = line.split_at(colon.unwrap_or(line.len()));
        let value = value.strip_prefix(b":").unwrap_or(value).trim_ascii();
        headers.push(String::from_utf8_lossy(name), value.to_vec());
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::damage::damaged;
    use proptest::prelude::*;

    #[test]
    fn headers_that_the_client_cannot_parse_are_detected() {
        for (headers, readable) in [
            (&b""[..], true),
            (b"NATS/1.0\r\n\r\n", true),
            (b"NATS/1.0\r\na: 1\r\nb:\xc3\xa4\r\n\r\n", true),
            (b"NATS/1.0 503 gone\r\na: 1\r\n\r\n", true),
            (b"NATS/1.0\r\na: 1\r\n 2\r\n\r\n", true),
            (b"NATS/1.0\r\na: \xff\r\n\r\n", false),
            (b"NATS/1.0 odd\r\na: 1\r\n\r\n", false),
            (b"NATS/1.0\r\nno colon\r\n\r\n", false),
            (b"NATS/1.0\r\na b: 1\r\n\r\n", false),
            (b"HTTP/1.1\r\na: 1\r\n\r\n", false),
        ] {
            assert_eq!(is_readable(headers), readable, "{}", headers.escape_ascii());
        }
    }

    #[test]
    fn headers_of_any_bytes_are_kept() {
        let headers = read(b"NATS/1.0\r\na: \xff \r\na:2\r\nno colon\r\n\r\n");
        let all: Vec<_> = headers.iter().collect();
        let expected: [(&str, &[u8]); 3] = [("a", b"\xff"), ("a", b"2"), ("no colon", b"")];
        assert_eq!(all, expected);
    }

    proptest! {
        #[test]
        fn any_headers_are_left_to_the_client_or_recovered(
            headers in damaged(Just("NATS/1.0 503 gone\r\nNats-Msg-Id: 1\r\nce-type: a\r\n b\r\n\r\n")),
        ) {
            let stored = json!({"subject": "a", "hdrs": BASE64_STANDARD.encode(&headers), "data": "e30="});
            prop_assert_eq!(stored_envelope("orders", &stored).unwrap().payload, "{}");
            prop_assert!(is_unreadable(&stored) || str::from_utf8(&headers).is_ok());
        }
    }
}
