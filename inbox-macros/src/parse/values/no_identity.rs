// The names that cannot identify a message or hold its creation time.
//
// The attribute and `build()` must agree, and this crate can export only macros. So the runtime gets this file through
// the macro `no_identity!`, and it can have neither imports nor inner attributes.

/// Names of values that brokers and transports attach, grouped by the reason why they cannot identify a message. The
/// names are lowercase, without separators.
const NO_IDENTITY: [(&str, &[&str]); 6] = [
    (
        "the broker assigns a new one on every delivery, so no duplicate would be found",
        &[
            "deliverytag",
            "deliveryid",
            "consumertag",
            "receipthandle",
            "acktoken",
            "ackid",
            "locktoken",
        ],
    ),
    (
        "it is generated for each request or attempt",
        &[
            "requestid",
            "xrequestid",
            "xamznrequestid",
            "xamzntraceid",
            "traceparent",
            "tracestate",
            "traceid",
            "spanid",
            "xb3traceid",
            "xb3spanid",
            "signature",
            "webhooksignature",
            "stripesignature",
        ],
    ),
    (
        "it counts deliveries, so it differs between two copies of a message",
        &[
            "deliverycount",
            "xdeliverycount",
            "deliveryattempt",
            "deliverynumber",
            "receivecount",
            "approximatereceivecount",
            "attempt",
            "attempts",
            "retrycount",
            "xretrycount",
            "numdelivered",
            "natsnumdelivered",
            "timesdelivered",
            "xdeath",
            "xacquiredcount",
        ],
    ),
    (
        "it is a position in a log, which changes if the same message is published again",
        &[
            "offset",
            "xstreamoffset",
            "partition",
            "sequence",
            "sequencenumber",
            "streamsequence",
            "natssequence",
            "natslastsequence",
            "consumersequence",
            "entryid",
            "sqsmessageid",
        ],
    ),
    (
        "it changes between deliveries",
        &[
            "redelivered",
            "receivedat",
            "approximatefirstreceivetimestamp",
            "xfirstdeathqueue",
            "xfirstdeathreason",
            "xfirstdeathexchange",
            "xlastdeathqueue",
            "xlastdeathreason",
            "xlastdeathexchange",
        ],
    ),
    (
        "it is not unique",
        &[
            "timestamp",
            "senttimestamp",
            "webhooktimestamp",
            "date",
            "correlationid",
            "xcorrelationid",
            "md5ofbody",
            "routingkey",
            "exchange",
        ],
    ),
];

/// Names of timestamps that differ between copies of a message, in the same format.
const NO_CREATION_TIME: [(&str, &[&str]); 2] = [
    (
        "the broker sets it, so it changes when the producer retries",
        &[
            "brokertimestamp",
            "kafkatimestamp",
            "logappendtime",
            "timestampinms",
            "xoptrabbitmqreceivedtime",
            "natstimestamp",
            "senttimestamp",
            "approximatefirstreceivetimestamp",
            "enqueuedtime",
            "enqueuedtimeutc",
            "xoptenqueuedtime",
            "publishtime",
            "receivedat",
            "entryid",
        ],
    ),
    (
        "it is the time of sending, so it changes when the producer retries",
        &[
            "timestamp",
            "jmstimestamp",
            "date",
            "xamzdate",
            "xrequeststart",
            "webhooktimestamp",
            "svixtimestamp",
            "xslackrequesttimestamp",
        ],
    ),
];

/// Returns the reason why a header or property with this name cannot identify a message, if there is one.
///
/// A sequence number that `is_combined` with other places is the producer's own count of an entity's events.
pub(super) fn why(name: &str, is_combined: bool) -> Option<&'static str> {
    let is_own_count = is_combined && matches!(&*plain(name), "sequence" | "sequencenumber");
    find(&NO_IDENTITY, name).filter(|_| !is_own_count)
}

/// Returns the reason why a header or property with this name cannot hold a creation time, if there is one.
pub(super) fn why_no_time(name: &str) -> Option<&'static str> {
    find(&NO_CREATION_TIME, name)
}

fn find(groups: &[(&'static str, &[&str])], name: &str) -> Option<&'static str> {
    let plain = plain(name);
    let found = groups
        .iter()
        .find(|(_, names)| names.contains(&plain.as_str()));
    found.map(|(why, _)| *why)
}

fn plain(name: &str) -> String {
    name.to_lowercase()
        .replace(|letter: char| !letter.is_alphanumeric(), "")
}
