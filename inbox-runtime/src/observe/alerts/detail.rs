//! The text of an alert, in the order in which an operator needs it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The description of an [`Alert`](super::Alert) for people. It displays as one line.
///
/// The wording may change in any release. An error can quote a message, so escape these texts before you display them.
///
/// # Examples
///
/// ```
/// # fn example(alert: inbox_runtime::monitor::Alert) {
/// println!("{}", alert.detail.symptom);
/// if let Some(remedy) = &alert.detail.remedy {
///     println!("  {remedy}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AlertDetail {
    /// What is wrong, in a few words. It quotes no error.
    pub symptom: String,
    /// The latest error, or other evidence of the cause.
    pub cause: Option<String>,
    /// What to do, with the command if there is one.
    pub remedy: Option<String>,
}

impl AlertDetail {
    pub(crate) fn new(symptom: impl Into<String>) -> Self {
        Self {
            symptom: symptom.into(),
            cause: None,
            remedy: None,
        }
    }

    /// Describes a source's gap, which its adapter has explained.
    pub(crate) fn of_gap(source: &str, description: &str) -> Self {
        Self::new(format!("the source `{source}` has missed messages"))
            .cause(description)
            .remedy(format!("then run `inbox clear-missed {source}`"))
    }

    pub(crate) fn cause(mut self, cause: impl Into<String>) -> Self {
        self.cause = Some(cause.into());
        self
    }

    pub(crate) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }
}

impl fmt::Display for AlertDetail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.symptom)?;
        if let Some(cause) = &self.cause {
            write!(f, ": {cause}")?;
        }
        match &self.remedy {
            Some(remedy) => write!(f, "; {remedy}"),
            None => Ok(()),
        }
    }
}
