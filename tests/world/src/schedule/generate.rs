//! Generates a fault plan from a seed and a profile.
//!
//! Picks the topology and the settings, and defines the fault families of each profile.

use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_types::Tags;

use super::fault_target::NodeSelector;
use super::operation::{OperatorAction, PlannedOperation, SpecChange};
use super::options::OptionSet;
use super::plan::{
    ClockClass, ControllerRole, DiskClass, FaultPlan, MemberPlan, NodePlan, PlanSettings, Topology,
    Workload,
};
use super::random_faults::{FaultFamily, PlanGenerator, START_MS, random_tags};
use super::rng::Rng;
use super::scenarios::{GENERAL_SCENARIOS, Scenario, ScenarioKind};
use super::targeted_scenarios::{
    CONTROL_PLANE_SCENARIOS, DURABILITY_SCENARIOS, EARLY_FAILOVER_SCENARIOS, FENCING_SCENARIOS,
    OPENING_SCENARIOS,
};
use super::{degraded, failsafe, witnesses};

/// The kind of plans to generate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// All faults that are possible with bounded clock error and honest disks, and sometimes more.
    All,
    /// No faults, only clients and an operator.
    Calm,
    /// Network faults only.
    Network,
    /// Crashes, restarts and pauses.
    Crashes,
    /// Every plan has clock errors beyond the bound.
    Clocks,
    /// Every plan has disk faults; some disks ignore fsync.
    Disks,
    /// Switchovers, manual failovers, tag changes and controller changes.
    Operator,
    /// Mixed faults, with clients that override the read-only default, and asynchronous replication
    /// in most plans.
    Rude,
    /// Mixed faults, with a very wide clock error bound and clocks that use all of it.
    WideClocks,
    /// Mixed faults, with commits that wait for two standbys.
    TwoConfirm,
    /// Mixed faults, with members tagged `clonefrom`.
    CloneFrom,
    /// All faults, with five members.
    Five,
    /// Control plane faults at critical moments: elections, leadership transfers, wiped stores.
    Control,
    /// Faults of a single controller that is not the Raft leader, and nothing else.
    Follower,
    /// Durability: varies which members have acknowledged a commit and which are then lost.
    Data,
    /// Like the durability profile, while the cluster configuration changes.
    Settings,
    /// Restarts, reinitializations and pauses requested by an operator, while members fail and
    /// return.
    Jobs,
    /// Members are removed and added again while others fail.
    Members,
    /// Failsafe mode with separate controllers that become unreachable.
    Failsafe,
    /// New primaries are delayed between their promotion and their first write.
    Openings,
    /// Early failovers, which do not wait for the old primary's lease to expire.
    Early,
    /// Damaged WAL, a reverted member or a cloned standby, and then the loss of the primary.
    Witnesses,
    /// Slow replies, a broken link, blocked replication, short outages or a reverted controller.
    Degraded,
    /// Nodes are drained and shut down while others fail.
    Maintenance,
    /// The lease timing changes while primaries are lost.
    Timing,
    /// Five members in three zones, which are lost as a whole.
    Zones,
    /// Major version upgrades that are canceled, reverted and repeated, with faults at each stage.
    Upgrade,
    /// Three times the calls that the Raft leader can serve, with stalls or the loss of the primary.
    Overload,
    /// Slow replay, recovery conflicts and dropped large packets, beside other faults.
    Replay,
    /// The cluster follows a source, and is promoted and demoted, with faults at each step.
    Cutover,
    /// Catalog locks that block all logins on the standbys, beside other faults.
    Locks,
}

impl Profile {
    /// All profiles by name.
    pub const ALL: &[(&str, Profile)] = &[
        ("all", Profile::All),
        ("calm", Profile::Calm),
        ("network", Profile::Network),
        ("crashes", Profile::Crashes),
        ("clocks", Profile::Clocks),
        ("disks", Profile::Disks),
        ("operator", Profile::Operator),
        ("rude", Profile::Rude),
        ("wide-clocks", Profile::WideClocks),
        ("two-confirm", Profile::TwoConfirm),
        ("clone-from", Profile::CloneFrom),
        ("five", Profile::Five),
        ("control", Profile::Control),
        ("follower", Profile::Follower),
        ("data", Profile::Data),
        ("settings", Profile::Settings),
        ("jobs", Profile::Jobs),
        ("members", Profile::Members),
        ("failsafe", Profile::Failsafe),
        ("openings", Profile::Openings),
        ("early", Profile::Early),
        ("witnesses", Profile::Witnesses),
        ("degraded", Profile::Degraded),
        ("maintenance", Profile::Maintenance),
        ("timing", Profile::Timing),
        ("zones", Profile::Zones),
        ("upgrade", Profile::Upgrade),
        ("overload", Profile::Overload),
        ("replay", Profile::Replay),
        ("cutover", Profile::Cutover),
        ("locks", Profile::Locks),
    ];

    pub fn from_name(name: &str) -> Option<Profile> {
        Self::ALL.iter().find(|(n, _)| *n == name).map(|(_, profile)| *profile)
    }

    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, p)| *p == self).map_or("", |(name, _)| name)
    }

    pub(super) fn families(self) -> &'static [FaultFamily] {
        use FaultFamily::*;
        match self {
            Profile::All | Profile::Five => &[
                Lossy,
                Delays,
                Cuts,
                Partitions,
                Daemons,
                Machines,
                Postgres,
                Pauses,
                Clocks,
                Disks,
                Wipes,
                Senders,
                Operator,
                Controllers,
                Scenarios,
                Scenarios,
            ],
            Profile::Calm => &[Operator],
            Profile::Degraded | Profile::Replay | Profile::Maintenance | Profile::Zones => &[],
            Profile::Witnesses | Profile::Timing | Profile::Upgrade | Profile::Overload => &[],
            Profile::Cutover | Profile::Locks => &[],
            Profile::Network => &[Lossy, Delays, Cuts, Partitions],
            Profile::Crashes => &[Daemons, Machines, Postgres, Pauses, Scenarios],
            Profile::Clocks => &[Clocks, Pauses, Cuts, Partitions, Scenarios],
            Profile::Disks => &[Disks, Machines, Daemons, Wipes, Scenarios],
            Profile::Operator => &[Operator, Controllers, Postgres, Scenarios],
            Profile::Rude | Profile::WideClocks => {
                &[Scenarios, Scenarios, Scenarios, Cuts, Daemons, Postgres, Pauses, Operator]
            }
            Profile::Control => &[Scenarios, Scenarios, Scenarios, Controllers],
            Profile::Follower => &[Follower],
            Profile::Openings => &[Scenarios],
            Profile::Early => &[Scenarios, Scenarios, Scenarios, Cuts, Pauses, Operator],
            Profile::Failsafe => &[
                Scenarios, Scenarios, Scenarios, Scenarios, Scenarios, Cuts, Daemons, Members,
                Operator,
            ],
            Profile::Jobs => &[Jobs, Jobs, Jobs, Operator, Postgres, Machines, Daemons, Cuts],
            Profile::Members => {
                &[Members, Members, Members, Operator, Jobs, Postgres, Machines, Daemons, Cuts]
            }
            Profile::Data | Profile::Settings | Profile::TwoConfirm | Profile::CloneFrom => {
                &[Scenarios, Scenarios, Scenarios, Cuts, Machines, Senders]
            }
        }
    }

    fn shapes(self) -> &'static [ScenarioKind] {
        match self {
            Profile::Control => CONTROL_PLANE_SCENARIOS,
            Profile::Failsafe => failsafe::SHAPES,
            Profile::Openings => OPENING_SCENARIOS,
            Profile::Early => EARLY_FAILOVER_SCENARIOS,
            Profile::Rude | Profile::WideClocks => FENCING_SCENARIOS,
            Profile::Data | Profile::Settings | Profile::CloneFrom | Profile::TwoConfirm => {
                DURABILITY_SCENARIOS
            }
            _ => GENERAL_SCENARIOS,
        }
    }
}

/// Time limit for the cluster to recover after the horizon.
const HEAL_MS: u64 = 120_000;

/// Generates the plan of a seed deterministically. Changing this function changes what each seed
/// means, so failing plans are saved as text.
pub fn generate(seed: u64, profile: Profile) -> FaultPlan {
    generate_with(seed, profile, OptionSet::of_seed(seed))
}

/// Generates the plan of a seed with `options` instead of those that the seed draws.
pub fn generate_with(seed: u64, profile: Profile, options: OptionSet) -> FaultPlan {
    let mut plan = base_plan(seed, profile);
    options.enable_in(&mut plan.settings.spec);
    plan
}

/// Generates a plan that has failsafe or early failover only if its faults are aimed at them.
pub(super) fn base_plan(seed: u64, profile: Profile) -> FaultPlan {
    match profile {
        Profile::Maintenance => return super::maintenance::plan(seed),
        Profile::Replay => return super::replay::plan(seed),
        Profile::Locks => return super::catalog_locks::plan(seed),
        Profile::Zones => return super::zones::plan(seed),
        Profile::Upgrade => return super::upgrade::plan(seed),
        Profile::Cutover => return super::cutover::plan(seed),
        Profile::Overload => return super::overload::plan(seed),
        Profile::Timing => return super::timing::plan(seed),
        _ => {}
    }
    let mut rng = Rng::new(seed, 1);
    if profile == Profile::Witnesses {
        let topology = witnesses::topology();
        let mut settings = random_settings(&mut rng, &topology, false, false);
        settings.upgraded = true;
        witnesses::adjust(&mut settings);
        let mut faults = witnesses::faults(seed, &mut rng);
        faults.sort_by_key(|f| f.at_ms);
        let (horizon_ms, operations) = (witnesses::HORIZON_MS, Vec::new());
        return FaultPlan {
            seed,
            horizon_ms,
            heal_ms: HEAL_MS,
            topology,
            settings,
            faults,
            operations,
        };
    }
    if profile == Profile::Degraded {
        let topology = degraded::topology(seed);
        let mut settings = random_settings(&mut rng, &topology, false, false);
        let (mut faults, operations) = degraded::generate_faults(seed, &mut rng, &mut settings);
        faults.sort_by_key(|f| f.at_ms);
        let horizon_ms = degraded::HORIZON_MS;
        return FaultPlan {
            seed,
            horizon_ms,
            heal_ms: HEAL_MS,
            topology,
            settings,
            faults,
            operations,
        };
    }
    let beyond = match profile {
        Profile::Clocks => true,
        Profile::All => rng.percent(8),
        _ => false,
    };
    let lying = match profile {
        Profile::Disks => rng.percent(30),
        Profile::All => rng.percent(4),
        _ => false,
    };
    let mut topology = match profile {
        Profile::Failsafe => failsafe::topology(&mut rng),
        _ => random_topology(&mut rng, profile),
    };
    let mut settings = random_settings(&mut rng, &topology, beyond, lying);
    // Uses a separate random stream, so that the rest of the plan does not depend on it.
    settings.upgraded = Rng::new(seed, 2).percent(75);
    settings.paced_clusters = (profile == Profile::Failsafe && seed % 5 == 2).then_some(10_000);
    adjust(&mut rng, profile, &mut topology, &mut settings);
    let first = match profile {
        Profile::Failsafe => failsafe::late_member_scenario(&mut rng, &topology, &mut settings),
        _ => Scenario::default(),
    };
    let horizon_ms = START_MS + rng.log_uniform(15_000, 90_000);
    let mut generator =
        PlanGenerator { rng, topology, settings, horizon_ms, out: Default::default(), wiped: 0 };
    generator.out = (first.faults, first.operations);
    generator.pick_clock_rates();
    generator.add_episodes(profile.families(), profile.shapes());
    let PlanGenerator { mut rng, topology, settings, out: (mut faults, mut operations), .. } =
        generator;
    if profile == Profile::Settings {
        operations.extend(spec_changes(&mut rng, horizon_ms));
    }
    if profile == Profile::Follower {
        let what = OperatorAction::TransferLeadership { to: NodeSelector::Node(0) };
        operations.push(PlannedOperation { at_ms: START_MS - 2000, on: None, what });
        faults.iter_mut().for_each(|f| f.at_ms = f.at_ms.max(START_MS));
    }
    faults.retain(|f| f.at_ms < horizon_ms);
    operations.retain(|o| o.at_ms < horizon_ms);
    faults.sort_by_key(|f| f.at_ms);
    operations.sort_by_key(|o| o.at_ms);
    FaultPlan { seed, horizon_ms, heal_ms: HEAL_MS, topology, settings, faults, operations }
}

/// Generates repeated changes of the cluster configuration.
fn spec_changes(rng: &mut Rng, horizon_ms: u64) -> Vec<PlannedOperation> {
    let mut changes = Vec::new();
    let mut at_ms = START_MS;
    while at_ms < horizon_ms {
        let setting = match rng.below(8) {
            0 => SpecChange::Synchronous(SynchronousMode::Priority),
            1 => SpecChange::Synchronous(SynchronousMode::Quorum),
            2 => SpecChange::ShrinkAfterMs(rng.log_uniform(1000, 5000)),
            _ => SpecChange::WriteQuorum(rng.between(1, 2) as u32),
        };
        changes.push(PlannedOperation { at_ms, on: None, what: OperatorAction::Set(setting) });
        at_ms += rng.between(1000, 8000);
    }
    changes
}

/// Applies the settings that a profile requires.
fn adjust(rng: &mut Rng, profile: Profile, topology: &mut Topology, settings: &mut PlanSettings) {
    let spec = &mut settings.spec;
    if profile.shapes() != GENERAL_SCENARIOS {
        // These plans have many crashes, and each must be followed by a failover.
        spec.crash_failovers_max = 1000;
    }
    match profile {
        Profile::Rude | Profile::WideClocks => {
            settings.workload.rude = true;
            settings.workload.write_every_ms = settings.workload.write_every_ms.min(80);
            if rng.percent(70) {
                spec.synchronous = SynchronousMode::Async;
                spec.write_quorum_min = 0;
                // Without a lag limit, only a fully caught-up standby is ever promoted.
                spec.max_lag_bytes = rng.percent(80).then_some(1 << 24);
            }
            if profile == Profile::WideClocks {
                spec.timing.clock_error_ppm = 100_000;
            }
        }
        Profile::Failsafe => failsafe::adjust(rng, settings),
        // Clients that override the read-only default would not notice that the server is still
        // closed to writes.
        Profile::Openings => settings.workload.rude = false,
        Profile::Early => {
            spec.early_takeover = true;
            settings.workload.write_every_ms = settings.workload.write_every_ms.min(120);
            spec.shrink_after_ms = spec.shrink_after_ms.min(rng.between(1000, 2000));
            // Asynchronous clusters never fail over early.
            if rng.percent(20) {
                spec.synchronous = SynchronousMode::Async;
                spec.write_quorum_min = 0;
                spec.max_lag_bytes = Some(1 << 24);
            }
        }
        Profile::Follower => {
            spec.synchronous = SynchronousMode::Quorum;
            spec.write_quorum = 1;
            spec.write_quorum_min = 1;
        }
        Profile::Data | Profile::Settings => {
            settings.workload.write_every_ms = settings.workload.write_every_ms.min(120);
            spec.shrink_after_ms = spec.shrink_after_ms.min(rng.between(1000, 2000));
        }
        Profile::TwoConfirm => {
            spec.synchronous = SynchronousMode::Quorum;
            spec.write_quorum = 2;
            spec.write_quorum_min = spec.write_quorum_min.clamp(1, 2);
        }
        Profile::CloneFrom => {
            for member in topology.nodes.iter_mut().filter_map(|n| n.member.as_mut()) {
                member.tags.clonefrom = rng.percent(60);
            }
        }
        _ => {}
    }
}

fn random_topology(rng: &mut Rng, profile: Profile) -> Topology {
    let plain = |controller, member: bool| NodePlan {
        controller,
        member: member.then(|| MemberPlan { priority: 0, tags: Tags::default() }),
        clock_ppm: 0,
    };
    let (votes, none) = (ControllerRole::Voter, ControllerRole::No);
    let drawn = match profile {
        Profile::Five => 15,
        Profile::Control | Profile::Follower => 0,
        Profile::TwoConfirm | Profile::CloneFrom | Profile::Data | Profile::Settings => {
            *rng.pick(&[0, 0, 0, 15, 17])
        }
        _ => rng.below(20),
    };
    let mut nodes = match drawn {
        // Three nodes with all roles is the default.
        0..=11 => vec![plain(votes, true); 3],
        // Two members and a witness.
        12..=14 => vec![plain(votes, true), plain(votes, true), plain(votes, false)],
        15..=16 => vec![plain(votes, true); 5],
        // A member without a controller.
        17 => [vec![plain(votes, true); 3], vec![plain(none, true)]].concat(),
        18 => [vec![plain(votes, true); 3], vec![plain(ControllerRole::Spare, false)]].concat(),
        _ => [vec![plain(votes, true); 4], vec![plain(votes, false)]].concat(),
    };
    for node in &mut nodes {
        if let Some(member) = &mut node.member
            && rng.percent(15)
        {
            member.priority = rng.between_signed(-5, 5) as i32;
        }
    }
    // Tag only the last member, so that enough others can become primary.
    let members = nodes.iter().filter(|n| n.member.is_some()).count();
    if members > 2
        && rng.percent(15)
        && let Some(last) = nodes.iter().rposition(|n| n.member.is_some())
        && let Some(member) = &mut nodes[last].member
    {
        member.tags = random_tags(rng, last);
    }
    Topology::new(nodes)
}

fn random_settings(rng: &mut Rng, topology: &Topology, beyond: bool, lying: bool) -> PlanSettings {
    let members = topology.members();
    let mut spec = ClusterSpec::new(members.iter().map(|n| Topology::member_name(*n)).collect());
    if members.len() > 2 {
        match rng.below(10) {
            0 => spec.synchronous = SynchronousMode::Priority,
            1 => spec.synchronous = SynchronousMode::Async,
            _ => {}
        }
    }
    if spec.synchronous == SynchronousMode::Async {
        spec.write_quorum_min = 0;
        if rng.percent(50) {
            spec.max_lag_bytes = Some(rng.log_uniform(1 << 10, 1 << 24));
        }
    } else if members.len() > 2 {
        spec.write_quorum = if rng.percent(15) { 2 } else { 1 };
        let least = u64::from(rng.percent(85));
        spec.write_quorum_min = rng.between(least, u64::from(spec.write_quorum)) as u32;
    }
    // With the default delay, the run would end before the synchronous configuration shrinks.
    spec.shrink_after_ms = rng.log_uniform(1000, 10_000);
    let mut workload = Workload { write_every_ms: rng.log_uniform(30, 600), ..Workload::default() };
    workload.held_writers = rng.between(0, 3) as u32;
    workload.fresh_writers = rng.between(1, 2) as u32;
    workload.read_every_ms = rng.log_uniform(200, 1500);
    workload.rude = rng.percent(30);
    let latency_us_min = rng.log_uniform(50, 2000);
    PlanSettings {
        clocks: if beyond { ClockClass::BeyondBound } else { ClockClass::WithinBound },
        disks: if lying { DiskClass::Lying } else { DiskClass::Honest },
        latency_us_min,
        latency_us_max: latency_us_min * rng.between(1, 8),
        sync_us_max: rng.log_uniform(100, 12_000),
        snapshot_entries: if rng.percent(40) { rng.log_uniform(10, 400) } else { 2000 },
        keep_entries: if rng.percent(40) { rng.log_uniform(5, 200) } else { 5000 },
        fast: false,
        upgraded: false,
        failovers: None,
        pause_ms_max: None,
        call_costs: None,
        paced_clusters: None,
        workload,
        spec,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn plans_are_valid_and_deterministic() {
        for (name, profile) in Profile::ALL {
            assert_eq!(Profile::from_name(name), Some(*profile));
            assert_eq!(profile.name(), *name);
            for seed in 0..500 {
                let plan = generate(seed, *profile);
                assert_eq!(plan.validation_error(), None, "seed {seed}, profile {name}");
                assert_eq!(plan, generate(seed, *profile));
            }
        }
    }

    #[test]
    fn every_fault_kind_is_generated() {
        let mut kinds: BTreeMap<String, u32> = BTreeMap::new();
        let mut heal = 0;
        for seed in 0..2000 {
            let plan = generate(seed, Profile::All);
            heal += u32::from(plan.guarantees().heals);
            for fault in &plan.faults {
                *kinds.entry(fault.what.name()).or_default() += 1;
            }
            for operation in &plan.operations {
                let value = serde_json::to_value(&operation.what).unwrap();
                let name = value.as_object().unwrap().keys().next().unwrap().clone();
                *kinds.entry(name).or_default() += 1;
            }
        }
        for name in [
            "loss",
            "delay",
            "duplicate",
            "reorder",
            "cut",
            "isolate",
            "split",
            "ring",
            "cut_clients",
            "crash_daemon",
            "crash_machine",
            "kill_postmaster",
            "crash_backend",
            "kill_guard",
            "stop_by_hand",
            "pause",
            "suspend",
            "clock_rate",
            "wall_step",
            "boot_jump",
            "freeze",
            "slow_disk",
            "stuck_disk",
            "failing_disk",
            "full_disk",
            "lying_disk",
            "wipe_disk",
            "stuck_walsender",
            "stuck_replay",
            "switchover",
            "failover",
            "retag",
            "restart_daemon",
            "transfer_leadership",
            "add_controller",
            "remove_controller",
            "replace_controller",
        ] {
            assert!(kinds.get(name).is_some_and(|n| *n >= 10), "{name}: {kinds:?}");
        }
        assert!(heal > 1500, "liveness is checked in only {heal} of 2000 plans");
    }

    #[test]
    fn guarantees_depend_on_clock_and_disk_class() {
        let plan = |clocks, disks| {
            let mut plan = generate(1, Profile::Calm);
            plan.settings.clocks = clocks;
            plan.settings.disks = disks;
            plan.guarantees()
        };
        let all = plan(ClockClass::WithinBound, DiskClass::Honest);
        assert!(all.one_writer && all.durable && all.heals && all.agreed);
        let clocks = plan(ClockClass::BeyondBound, DiskClass::Honest);
        assert!(!clocks.one_writer && clocks.durable && clocks.heals && clocks.agreed);
        assert!(!plan(ClockClass::WithinBound, DiskClass::Lying).durable);
    }
}
