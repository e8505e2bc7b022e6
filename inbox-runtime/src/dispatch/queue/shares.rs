//! Divides the workers of one kind among the lanes, and those of a lane between its retries and its new items.

use super::lane::{Class, WorkerKind};

/// The lane and the class that a worker serves, from taking an item until it asks for the next one.
pub(super) type Sublane = (usize, Class);

pub(super) struct Shares {
    lanes: Vec<Share>,
    /// Lanes that also share a combined limit, and that limit.
    pub(super) joint: (Vec<usize>, usize),
    /// The lane that wins a tie.
    turn: usize,
}

struct Share {
    limit: usize,
    /// How many workers run new items, and how many run retries.
    busy: [usize; 2],
    /// The class that wins a tie.
    turn: Class,
}

impl Shares {
    /// `limits` says for each lane how many workers may serve it.
    pub(super) fn new(kind: WorkerKind, limits: &[usize]) -> Self {
        let (busy, turn) = (
            [0; 2],
            Class {
                kind,
                is_retry: true,
            },
        );
        Self {
            lanes: Vec::from_iter(limits.iter().map(|&limit| Share { limit, busy, turn })),
            joint: (Vec::new(), 0),
            turn: 0,
        }
    }

    /// Picks the least busy lane that has room and work, and in it the less busy class that has work.
    pub(super) fn pick(&self, has_work: impl Fn(&Sublane) -> bool) -> Option<Sublane> {
        let in_turn = (self.turn..self.lanes.len()).chain(0..self.turn);
        let open = in_turn.filter(|lane| self.has_room(*lane));
        let sublanes = open.filter_map(|lane| {
            let Share { busy, turn, .. } = self.lanes[lane];
            let sublanes = [(lane, turn), (lane, turn.other())].into_iter();
            sublanes
                .filter(&has_work)
                .min_by_key(|(_, class)| busy[usize::from(class.is_retry)])
        });
        sublanes.min_by_key(|(lane, _)| self.busy(*lane))
    }

    pub(super) fn enter(&mut self, (lane, class): Sublane) {
        self.lanes[lane].busy[usize::from(class.is_retry)] += 1;
        self.lanes[lane].turn = class.other();
        self.turn = lane + 1;
    }

    pub(super) fn leave(&mut self, (lane, class): Sublane) {
        self.lanes[lane].busy[usize::from(class.is_retry)] -= 1;
    }

    /// Lets a sublane win the next tie, because it did not use its turn.
    pub(super) fn restore_turn(&mut self, (lane, class): Sublane) {
        self.lanes[lane].turn = class;
        self.turn = lane;
    }

    pub(super) fn limit(&self, lane: usize) -> usize {
        self.lanes[lane].limit
    }

    pub(super) fn has_room(&self, lane: usize) -> bool {
        let (lanes, limit) = &self.joint;
        let together = || lanes.iter().map(|lane| self.busy(*lane)).sum::<usize>();
        self.busy(lane) < self.limit(lane) && (!lanes.contains(&lane) || together() < *limit)
    }

    fn busy(&self, lane: usize) -> usize {
        self.lanes[lane].busy.iter().sum()
    }
}
