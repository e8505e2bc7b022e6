//! Compares a contender with the hand-written loop.

use std::fmt;
use std::time::Duration;

use crate::database::Path;
use crate::options::Options;
use crate::stopwatch::Taken;
use crate::{Result, progress};

/// The headings of the cells that [`on_each_path`] returns.
pub(crate) const RATIOS: &str =
    "speed, loopback | speed, delayed | server CPU, loopback | server CPU, delayed";

/// The number of messages in the first turn, which prepares the statements.
pub(crate) const FIRST_TURN: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    ByHand,
    Contender,
}

/// The turns of both sides, by round.
#[derive(Debug)]
pub(crate) struct Comparison(Vec<[Taken; 2]>);

impl Comparison {
    /// Lets the sides take turns of about `seconds` each, so that a drift in the machine's speed affects both.
    ///
    /// `turn` processes the given number of messages, which follows from that side's speed in its previous turn.
    pub(crate) async fn of(
        rounds: usize,
        seconds: f64,
        mut turn: impl AsyncFnMut(Side, usize) -> Result<Taken>,
    ) -> Result<Self> {
        let limit = Duration::from_secs_f64(30.0 + 4.0 * seconds);
        let mut previous: [Option<Taken>; 2] = [None; 2];
        let mut run = async |side: Side, seconds: f64| {
            let previous = &mut previous[side as usize];
            let messages = previous.map_or(FIRST_TURN, |taken| taken.messages_in(seconds));
            let taken = in_time(limit, turn(side, messages)).await;
            let taken = taken.map_err(|error| format!("{side:?}, {messages} messages: {error}"))?;
            Result::Ok(*previous.insert(taken))
        };
        for warm_up in [Side::Contender, Side::ByHand].repeat(2) {
            run(warm_up, seconds / 4.0).await?;
        }
        let mut turns = Vec::new();
        for _ in 0..rounds {
            let contender = run(Side::Contender, seconds).await?;
            turns.push([run(Side::ByHand, seconds).await?, contender]);
        }
        Ok(Self(turns))
    }

    pub(crate) fn speed(&self) -> Option<Spread> {
        self.spread(|[by_hand, contender]| Some(contender.per_second() / by_hand.per_second()))
    }

    /// Returns the ratio of the server's CPU time per message, if there is a server.
    pub(crate) fn server_cpu(&self) -> Option<Spread> {
        self.spread(|[by_hand, contender]| Some(contender.server_cost()? / by_hand.server_cost()?))
    }

    fn spread(&self, value: impl Fn(&[Taken; 2]) -> Option<f64>) -> Option<Spread> {
        let values: Option<Vec<f64>> = self.0.iter().map(value).collect();
        Some(Spread::of(values?.into_iter()))
    }

    /// Prints the ratios, and each side's own figures, which the tables leave out.
    pub(crate) fn print_details(&self, condition: &str) {
        for (name, ratio) in [("speed", self.speed()), ("server CPU", self.server_cpu())] {
            if let Some(ratio) = ratio {
                progress::tell(format_args!("  {condition}: {name} {ratio}"));
            }
        }
        for side in [Side::ByHand, Side::Contender] {
            let per_message = |value: fn(&Taken) -> Option<f64>| {
                median(self.spread(|round| {
                    let turn = &round[side as usize];
                    Some(value(turn)? / turn.messages as f64)
                }))
            };
            progress::tell(format_args!(
                "    {side:?}: {} messages/s; each takes {} µs on the server, {} µs on the client, {} allocations",
                median(self.spread(|round| Some(round[side as usize].per_second()))),
                per_message(|turn| Some(turn.server?.as_secs_f64() * 1e6)),
                per_message(|turn| Some(turn.client.as_secs_f64() * 1e6)),
                per_message(|turn| Some(turn.allocations? as f64)),
            ));
        }
    }
}

/// Compares on each selected path, and returns the cells for [`RATIOS`]. `compare` can skip a path with `None`.
pub(crate) async fn on_each_path(
    options: &Options,
    mut compare: impl AsyncFnMut(Path) -> Result<Option<Comparison>>,
) -> Result<String> {
    let (mut speed, mut server_cpu) = ([None; 2], [None; 2]);
    for &path in &options.paths {
        let comparison = compare(path).await;
        if let Some(comparison) = comparison.map_err(|error| format!("{}: {error}", path.name()))? {
            comparison.print_details(path.name());
            speed[path as usize] = comparison.speed();
            server_cpu[path as usize] = comparison.server_cpu();
        }
    }
    Ok([speed.map(with_spread), server_cpu.map(with_spread)]
        .concat()
        .join(" | "))
}

/// Formats a ratio with its spread, or a dash if nothing was measured.
pub(crate) fn with_spread(ratio: Option<Spread>) -> String {
    ratio.map_or_else(|| "–".to_owned(), |ratio| ratio.to_string())
}

/// Formats the median, or a dash if nothing was measured.
pub(crate) fn median(spread: Option<Spread>) -> String {
    spread.map_or_else(|| "–".to_owned(), |spread| format!("{:.2}", spread.median))
}

pub(crate) async fn in_time<T>(limit: Duration, run: impl Future<Output = Result<T>>) -> Result<T> {
    let ended = tokio::time::timeout(limit, run).await;
    ended.map_err(|_| format!("not done after {limit:.0?}"))?
}

/// The minimum, median and maximum of some values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) least: f64,
    pub(crate) median: f64,
    pub(crate) most: f64,
}

impl Spread {
    pub(crate) fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let at = |place: usize| values.get(place).copied().unwrap_or(f64::NAN);
        let last = values.len().saturating_sub(1);
        Self {
            least: at(0),
            median: f64::midpoint(at(last / 2), at(last.div_ceil(2))),
            most: at(last),
        }
    }

    /// Returns the ratios of the values to a positive `base`.
    pub(crate) fn relative_to(self, base: f64) -> Self {
        Self {
            least: self.least / base,
            median: self.median / base,
            most: self.most / base,
        }
    }
}

/// Formats as `1.07 (1.02–1.11)`. A single value has no parentheses, which would suggest that it was repeated.
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2}", self.median)?;
        if self.least < self.most {
            write!(f, " ({:.2}–{:.2})", self.least, self.most)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_side_is_sized_by_its_own_speed_and_compared_per_message() {
        let comparison = Comparison::of(1, 2.0, async |side, messages| {
            let millis = if side == Side::ByHand { 1 } else { 4 };
            let elapsed = Duration::from_millis(millis * messages as u64);
            Ok(Taken {
                messages,
                elapsed,
                client: elapsed,
                server: Some(elapsed),
                allocations: None,
            })
        });
        let comparison = comparison.await.unwrap();
        assert_eq!(comparison.0[0].map(|turn| turn.messages), [2_000, 500]);
        assert_eq!(median(comparison.speed()), "0.25");
        assert_eq!(median(comparison.server_cpu()), "4.00");
    }

    #[test]
    fn the_median_of_an_even_count_lies_between_the_middle_values() {
        let spread = Spread::of([4.0, 1.0, 2.0, 3.0].into_iter());
        assert_eq!((spread.least, spread.median, spread.most), (1.0, 2.5, 4.0));
    }

    #[test]
    fn a_ratio_has_a_spread_only_if_its_rounds_differ() {
        let speeds = Spread::of([222.0, 204.0, 214.0].into_iter());
        let ratio = speeds.relative_to(200.0);
        assert_eq!(with_spread(Some(ratio)), "1.07 (1.02–1.11)");
        assert_eq!(with_spread(Some(Spread::of([1.07].into_iter()))), "1.07");
        assert_eq!(with_spread(None), "–");
    }
}
