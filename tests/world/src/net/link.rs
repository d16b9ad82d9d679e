//! Directed links between machines: their delay, loss, duplication and cuts.

use std::collections::BTreeMap;

use super::{Port, Way};
use crate::exec::{self, MachineId, Nanos, Stream};

/// A class of traffic, so that a fault can affect only part of a link's traffic. Ports use lane 0
/// unless [`super::set_lane`] assigns another.
pub type Lane = u8;

/// Delay, loss and duplication of a link. Messages are reordered whenever their delays differ
/// enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quality {
    /// Minimum delay, in microseconds.
    pub delay_us: u64,
    /// Maximum normal delay above the minimum, in microseconds.
    pub jitter_us: u64,
    /// Messages per million that get an extra delay.
    pub late_ppm: u32,
    /// Maximum extra delay, in microseconds.
    pub late_us: u64,
    /// Messages per million that are lost.
    pub loss_ppm: u32,
    /// Messages per million that are duplicated.
    pub duplicate_ppm: u32,
}

impl Default for Quality {
    /// A good local network.
    fn default() -> Self {
        Self {
            delay_us: 100,
            jitter_us: 300,
            late_ppm: 2_000,
            late_us: 5_000,
            loss_ppm: 0,
            duplicate_ppm: 0,
        }
    }
}

impl Quality {
    /// Quality of the loopback link within one machine.
    pub const LOCAL: Self = Self {
        delay_us: 10,
        jitter_us: 20,
        late_ppm: 0,
        late_us: 0,
        loss_ppm: 0,
        duplicate_ppm: 0,
    };

    fn delay(&self, rng: &mut Stream) -> Nanos {
        let mut micros = self.delay_us + rng.below(self.jitter_us + 1);
        if rng.chance(self.late_ppm) {
            micros += rng.below(self.late_us + 1);
        }
        micros * 1_000
    }
}

/// Fault state of one direction between two machines, or of one lane on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Link {
    /// Override of the baseline quality.
    pub(super) quality: Option<Quality>,
    /// Number of faults that cut the link.
    pub(super) cuts: u32,
}

impl Link {
    /// Adds or removes a cut.
    pub(super) fn cut(&mut self, is: bool) {
        self.cuts = if is { self.cuts + 1 } else { self.cuts.saturating_sub(1) };
    }
}

/// All links.
#[derive(Default)]
pub(super) struct Links {
    pub(super) usual: Quality,
    /// Links with faults that affect all lanes.
    pub(super) whole: BTreeMap<(MachineId, MachineId), Link>,
    pub(super) part: BTreeMap<(MachineId, MachineId, Lane), Link>,
    pub(super) lanes: BTreeMap<Port, Lane>,
    draws: BTreeMap<(MachineId, MachineId), Stream>,
}

impl Links {
    fn part_of(&self, way: Way) -> Option<&Link> {
        if self.part.is_empty() {
            return None;
        }
        let lane = self.lanes.get(&way.port).copied().unwrap_or_default();
        self.part.get(&(way.from, way.to, lane))
    }

    /// Returns whether the direction is cut for all traffic.
    pub(super) fn is_cut_whole(&self, from: MachineId, to: MachineId) -> bool {
        from != to && self.whole.get(&(from, to)).is_some_and(|link| link.cuts > 0)
    }

    /// Returns whether the direction is cut for this port's traffic.
    pub(super) fn is_cut(&self, way: Way) -> bool {
        let part = || way.from != way.to && self.part_of(way).is_some_and(|link| link.cuts > 0);
        self.is_cut_whole(way.from, way.to) || part()
    }

    fn quality(&self, way: Way) -> Quality {
        if way.from == way.to {
            return Quality::LOCAL;
        }
        self.part_of(way).and_then(|link| link.quality).unwrap_or(self.usual)
    }

    /// Returns the link's random number stream, which is named after its two machines.
    fn draws(&mut self, way: Way) -> &mut Stream {
        self.draws.entry((way.from, way.to)).or_insert_with(|| {
            let (from, to) = (exec::name_of(way.from), exec::name_of(way.to));
            exec::stream(&format!("link/{from}>{to}"))
        })
    }

    /// Returns the delay of one packet, or `None` if it is lost. Cuts are ignored here so that they
    /// do not shift later random numbers.
    pub(super) fn packet(&mut self, way: Way) -> Option<Nanos> {
        let quality = self.quality(way);
        let draws = self.draws(way);
        let lost = draws.chance(quality.loss_ppm);
        let delay = quality.delay(draws);
        (!lost).then_some(delay)
    }

    /// Decides whether a packet is duplicated.
    pub(super) fn is_doubled(&mut self, way: Way) -> bool {
        let ppm = self.quality(way).duplicate_ppm;
        ppm > 0 && self.draws(way).chance(ppm)
    }
}
