//! Finds out whether creating a declared consumer would rerun old messages.

use std::time::SystemTime;

use serde_json::{Value, json};

use super::connection::{ApiError, Connection, ConsumerId};
use super::declaration::ConsumerDeclaration;
use super::filters::{ALL, filters};

/// Describes how to create the consumer, if it is missing and would begin with a message from before `cutoff`.
pub(super) async fn find(
    connection: &Connection,
    id: &ConsumerId,
    declaration: &ConsumerDeclaration,
    cutoff: SystemTime,
) -> Result<Option<String>, ApiError> {
    let ConsumerId { stream, name } = id;
    let config = declaration.config(name);
    match connection.consumer_info(id).await {
        Err(error) if error.is(ApiError::NO_CONSUMER) && config["deliver_policy"] != "new" => {}
        Err(error) if !error.is(ApiError::NO_CONSUMER) => return Err(error),
        _ => return Ok(None),
    }
    let is_old = |time: &Value| {
        let time = time.as_str().and_then(|time| time.parse().ok());
        time.and_then(|time: jiff::Timestamp| SystemTime::try_from(time).ok()) < Some(cutoff)
    };
    let info = connection
        .request(&format!("STREAM.INFO.{stream}"), None)
        .await?;
    // A work queue keeps only messages that nobody has acked.
    let is_work_queue = info["config"]["retention"] == "workqueue";
    if is_work_queue || info["state"]["messages"] == 0 || !is_old(&info["state"]["first_ts"]) {
        return Ok(None);
    }
    let start = config["opt_start_seq"].as_u64().unwrap_or(1);
    for filter in filters(&config) {
        let query = json!({"seq": start, "next_by_subj": filter});
        let verb = format!("STREAM.MSG.GET.{stream}");
        match connection.request(&verb, Some(&query)).await {
            Ok(first) if !is_old(&first["message"]["time"]) => {}
            Err(error) if error.is(ApiError::NO_MESSAGE) => {}
            Ok(_) | Err(ApiError::Denied(_)) => return Ok(Some(remedy(id, &config))),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn remedy(id: &ConsumerId, config: &Value) -> String {
    let ConsumerId { stream, name } = id;
    let filters = filters(config).into_iter().filter(|filter| *filter != ALL);
    let filters = String::from_iter(filters.map(|filter| format!(" --filter '{filter}'")));
    format!(
        "the {id} does not exist; create it with the declared settings and `nats consumer add {stream} {name} --pull \
         --ack explicit{filters} --deliver START --defaults`, where START is a sequence number, an age such as \
         `1h`, `new` or `all`, and remove any other `deliver_from` from the declaration"
    )
}
