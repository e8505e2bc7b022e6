//! `inbox status --watch`. It changes no terminal mode, so Ctrl-C needs no handler.

use std::io;
use std::time::{Duration, SystemTime};

use console::{Term, truncate_str};
use inbox_runtime::InboxDatabase;
use inbox_runtime::admin::Admin;
use serde::Serialize;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::output::{escape_json, try_write};
use super::status::Overview;
use crate::format::{line, timestamp, with_causes};
use crate::queries::STATUS_TIMEOUT;

/// The minimum time that a read may take before the status is shown as unknown.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// Has either the status or an error, so that old figures never appear under a new time.
#[derive(Serialize)]
struct Frame<'a> {
    time: String,
    error: Option<&'a String>,
    #[serde(flatten)]
    overview: Option<&'a Overview>,
}

/// Prints the status until stdout is closed.
pub(super) async fn watch<Db: InboxDatabase>(
    admin: &Admin<Db>,
    interval: Duration,
    is_json: bool,
) -> io::Result<()> {
    let read = |delay| {
        Box::pin(async move {
            sleep(delay).await;
            timeout(STATUS_TIMEOUT, Overview::read(admin)).await
        })
    };
    let (mut reading, patience) = (
        read(Duration::ZERO),
        interval.saturating_add(interval.max(MIN_WAIT)),
    );
    loop {
        // A slow read continues, because starting over would add load and might never finish.
        let result = timeout(patience, &mut reading).await;
        if result.is_ok() {
            reading = read(interval);
        }
        let result = match result.flatten() {
            Ok(result) => result.map_err(|error| with_causes(&error)),
            Err(_) => Err("the database is not responding".to_owned()),
        };
        let time = SystemTime::now();
        let frame = Frame {
            time: timestamp(time),
            error: result.as_ref().err(),
            overview: result.as_ref().ok(),
        };
        let shown = match &result {
            _ if is_json => try_write(escape_json(&format!("{}\n", json!(frame))).as_bytes()),
            Ok(overview) => draw(time, &overview.to_text()),
            Err(error) => draw(
                time,
                &format!("The status is unknown. Retrying.\n{}\n", line(error)),
            ),
        };
        match shown {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            shown => shown?,
        }
    }
}

/// Replaces the content of a terminal, and appends to anything else.
fn draw(time: SystemTime, status: &str) -> io::Result<()> {
    let (text, terminal) = (
        format!("{:.19}Z\n{status}\n", timestamp(time)),
        Term::buffered_stdout(),
    );
    let Some((height, width)) = terminal.size_checked() else {
        return try_write(text.as_bytes());
    };
    // The alerts come first, and must not scroll away.
    let mut lines = text.trim_end().lines();
    terminal.move_cursor_to(0, 0)?;
    terminal.clear_to_end_of_screen()?;
    for line in lines.by_ref().take(height.saturating_sub(2).into()) {
        terminal.write_line(&truncate_str(line, width.into(), "…"))?;
    }
    if let hidden @ 1.. = lines.count() {
        terminal.write_line(&format!("[{hidden} more lines]"))?;
    }
    terminal.flush()
}
