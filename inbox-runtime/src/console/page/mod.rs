//! The page. It has one route, and the query says what is shown, so its links are right wherever it is nested.

mod changes;
mod chart;
mod dashboard;
mod guard;
mod parts;
mod view;
mod views;

pub use dashboard::Dashboard;
