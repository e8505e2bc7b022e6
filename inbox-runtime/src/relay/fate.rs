//! What the publisher's answer means for a message: the table in the documentation of [`RelayPolicy`].

use std::time::Duration;

use inbox_core::{FailureText, Fate, OnDeadLetter, PublishError};

use super::send::Tried;
use crate::model::RelayPolicy;

const FIRST_DELAY: Duration = Duration::from_millis(200);
const LONGEST_DELAY: Duration = Duration::from_secs(10);

pub(super) fn fate((message, answer): &Tried, policy: &RelayPolicy) -> Fate {
    let Err(error) = answer else {
        return Fate::Sent;
    };
    let failure = FailureText::of_error(error);
    let is_unroutable = matches!(error, PublishError::Unroutable { .. });
    if matches!(error, PublishError::Invalid { .. })
        || (is_unroutable && message.unroutable_for >= policy.unroutable_for)
    {
        let holds_key = policy.on_dead_letter == OnDeadLetter::Stop;
        return Fate::Dead { failure, holds_key };
    }
    // Without jitter, so that what has failed together is recorded and sent again together.
    let after = FIRST_DELAY.saturating_mul(2_u32.saturating_pow(message.attempts));
    Fate::Retry {
        failure,
        after: after.min(LONGEST_DELAY),
        is_unroutable,
    }
}
