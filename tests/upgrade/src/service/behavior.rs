//! What the handlers do on every database: fail as their message says, and call steps.

use std::io::{self, Write as _};
use std::time::Duration;

use inbox_runtime::{HandlerError, InboxDatabase, Steps};

use crate::journal::{self, Event};
use crate::message::{Consumer, Message, Version};
use crate::site::{EXCHANGE, Site};

/// A retry delay that is too long to spend in memory.
pub(super) const PARKING_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Replica {
    pub(super) site: Site,
    pub(super) version: Version,
}

impl Replica {
    /// Returns an error if this attempt is to fail, or this version is not to finish the message.
    pub(super) fn admit(&self, message: Message, attempt: u32) -> Result<(), HandlerError> {
        let hold = message.hold.filter(|hold| hold.until != self.version);
        Err(match hold {
            _ if attempt == 1 && message.failures > 0 => HandlerError::new("a short failure"),
            _ if attempt <= message.failures => {
                HandlerError::retry_after(PARKING_DELAY, "a long failure")
            }
            Some(hold) if hold.rejects => HandlerError::reject("held for the other version"),
            Some(_) => HandlerError::retry_after(PARKING_DELAY, "held for the other version"),
            None => return Ok(()),
        })
    }

    /// Runs a step that ends with `outcome`. Its result includes the message, which identifies its row for the driver.
    pub(super) async fn step<Db: InboxDatabase>(
        &self,
        steps: &Steps<Db>,
        name: &str,
        message: Message,
        outcome: Result<(), HandlerError>,
    ) -> Result<(), HandlerError> {
        let record = |event| journal::append(&self.site, message.number, name, event);
        let call = |key| async move {
            record(Event::Called(key))?;
            // Some kills should find a call in flight.
            tokio::time::sleep(Duration::from_millis(50)).await;
            outcome.map(|()| (message, fastrand::u64(..)))
        };
        let (_, result) = steps.run(name, call).await?;
        Ok(record(Event::Saved(result))?)
    }

    /// Returns where a message's receipt goes. Both versions relay, so a hold needs a route that is missing.
    pub(super) fn destination(&self, message: Message) -> String {
        match message.hold {
            Some(hold) => format!("{EXCHANGE}/{}", self.site.route_for(hold.until)),
            None => self.site.queue(Consumer::Receipts),
        }
    }
}

/// Tells the driver that a commit is near, which is when it kills.
pub(super) fn announce_effect() {
    // If the driver is gone, this process is already stopping.
    let _ = writeln!(io::stdout(), "effect");
}
