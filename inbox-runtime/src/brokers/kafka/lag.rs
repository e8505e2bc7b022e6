//! Reads a group's lag on all partitions, with a client that never joins the group.
//!
//! The number of requests depends on the topics and brokers, not on the partitions. Transaction markers count as lag
//! until they are read: the fetcher commits past them, so an idle topic reaches zero.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use inbox_core::BoxError;
use inbox_core::adapter::SourceError;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::oneshot;

use super::broker::consumer;
use super::context::Client;
use super::member::check_topic;
use super::token::Token;

const TIMEOUT: Duration = Duration::from_secs(3);

/// How often and for how long an idle client is polled, which renews its token and drains its log.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_TIME: Duration = Duration::from_millis(5);

type Request = oneshot::Sender<Result<u64, BoxError>>;

/// The client's thread, which ends when this is dropped. A blocking task would delay the runtime's shutdown.
pub(super) struct LagReader(mpsc::Sender<Request>);

impl LagReader {
    pub(super) fn start(
        mut config: ClientConfig,
        token: Option<Token>,
        topics: Vec<String>,
    ) -> Result<Self, SourceError> {
        config.remove("group.instance.id");
        let (requests, requested) = mpsc::channel::<Request>();
        let serve = move || {
            // Opening the source reports the same error.
            let Ok(client) = consumer(&config, token) else {
                return;
            };
            loop {
                match requested.recv_timeout(POLL_INTERVAL) {
                    Ok(request) => drop(request.send(lag(&config, &client, &topics))),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                while client.poll(POLL_TIME).is_some() {}
            }
        };
        std::thread::Builder::new()
            .name("inbox-kafka-lag".to_owned())
            .spawn(serve)
            .map_err(|error| SourceError::with_source("cannot start a thread for Kafka", error))?;
        Ok(Self(requests))
    }

    pub(super) async fn read(&self) -> Result<u64, SourceError> {
        let (request, response) = oneshot::channel();
        drop(self.0.send(request));
        let lag = response
            .await
            .unwrap_or_else(|_| Err("the client is not running".into()));
        lag.map_err(|error| SourceError::with_source("cannot read the Kafka group's lag", error))
    }
}

fn lag(config: &ClientConfig, client: &Client, topics: &[String]) -> Result<u64, BoxError> {
    let mut partitions = TopicPartitionList::new();
    for topic in topics {
        for partition in check_topic(config, client, topic, TIMEOUT)? {
            partitions.add_partition(topic, partition);
        }
    }
    let offsets_at = |edge| {
        let mut query = partitions.clone();
        query.set_all_offsets(edge)?;
        offsets(&client.offsets_for_times(query, TIMEOUT)?)
    };
    // The ends come first, so that records that arrive and are processed between the requests do not count.
    let (ends, starts) = (offsets_at(Offset::End)?, offsets_at(Offset::Beginning)?);
    let committed = offsets(&client.committed_offsets(partitions, TIMEOUT)?)?;
    let mut lag = 0;
    for ((start, end), committed) in starts.into_iter().zip(ends).zip(committed) {
        let (start, end) = start
            .zip(end)
            .ok_or("a partition's leader reported no offset")?;
        // The group reads from the start if it has no offset, or if retention has passed it.
        lag += end.saturating_sub(committed.unwrap_or(start).max(start));
    }
    Ok(lag)
}

/// Returns the offsets of a response, which librdkafka keeps in the order of the request.
fn offsets(response: &TopicPartitionList) -> KafkaResult<Vec<Option<u64>>> {
    let entries = response.elements().into_iter();
    entries
        .map(|entry| {
            entry.error()?;
            Ok(match entry.offset() {
                Offset::Offset(offset) => offset.try_into().ok(),
                _ => None,
            })
        })
        .collect()
}
