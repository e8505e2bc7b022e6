//! What an act has come to.

pub(crate) struct Done {
    pub(crate) text: String,
    pub(crate) changed: u64,
    /// What was left as it is, and why.
    pub(crate) refused: Vec<String>,
}

impl Done {
    pub(super) fn new(changed: u64, text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            changed,
            refused: Vec::new(),
        }
    }
}
