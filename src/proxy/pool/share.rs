//! Applies this process's part of the limits to its pools, while the proxy has other processes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::allocator::{Pool, PoolState, Pools};
use super::allowance::{Allowance, Load};
use super::limits::{PoolKind, PoolLimits, SharedLimit};
use super::slot::{SlotStatus, SlotUsage};

/// Time for which a peak in demand counts, so that connections do not move back and forth.
const DEMAND_TTL: Duration = Duration::from_secs(1);

/// The loads of one process, by a key that names the limit alike in every process and version.
pub(crate) type Loads = BTreeMap<String, Load>;

/// The loads that the processes have last published, oldest process first.
#[derive(Debug, Default)]
pub(super) struct ProcessLoads {
    all: Vec<Loads>,
    own: usize,
}

/// One pool's view of the division.
#[derive(Debug)]
pub(super) struct PoolShare {
    /// Replaces the configured limits while there are other processes.
    pub(super) limits: Option<PoolLimits>,
    size_key: String,
    pinned_key: String,
    scopes: Vec<(String, SharedLimit)>,
    peak_demand: (usize, Instant),
}

impl PoolShare {
    pub(super) fn new(pool: &Pool, loads: &ProcessLoads) -> Self {
        let Pool { address, group, limits, .. } = pool;
        let (kind, user, database) = (limits.kind.key(), &group.user, &group.database);
        let key = |limit: &str| format!("{address}\0{limit} {kind}\0{user}\0{database}");
        let scopes = limits.scopes(group).into_iter();
        let mut share = Self {
            limits: None,
            size_key: key("size"),
            pinned_key: key("pinned"),
            scopes: scopes.map(|limit| (format!("{address}\0{}", limit.key()), limit)).collect(),
            peak_demand: (0, Instant::now()),
        };
        share.limits = loads.limits(limits, &share);
        share
    }
}

impl ProcessLoads {
    fn of(&self, key: &str) -> Vec<Load> {
        self.all.iter().map(|loads| loads.get(key).copied().unwrap_or_default()).collect()
    }

    fn is_alone(&self) -> bool {
        self.all.len() < 2
    }

    fn limits(&self, configured: &PoolLimits, share: &PoolShare) -> Option<PoolLimits> {
        if self.is_alone() {
            return None;
        }
        let part = |key: &str, max: usize| {
            let Allowance { open, keep } = Allowance::new(&self.of(key), self.own, max);
            // A dedicated session is refused rather than queued, so it cannot wait for its part.
            max.min(if configured.kind == PoolKind::Dedicated { keep } else { open })
        };
        let shared = share.scopes.iter();
        let shared = shared.map(|(key, limit)| limit.with_max(part(key, limit.max)));
        let older = &self.of(&share.pinned_key)[..self.own];
        Some(PoolLimits {
            size: part(&share.size_key, configured.size),
            pinned_max: configured.pinned_max.saturating_sub(older.iter().map(|l| l.held).sum()),
            // Each limit costs time at every handoff.
            shared: shared.filter(|limit| limit.max < SharedLimit::UNLIMITED / 1024).collect(),
            ..*configured
        })
    }
}

impl PoolState {
    /// Measures the pool's load, counting all of its connections.
    fn sample(&mut self) -> Load {
        let (held, limits) = (self.slots.len(), &self.pool.limits);
        if limits.kind == PoolKind::Dedicated {
            return Load { held, fixed: held, ..Load::default() };
        }
        let was_used = self.slots.values().any(|slot| {
            slot.usage() != SlotUsage::Pinned && slot.idle_since().elapsed() < DEMAND_TTL
        });
        let busy = self.count(SlotUsage::Active) + self.waiters.len();
        let (demand, peak) =
            (busy.max(was_used.into()).min(limits.size), &mut self.share.peak_demand);
        if demand >= peak.0 || peak.1.elapsed() >= DEMAND_TTL {
            *peak = (demand, Instant::now());
        }
        Load { max: None, held, demand: peak.0, fixed: self.count(SlotUsage::Pinned) }
    }
}

/// The pools of this process under one limit.
#[derive(Default)]
struct Scope<'a> {
    load: Load,
    pools: Vec<&'a PoolState>,
}

impl<'a> Scope<'a> {
    fn add(&mut self, pool: &'a PoolState, load: Load, max: usize) {
        self.load = Load {
            max: Some(max),
            held: self.load.held + load.held,
            fixed: self.load.fixed + load.fixed,
            demand: self.load.demand + load.demand,
        };
        self.pools.extend(pool.is_shared().then_some(pool));
    }

    /// Retires the connections beyond `keep`, those first that can be closed soonest.
    fn retire_beyond(&self, keep: usize) {
        // The demand may be too new to have been published.
        let keep = keep.max(self.load.fixed + self.load.demand.min(1));
        let Some(excess @ 1..) = self.load.held.checked_sub(keep) else { return };
        let rank = |slot: &SlotStatus| match slot.usage() {
            SlotUsage::Pinned => None,
            SlotUsage::Closing => Some(0),
            _ if slot.is_retired() => Some(0),
            SlotUsage::Free => Some(1),
            SlotUsage::Idle | SlotUsage::Releasing => Some(2),
            SlotUsage::Active => Some(3),
        };
        let slots = self.pools.iter().flat_map(|pool| pool.slots.values());
        let mut slots: Vec<_> = slots
            .filter_map(|slot| Some(((rank(slot)?, Reverse(slot.idle_since())), slot)))
            .collect();
        slots.sort_by_key(|(rank, _)| *rank);
        slots.iter().take(excess).for_each(|(_, slot)| slot.retire());
    }
}

impl Pools {
    /// Divides the limits by the published loads of all processes, of which this one is at index
    /// `own`. Returns its current loads.
    pub(crate) fn share_limits(self: &Arc<Self>, all: Vec<Loads>, own: usize) -> Loads {
        let loads = ProcessLoads { all, own };
        self.update(|registry, deferred| {
            let samples: Vec<Load> = registry.pools.values_mut().map(PoolState::sample).collect();
            let (mut scopes, mut current) = (BTreeMap::<&String, Scope<'_>>::new(), Loads::new());
            for (state, load) in registry.pools.values().zip(samples) {
                for (key, limit) in &state.share.scopes {
                    scopes.entry(key).or_default().add(state, load, limit.max);
                }
                let (mut sized, size) = (load, state.pool.limits.size);
                if state.is_shared() {
                    let exempt = load.fixed.min(state.limits().pinned_max);
                    let pinned = Load { held: exempt, ..Load::default() };
                    current.insert(state.share.pinned_key.clone(), pinned);
                    (sized.held, sized.fixed) = (load.held - exempt, load.fixed - exempt);
                    // After a password change, the last connection could not be replaced.
                    let has_last = load.held > load.fixed && state.pool.group.clients() > 0;
                    sized.demand = load.demand.max(has_last.into());
                }
                scopes.entry(&state.share.size_key).or_default().add(state, sized, size);
            }
            for (key, scope) in scopes {
                if let Some(max) = scope.load.max.filter(|_| !loads.is_alone()) {
                    scope.retire_beyond(Allowance::new(&loads.of(key), own, max).keep);
                }
                current.insert(key.clone(), scope.load);
            }
            for state in registry.pools.values_mut() {
                state.share.limits = loads.limits(&state.pool.limits, &state.share);
                let retired = state.free.extract_if(.., |server| server.slot.status.is_retired());
                retired.for_each(|server| deferred.close(server));
            }
            registry.loads = loads;
            current
        })
    }
}
