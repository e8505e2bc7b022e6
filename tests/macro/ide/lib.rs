//! A headless editor that runs rust-analyzer on a small crate, and a markup for positions and ranges in test cases.

mod editor;
mod markup;
mod server;
mod shop;

pub use editor::Editor;
pub use markup::{Mark, Marked, Place, annotated};
