//! Creates instruments through the `metrics` facade. Each uses the recorder that is installed when it is created.

pub(crate) use metrics::{Counter, Gauge, Histogram};

use super::catalog::{Metric, Unit};

macro_rules! instrument {
    ($make:ident, $describe:ident, $instrument:ty) => {
        pub(super) fn $make(metric: &Metric, labels: &[(&'static str, &str)]) -> $instrument {
            match metric.unit {
                Some(Unit::Seconds) => {
                    metrics::$describe!(metric.name, metrics::Unit::Seconds, metric.help)
                }
                Some(Unit::Bytes) => {
                    metrics::$describe!(metric.name, metrics::Unit::Bytes, metric.help)
                }
                None => metrics::$describe!(metric.name, metric.help),
            }
            let labels = labels
                .iter()
                .map(|(name, value)| metrics::Label::new(*name, (*value).to_owned()));
            metrics::$make!(metric.name, Vec::from_iter(labels))
        }
    };
}

instrument!(counter, describe_counter, Counter);
instrument!(gauge, describe_gauge, Gauge);
instrument!(histogram, describe_histogram, Histogram);
