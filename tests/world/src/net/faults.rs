//! Fault injection for the simulated network.

use super::link::{Lane, LinkQuality};
use super::{Port, net};
use crate::exec::MachineId;

/// Sets the quality of all links that have no override.
pub fn set_baseline(quality: LinkQuality) {
    net().borrow_mut().links.baseline = quality;
}

/// Adds or removes one cut of a direction. Cuts are counted, so that ending one fault does not end
/// an overlapping one. Packets in flight are also lost.
pub fn cut(from: MachineId, to: MachineId, add: bool) {
    net().borrow_mut().links.all_lanes.entry((from, to)).or_default().cut(add);
}

/// Returns whether a direction is cut for all traffic.
pub fn is_cut(from: MachineId, to: MachineId) -> bool {
    net().borrow().links.is_fully_cut(from, to)
}

/// Assigns a port to a traffic lane. Replies and both directions of a stream use the lane of the
/// port that was called.
pub fn set_lane(port: Port, lane: Lane) {
    net().borrow_mut().links.lanes.insert(port, lane);
}

/// Sets the quality of one direction for one lane. `None` restores the baseline.
pub fn set_lane_quality(from: MachineId, to: MachineId, lane: Lane, quality: Option<LinkQuality>) {
    net().borrow_mut().links.per_lane.entry((from, to, lane)).or_default().quality = quality;
}

/// Adds or removes one cut of a direction for one lane. Cuts are counted.
pub fn cut_lane(from: MachineId, to: MachineId, lane: Lane, add: bool) {
    net().borrow_mut().links.per_lane.entry((from, to, lane)).or_default().cut(add);
}

/// Marks a machine as powered off or on. A machine that is off sends nothing: no connection
/// refusals, no retransmissions, and no notice that its processes have exited. Call this before
/// killing its scopes.
pub fn set_off(machine: MachineId, off: bool) {
    net().borrow_mut().off.insert(machine, off);
}

/// Returns the numbers of messages sent and lost so far.
pub fn counts() -> (u64, u64) {
    let state = net();
    let state = state.borrow();
    (state.sent, state.lost)
}
