//! Instruments that do nothing.

pub(crate) use {Nothing as Counter, Nothing as Gauge, Nothing as Histogram};
pub(super) use {nothing as counter, nothing as gauge, nothing as histogram};

use super::catalog::Metric;

#[derive(Debug)]
pub(crate) struct Nothing;

pub(super) const fn nothing(_: &Metric, _: &[(&'static str, &str)]) -> Nothing {
    Nothing
}

impl Nothing {
    pub(crate) const fn increment(&self, _: u64) {}
    pub(super) const fn set(&self, _: f64) {}
    pub(super) fn record<T>(&self, _: T) {}
}
