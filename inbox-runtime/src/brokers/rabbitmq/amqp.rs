//! Helpers for the AMQP client's errors and names.

use lapin::ErrorKind;
use lapin::protocol::{AMQPErrorKind, AMQPSoftError};
use lapin::types::ShortString;

/// The server's own message, if the error has one.
pub(super) fn reason(error: &lapin::Error) -> String {
    match error.kind() {
        ErrorKind::ProtocolError(error) if !error.get_message().as_str().is_empty() => {
            error.get_message().to_string()
        }
        _ => error.to_string(),
    }
}

pub(super) fn is_soft(error: &lapin::Error, kind: &AMQPSoftError) -> bool {
    matches!(error.kind(), ErrorKind::ProtocolError(error)
        if matches!(error.kind(), AMQPErrorKind::Soft(found) if found == kind))
}

/// Converts a name to a short string. The conversion of lapin 4.13 panics if the name is too long.
pub(super) fn short(name: &str) -> Result<ShortString, String> {
    ShortString::try_new(name).map_err(|_| {
        format!(
            "`{name}` has {} bytes, but AMQP allows at most 255",
            name.len()
        )
    })
}
