//! Stands in for the external service that steps call. It is a file, so neither a rollback nor a kill undoes an entry.

use std::fs::File;
use std::io::{self, Write as _};

use serde::{Deserialize, Serialize};

use crate::site::Site;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) number: u32,
    pub(crate) step: String,
    pub(crate) event: Event,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The step was called with this idempotency key.
    Called(String),
    /// The inbox returned this result to the handler, so it has saved it.
    Saved(u64),
}

pub(crate) fn append(site: &Site, number: u32, step: &str, event: Event) -> io::Result<()> {
    let step = step.to_owned();
    let entry = Entry {
        number,
        step,
        event,
    };
    // A single write keeps the lines of several processes apart.
    let line = serde_json::to_string(&entry)? + "\n";
    open(site)?.write_all(line.as_bytes())
}

pub(crate) fn read(site: &Site) -> io::Result<Vec<Entry>> {
    let text = io::read_to_string(open(site)?)?;
    let entries = text.lines().map(|line| Ok(serde_json::from_str(line)?));
    entries.collect()
}

fn open(site: &Site) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).append(true).create(true);
    options.open(site.file("calls"))
}
