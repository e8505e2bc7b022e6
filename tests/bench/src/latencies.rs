//! Latency percentiles and their tables.

use std::fmt;

use crate::results::Spread;

/// Latencies of `N` variants.
#[derive(Debug)]
pub(crate) struct Table<const N: usize> {
    pub(crate) title: String,
    /// A short name of the first variant, which the others are compared with.
    pub(crate) base: &'static str,
    pub(crate) names: [&'static str; N],
    pub(crate) rounds: Vec<[Latencies; N]>,
}

/// Sorted latencies, in microseconds.
#[derive(Debug, Default)]
pub(crate) struct Latencies(Vec<f64>);

impl Latencies {
    pub(crate) fn of(mut micros: Vec<f64>) -> Self {
        micros.sort_by(f64::total_cmp);
        Self(micros)
    }

    /// Returns the nearest-rank percentile.
    pub(crate) fn percentile(&self, hundredths: usize) -> f64 {
        let place = (self.0.len() * hundredths).div_ceil(100).max(1) - 1;
        self.0.get(place).copied().unwrap_or(f64::NAN)
    }
}

impl<const N: usize> fmt::Display for Table<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "### {}\n", self.title)?;
        writeln!(
            f,
            "| variant | messages | p50 µs | p50 relative to {base}, min / median / max | p99 µs | p99 relative to {base}, min / median / max |",
            base = self.base
        )?;
        writeln!(f, "|---|---|---|---|---|---|")?;
        for (index, name) in self.names.into_iter().enumerate() {
            let of = |hundredths| {
                Spread::of(
                    self.rounds
                        .iter()
                        .map(|round| round[index].percentile(hundredths)),
                )
            };
            let ratio = |hundredths| {
                Spread::of(self.rounds.iter().map(|round| {
                    round[index].percentile(hundredths) / round[0].percentile(hundredths)
                }))
            };
            writeln!(
                f,
                "| {name} | {} | {:.0} | {} | {:.0} | {} |",
                self.rounds
                    .iter()
                    .map(|round| round[index].0.len())
                    .sum::<usize>(),
                of(50).median,
                ratio(50),
                of(99).median,
                ratio(99),
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_one_of_the_values() {
        let latencies = Latencies::of((1..=200).rev().map(f64::from).collect());
        assert_eq!(latencies.percentile(50), 100.0);
        assert_eq!(latencies.percentile(99), 198.0);
        assert_eq!(Latencies::of(vec![7.0]).percentile(99), 7.0);
    }
}
