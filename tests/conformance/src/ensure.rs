//! Assertions that return an error instead of panicking, so that a failed case can be reported.

/// The result of a case, or of one of its checks.
pub(crate) type Checked = Result<(), inbox_runtime::BoxError>;

macro_rules! ensure {
    ($holds:expr, $($text:tt)+) => {
        if !$holds {
            return Err(format!($($text)+).into());
        }
    };
}

macro_rules! ensure_eq {
    ($found:expr, $expected:expr, $($text:tt)+) => {
        match ($found, $expected) {
            (found, expected) => {
                if found != expected {
                    let what = format!($($text)+);
                    return Err(format!("{what}: found {found:?}, expected {expected:?}").into());
                }
            }
        }
    };
}

pub(crate) use {ensure, ensure_eq};
