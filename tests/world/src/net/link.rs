//! Directed links between machines: their delay, loss, duplication and cuts.

use std::collections::BTreeMap;

use super::{Port, Route};
use crate::exec::{self, MachineId, Nanos, RngStream};

/// A class of traffic, so that a fault can affect only part of a link's traffic. Ports use lane 0
/// unless [`super::set_lane`] assigns another.
pub type Lane = u8;

/// Delay, loss and duplication of a link. Messages are reordered whenever their delays differ
/// enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkQuality {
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
    /// Size in bytes above which messages are lost.
    pub mtu: usize,
}

impl Default for LinkQuality {
    /// A good local network.
    fn default() -> Self {
        Self {
            delay_us: 100,
            jitter_us: 300,
            late_ppm: 2_000,
            late_us: 5_000,
            loss_ppm: 0,
            duplicate_ppm: 0,
            mtu: usize::MAX,
        }
    }
}

impl LinkQuality {
    /// Quality of the loopback link within one machine.
    pub const LOCAL: Self = Self {
        delay_us: 10,
        jitter_us: 20,
        late_ppm: 0,
        late_us: 0,
        loss_ppm: 0,
        duplicate_ppm: 0,
        mtu: usize::MAX,
    };

    fn delay(&self, rng: &mut RngStream) -> Nanos {
        let mut micros = self.delay_us + rng.below(self.jitter_us + 1);
        if rng.chance(self.late_ppm) {
            micros += rng.below(self.late_us + 1);
        }
        micros * 1_000
    }
}

/// Fault state of one direction between two machines, or of one lane on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkState {
    /// Override of the baseline quality.
    pub(super) quality: Option<LinkQuality>,
    /// Number of faults that cut the link.
    pub(super) cuts: u32,
}

impl LinkState {
    /// Adds or removes a cut.
    pub(super) fn cut(&mut self, add: bool) {
        self.cuts = if add { self.cuts + 1 } else { self.cuts.saturating_sub(1) };
    }
}

/// All links.
#[derive(Default)]
pub(super) struct LinkTable {
    pub(super) baseline: LinkQuality,
    /// Links with faults that affect all lanes.
    pub(super) all_lanes: BTreeMap<(MachineId, MachineId), LinkState>,
    pub(super) per_lane: BTreeMap<(MachineId, MachineId, Lane), LinkState>,
    pub(super) lanes: BTreeMap<Port, Lane>,
    rng: BTreeMap<(MachineId, MachineId), RngStream>,
}

impl LinkTable {
    fn lane_state(&self, route: Route) -> Option<&LinkState> {
        if self.per_lane.is_empty() {
            return None;
        }
        let lane = self.lanes.get(&route.port).copied().unwrap_or_default();
        self.per_lane.get(&(route.from, route.to, lane))
    }

    /// Returns whether the direction is cut for all traffic.
    pub(super) fn is_fully_cut(&self, from: MachineId, to: MachineId) -> bool {
        from != to && self.all_lanes.get(&(from, to)).is_some_and(|link| link.cuts > 0)
    }

    /// Returns whether the direction is cut for this port's traffic.
    pub(super) fn is_cut(&self, route: Route) -> bool {
        let lane_cut =
            || route.from != route.to && self.lane_state(route).is_some_and(|link| link.cuts > 0);
        self.is_fully_cut(route.from, route.to) || lane_cut()
    }

    pub(super) fn mtu(&self, route: Route) -> usize {
        self.quality(route).mtu
    }

    fn quality(&self, route: Route) -> LinkQuality {
        if route.from == route.to {
            return LinkQuality::LOCAL;
        }
        self.lane_state(route).and_then(|link| link.quality).unwrap_or(self.baseline)
    }

    /// Returns the link's random number stream, which is named after its two machines.
    fn rng(&mut self, route: Route) -> &mut RngStream {
        self.rng.entry((route.from, route.to)).or_insert_with(|| {
            let (from, to) = (exec::machine_name(route.from), exec::machine_name(route.to));
            exec::rng_stream(&format!("link/{from}>{to}"))
        })
    }

    /// Returns the delay of one packet, or `None` if it is lost. Cuts are ignored here so that they
    /// do not shift later random numbers.
    pub(super) fn packet_delay(&mut self, route: Route) -> Option<Nanos> {
        let quality = self.quality(route);
        let rng = self.rng(route);
        let lost = rng.chance(quality.loss_ppm);
        let delay = quality.delay(rng);
        (!lost).then_some(delay)
    }

    /// Decides whether a packet is duplicated.
    pub(super) fn is_duplicated(&mut self, route: Route) -> bool {
        let ppm = self.quality(route).duplicate_ppm;
        ppm > 0 && self.rng(route).chance(ppm)
    }
}
