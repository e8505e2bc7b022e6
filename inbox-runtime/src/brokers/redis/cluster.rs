//! Recognizes Redis Cluster, whose redirections the adapter does not follow.

use std::collections::HashMap;

use redis::aio::MultiplexedConnection;
use redis::{RedisError, RedisResult, Value};

use crate::brokers::endpoint::Locator;

pub(super) const REMEDY: &str = "the server is a node of a Redis Cluster, where a stream can move to another node; use \
    Redis without cluster mode (`Redis::sentinel` follows failovers), or look up the stream's node in \
    `Redis::from_provider`";

/// Returns `true` if a fixed address leads to a node, which works only until the stream moves.
///
/// Uses `HELLO`, because unlike `INFO` it needs no permission.
pub(super) async fn is_fixed_node(
    locator: &Locator,
    conn: &mut MultiplexedConnection,
) -> RedisResult<bool> {
    if locator.fixed().is_none() {
        return Ok(false);
    }
    let hello: RedisResult<HashMap<String, Value>> = redis::cmd("HELLO").query_async(conn).await;
    match hello {
        Ok(hello) => {
            Ok(matches!(hello.get("mode"), Some(Value::BulkString(mode)) if mode == b"cluster"))
        }
        Err(error) if error.is_io_error() => Err(error),
        // Every node has the command, so this is a proxy.
        Err(_) => Ok(false),
    }
}

/// Formats an error, and adds the remedy if it comes from a cluster.
pub(super) fn explain(error: &RedisError) -> String {
    match error.is_cluster_error() {
        true => format!("{error}; {REMEDY}"),
        false => error.to_string(),
    }
}
