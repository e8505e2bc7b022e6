//! Words the dead letter of a message whose id is taken.
//!
//! Each remedy states its price. Only another payload can be a retry, so only its texts offer `retries_vary`.

use crate::db::{Difference, FailureText};

const WRONG_ID: &str = "If the id is not unique, correct its place with `SourceConfig::id` or the handler's `id`, and \
    replay as `inbox dead-letters show` describes";

const RETRIES_VARY: &str = "`SourceConfig::retries_vary`, but only if you are sure of the id, because another message \
    of that type with that id is then dropped";

/// A local source has neither a place for its ids nor `retries_vary`.
pub(crate) const LOCAL_COLLISION: &str = "an earlier local message has the same id and another type or a different \
    payload, so this one was not applied. If the id is not unique, correct the publisher's `.id(..)`, check this \
    message's external calls, and publish it again under a new id. If one message was published twice, check with \
    `inbox find` that the first is processed or kept, and discard this one";

/// What shows that an earlier message has the id.
#[derive(Debug, Clone, Copy)]
pub(super) enum TakenBy {
    /// It was processed or is waiting.
    Message(Difference),
    DeadLetter(Difference),
    /// Only the result of its step is left. It may have failed afterward, and have been replaced by this retry.
    Step,
}

impl TakenBy {
    pub(super) fn explain(self, is_local: bool) -> FailureText {
        let (difference, correction) = match self {
            _ if is_local => return FailureText::new(LOCAL_COLLISION),
            Self::Step => {
                return FailureText::new(format_args!(
                    "an earlier message with the same id and a different payload has run a step, but may never be \
                     applied, so this may be the only copy. Discard it only if it is a retry, and `inbox find` shows \
                     that the first one is processed or kept. {WRONG_ID}, but a retry would then repeat the call. For \
                     a retry, keep the id, and replay in the same way or have it sent again, after you have set \
                     {RETRIES_VARY}. Steps record no type, so another type would then take the step's result"
                ));
            }
            Self::Message(difference) => (difference, ""),
            Self::DeadLetter(difference) => (
                difference,
                ". The earlier one is a dead letter; if this one corrects it, discard that and force a \
                 replay of this one",
            ),
        };
        FailureText::new(match difference {
            Difference::Type => format!(
                "an earlier message has the same id and another type, so this one was not applied. {WRONG_ID}. If one \
                 message has two type names, as from two sources, discard this one{correction}"
            ),
            Difference::Payload => format!(
                "an earlier message has the same id and a different payload, so this one was not applied. {WRONG_ID}. \
                 If this is only a retry, discard it. To drop such retries, set {RETRIES_VARY}{correction}"
            ),
        })
    }
}
