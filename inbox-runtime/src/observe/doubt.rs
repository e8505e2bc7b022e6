//! A consumer that may be missing messages.

/// What is said of a consumer that passes over messages while one of its subscriptions has had none.
#[derive(Debug, PartialEq)]
pub(crate) struct Doubt {
    pub(crate) text: String,
    /// Whether there is a sign of a mistake. Without one, its type may just be rare.
    pub(crate) is_likely: bool,
}

impl Doubt {
    pub(crate) fn log(&self) {
        if self.is_likely {
            tracing::error!("{}", self.text);
        } else {
            tracing::warn!("{}", self.text);
        }
    }
}
