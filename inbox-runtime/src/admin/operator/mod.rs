//! What the command and the page have in common: all that they read, and each act that they can do.
#![cfg_attr(not(feature = "cli"), expect(dead_code))]

mod act;
mod bulk;
mod done;
mod filter;
mod handle;
mod overview;

pub(crate) use act::Act;
pub(crate) use filter::Filter;
pub(crate) use handle::Operator;
pub(crate) use overview::{MINUTES, Overview, Presence};

pub(crate) use crate::maintenance::reports::{ActReport, Figures, Survey};
