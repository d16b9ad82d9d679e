//! The cluster configuration as a backup repository stores it, and how it is merged into the
//! configuration of a control plane that takes the data over.
//!
//! The merge is three-way. New nodes are often set up from the files that the cluster was created
//! with, and those still have the values and rules that were changed since. So a value that equals
//! the original one gives way to the stored value, and a value that differs was chosen for the new
//! nodes and stays.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::WallMillis;
use serde::{Deserialize, Serialize};

use super::hba::SITE_ROLE_PREFIX;
use super::hba_order::subordinate_network_rules;
use super::{
    ClusterSpec, DatabaseSpec, RoleSpec, SpecChange, display_name, validate_spec,
    without_auth_options,
};
use crate::state::feature_level::FeatureLevel;

/// The file in a restored data directory that passes a [`StoredSpec`] (the backed-up cluster
/// configuration) to the cluster that takes the data over.
pub const STORED_SPEC_FILE: &str = "quorate.cluster.json";

/// Leaves room for JSON escapes within the size that an adoption accepts.
const REMOVED_RULES_BYTES_MAX: usize = super::SPEC_BYTES_MAX / 2;

/// The versions of a host's collation libraries, by `pg_collation.collprovider`. The key `u` is
/// for `C.UTF-8`.
pub type CollationVersions = BTreeMap<String, String>;

/// One version of a cluster's configuration, as stored in a backup repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredSpec {
    pub saved_at: WallMillis,
    /// The control plane that ran the cluster.
    pub control_plane: String,
    /// Revision of the cluster configuration in the control plane that ran the cluster.
    pub revision: u64,
    pub spec: ClusterSpec,
    /// The `[[cluster]]` section in the configuration file of the node that stored this cluster
    /// configuration, if it had one.
    #[serde(default)]
    pub initial: Option<ClusterSpec>,
    /// The collation libraries of the primary's host; empty if unknown.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub collation_versions: CollationVersions,
    /// The `hba` and `ident` lines that only earlier versions had, the latest first. A demoted cluster
    /// still has some of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_rules: Vec<String>,
}

/// The control plane that takes over a cluster's data, and into whose cluster configuration the one
/// from the backup repository is merged.
#[derive(Debug, Clone, Copy)]
pub struct MergeDestination<'a> {
    /// The cluster configuration of the control plane that takes over the data, before the merge.
    pub spec: &'a ClusterSpec,
    /// Whether the destination control plane has run the cluster before. Its configuration is then
    /// not a default, and is kept entirely.
    pub ran_before: bool,
    /// Number of cluster members in the destination control plane.
    pub members: usize,
    /// Version of the feature set that all nodes support in the control plane into which the backed
    /// up configuration is restored.
    pub level: FeatureLevel,
}

/// The result of [`StoredSpec::merge_into`].
#[derive(Debug, Clone, PartialEq)]
pub struct MergedSpec {
    /// The cluster configuration that results from merging the stored one into the destination's.
    pub spec: ClusterSpec,
    /// Settings from the backup repository that the merge left out, each with the reason.
    pub left_out: Vec<String>,
}

impl StoredSpec {
    /// Describes a backed-up cluster configuration for display: its revision and the control plane
    /// that it came from.
    pub fn describe(&self) -> String {
        let (plane, at) = (
            crate::state::alarm::bounded(&self.control_plane),
            quorate_types::calendar::format_timestamp(self.saved_at.0),
        );
        format!("revision {} of control plane {plane}, saved {at}", self.revision)
    }

    /// Records the rules that were removed since the `previous` versions, which this one replaces.
    pub fn record_removed_rules<'a>(&mut self, previous: impl IntoIterator<Item = &'a Self>) {
        let mut seen: BTreeSet<_> = self.spec.hba.iter().chain(&self.spec.ident).collect();
        let earlier = previous
            .into_iter()
            .flat_map(|old| [&old.spec.hba, &old.spec.ident, &old.removed_rules]);
        let removed = earlier.flatten().filter(|line| seen.insert(line));
        let mut bytes = 0;
        let fits = |line: &&String| {
            bytes += line.len();
            bytes <= REMOVED_RULES_BYTES_MAX
        };
        self.removed_rules = removed.take_while(fits).cloned().collect();
    }

    /// Merges this configuration into the destination's. Lease timing and member names always stay
    /// the destination's.
    #[expect(clippy::too_many_lines, reason = "names every option")]
    pub fn merge_into(&self, to: MergeDestination<'_>) -> MergedSpec {
        let (own, stored) = (to.spec, &self.spec);
        // Exhaustive, so that a restore cannot silently drop a new option.
        let ClusterSpec {
            timing: _,
            bootstrap_members: _,
            initdb: _,
            synchronous,
            write_quorum,
            write_quorum_min,
            shrink_after_ms,
            sync_lag_bytes_max,
            max_lag_bytes,
            slot_ttl_ms,
            crash_failovers_max,
            crash_window_ms,
            failsafe,
            early_takeover,
            encryption_required,
            failover_slots,
            prewarm_ms,
            analyze_after_promotion,
            cross_zone_commit,
            preferred_zone,
            parameters,
            hba,
            ident,
            roles,
            databases,
        } = stored;
        let defaults = ClusterSpec::new(own.bootstrap_members.clone());
        let initial = (!to.ran_before).then(|| self.initial.as_ref().unwrap_or(&defaults));
        let mut merged = MergedSpec { spec: own.clone(), left_out: Vec::new() };

        let is_initial = |name: &String, value: &String| {
            initial.is_some_and(|initial| initial.parameters.get(name) == Some(value))
        };
        merged.spec.parameters.retain(|name, value| !is_initial(name, value));
        for (name, value) in parameters {
            let kept = merged.spec.parameters.entry(name.clone()).or_insert_with(|| value.clone());
            if kept != value {
                let change = SpecChange::new(name.as_str(), Some(value), Some(kept)).redacted();
                let (value, kept) =
                    (change.old.unwrap_or_default(), change.new.unwrap_or_default());
                merged.left_out.push(format!("{name} = {value}: this control plane sets {kept}"));
            }
        }
        // Other destinations have chosen their rules. A switchover leaves those for the site roles.
        let is_failback =
            to.ran_before || own.hba.iter().any(|rule| rule.contains(SITE_ROLE_PREFIX));
        for name in merged
            .spec
            .parameters
            .keys()
            .filter(|name| is_failback && !parameters.contains_key(*name))
        {
            merged
                .left_out
                .push(format!("{name} is unset there: this control plane's value is kept"));
        }
        let removed = || self.removed_rules.iter().filter(|_| is_failback);
        for line in removed().filter(|line| own.hba.contains(line) || own.ident.contains(line)) {
            let line = without_auth_options(line);
            merged.left_out.push(format!("{line}: it was removed there, and is removed here too"));
        }
        merged.spec.hba =
            merge_lines(&own.hba, hba, removed().chain(initial.iter().flat_map(|s| &s.hba)));
        merged.left_out.extend(subordinate_network_rules(&mut merged.spec.hba, hba));
        merged.spec.ident =
            merge_lines(&own.ident, ident, removed().chain(initial.iter().flat_map(|s| &s.ident)));

        macro_rules! take {
            ($first:ident $(, $more:ident)*) => {
                let of = |spec: &ClusterSpec| (spec.$first, $(spec.$more),*);
                if of(own) != of(stored) {
                    if initial.is_some_and(|initial| of(initial) == of(own)) {
                        merged.try_change(display_name(stringify!($first)), to, |spec| {
                            spec.$first = *$first;
                            $(spec.$more = *$more;)*
                        });
                    } else {
                        let keys = display_name(stringify!($first $(, $more)*));
                        merged.left_out.push(format!("{keys}: this control plane's value is kept"));
                    }
                }
            };
        }
        // These three only make sense together.
        take!(synchronous, write_quorum, write_quorum_min);
        take!(shrink_after_ms);
        take!(sync_lag_bytes_max);
        take!(max_lag_bytes);
        take!(slot_ttl_ms);
        take!(crash_failovers_max);
        take!(crash_window_ms);
        take!(failsafe);
        take!(early_takeover);
        take!(encryption_required);
        take!(failover_slots);
        take!(prewarm_ms);
        take!(analyze_after_promotion);
        // The new nodes may have other zones or none, and would then never get a primary.
        let mode = *cross_zone_commit;
        if !mode.is_auto() && mode != own.cross_zone_commit {
            let mode = mode.name();
            merged.left_out.push(format!("cross_zone_commit = {mode}: it depends on the zones"));
        }
        if let Some(zone) = preferred_zone.as_ref().filter(|_| own.preferred_zone.is_none()) {
            merged.left_out.push(format!("preferred_zone = {zone}: it depends on the zones"));
        }

        // A password file belongs to the old nodes, and the agent would read it as root. The role
        // is in the data.
        let roles = roles.iter().map(|r| RoleSpec { password_file: None, ..r.clone() });
        let roles = merge_named(&own.roles, roles, initial.map(|s| &s.roles), |r| &r.name);
        let databases = merge_named(
            &own.databases,
            databases.iter().cloned(),
            initial.map(|spec| &spec.databases),
            |database: &DatabaseSpec| &database.name,
        );
        merged.try_change("roles and databases", to, |spec| {
            (spec.roles, spec.databases) = (roles, databases);
        });
        merged
    }
}

impl MergedSpec {
    /// Applies one change to the merged cluster configuration, unless the destination control plane
    /// cannot run with it, such as a quorum that it has too few members for.
    fn try_change(
        &mut self,
        what: &str,
        to: MergeDestination<'_>,
        change: impl FnOnce(&mut ClusterSpec),
    ) {
        let mut changed = self.spec.clone();
        change(&mut changed);
        let known = validate_spec(&self.spec, to.members);
        let new =
            validate_spec(&changed, to.members).into_iter().find(|found| !known.contains(found));
        match new {
            Some(problem) => self.left_out.push(format!("{what}: {}", problem.without_hint())),
            None if changed.required_level() > to.level.max(self.spec.required_level()) => {
                self.left_out
                    .push(format!("{what}: not supported by the Quorate version on some nodes"));
            }
            None => self.spec = changed,
        }
    }
}

/// Merges the destination's `hba` or `ident` lines with the stored ones, keeping the stored order
/// because the first match decides. A line that only the destination has goes after the line that
/// it follows there, unless it is among the `earlier` ones, and so was removed.
fn merge_lines<'a>(
    own: &[String],
    stored: &[String],
    earlier: impl Iterator<Item = &'a String>,
) -> Vec<String> {
    let earlier: BTreeSet<_> = earlier.collect();
    let (mut lines, mut next) = (stored.to_vec(), 0);
    for line in own {
        if let Some(at) = lines.iter().position(|known| known == line) {
            next = next.max(at + 1);
        } else if !earlier.contains(line) {
            lines.insert(next, line.clone());
            next += 1;
        }
    }
    lines
}

/// Merges lists of roles or databases: returns the destination's entries, without those of the
/// initial configuration that were since removed, followed by the stored ones that it lacks.
fn merge_named<T: Clone + PartialEq>(
    own: &[T],
    stored: impl Iterator<Item = T>,
    initial: Option<&Vec<T>>,
    name: impl Fn(&T) -> &String,
) -> Vec<T> {
    let stored: Vec<T> = stored.collect();
    let has = |list: &[T], entry: &T| list.iter().any(|other| name(other) == name(entry));
    let was_removed =
        |entry: &T| !has(&stored, entry) && initial.is_some_and(|list| list.contains(entry));
    let kept = own.iter().filter(|entry| !was_removed(entry));
    kept.chain(stored.iter().filter(|entry| !has(own, entry))).cloned().collect()
}

#[cfg(test)]
mod tests {
    use quorate_types::{MemberName, ZoneName};

    use super::*;
    use crate::protocol::zones::CrossZoneCommit;
    use crate::state::SynchronousMode;

    fn rule(network: u8) -> String {
        format!("host all all 10.{network}.0.0/16 scram-sha-256")
    }

    fn spec(members: &str, parameters: &[(&str, &str)], networks: &[u8]) -> ClusterSpec {
        let members = members.split(' ').map(|name| MemberName::new(name).unwrap()).collect();
        ClusterSpec {
            parameters: parameters.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
            hba: networks.iter().copied().map(rule).collect(),
            ..ClusterSpec::new(members)
        }
    }

    fn stored() -> StoredSpec {
        let initial = spec("a b c", &[("work_mem", "4MB"), ("jit", "off")], &[1, 2]);
        let mut spec = spec("a b c", &[("work_mem", "9MB"), ("shared_buffers", "8GB")], &[3, 1]);
        (spec.write_quorum, spec.slot_ttl_ms) = (2, 5000);
        let (name, password_file) = ("app".to_owned(), Some("/etc/app".to_owned()));
        spec.roles.push(RoleSpec { name, login: true, in_roles: Vec::new(), password_file });
        let (saved_at, control_plane) = (WallMillis(1), "old".to_owned());
        StoredSpec {
            saved_at,
            control_plane,
            revision: 5,
            spec,
            initial: Some(initial),
            collation_versions: BTreeMap::new(),
            removed_rules: Vec::new(),
        }
    }

    fn merge(spec: &ClusterSpec, ran_before: bool) -> MergedSpec {
        merge_stored(&stored(), spec, ran_before)
    }

    fn merge_stored(stored: &StoredSpec, spec: &ClusterSpec, ran_before: bool) -> MergedSpec {
        let members = spec.bootstrap_members.len();
        stored.merge_into(MergeDestination {
            spec,
            ran_before,
            members,
            level: FeatureLevel::KNOWN,
        })
    }

    #[test]
    fn the_original_files_do_not_undo_later_changes() {
        let own = spec("x y z", &[("work_mem", "4MB"), ("jit", "off")], &[1, 2]);
        let mut expected =
            ClusterSpec { bootstrap_members: own.bootstrap_members.clone(), ..stored().spec };
        expected.roles[0].password_file = None;
        assert_eq!(merge(&own, false), MergedSpec { spec: expected.clone(), left_out: Vec::new() });
        assert_eq!(merge(&expected, false).spec, expected, "a retry changes nothing");
    }

    #[test]
    fn merge_keeps_settings_chosen_for_the_new_nodes() {
        let merged = merge(&spec("x y z", &[("shared_buffers", "1GB")], &[7, 1, 2, 8]), false);
        assert_eq!(merged.spec.parameters["shared_buffers"], "1GB");
        assert_eq!(merged.spec.hba, [7, 3, 1, 8].map(rule));
        assert_eq!(merged.left_out, ["shared_buffers = 8GB: this control plane sets 1GB"]);
    }

    #[test]
    fn a_control_plane_that_ran_the_cluster_keeps_its_configuration() {
        let MergedSpec { spec: merged, left_out } =
            merge(&spec("x y z", &[("work_mem", "4MB"), ("jit", "off")], &[1, 2]), true);
        assert!(left_out.iter().any(|line| line.starts_with("jit is unset")), "{left_out:?}");
        assert_eq!(Vec::from_iter(merged.parameters.values()), ["off", "8GB", "4MB"]);
        assert_eq!((merged.write_quorum, merged.hba), (1, [3, 1, 2].map(rule).to_vec()));
    }

    #[test]
    fn a_failback_brings_no_removed_rule_back() {
        let mut newest = stored();
        for networks in [&[4, 5, 3, 1][..], &[3, 1], &[5, 1]] {
            let mut next = StoredSpec { spec: spec("a b c", &[], networks), ..stored() };
            next.record_removed_rules([&newest]);
            newest = next;
        }
        assert_eq!(newest.removed_rules, [3, 4].map(rule));
        let mut own = spec("x y z", &[], &[4, 5, 3, 1, 9]);
        assert_eq!(merge_stored(&newest, &own, true).spec.hba, [5, 1, 9].map(rule));
        assert_eq!(
            merge_stored(&newest, &own, false).spec.hba,
            own.hba,
            "it was never the primary"
        );
        own.hba.push(format!("host all {SITE_ROLE_PREFIX}east all md5"));
        assert_eq!(merge_stored(&newest, &own, false).spec.hba[..3], [5, 1, 9].map(rule));
    }

    #[test]
    fn zone_options_are_reported_as_left_out() {
        let (mut stored, own) = (stored(), spec("x y z", &[], &[]));
        stored.spec.cross_zone_commit = CrossZoneCommit::Required;
        stored.spec.preferred_zone = Some(ZoneName::new("east").unwrap());
        let merged = merge_stored(&stored, &own, false);
        assert!(merged.spec.cross_zone_commit.is_auto() && merged.spec.preferred_zone.is_none());
        let options: Vec<_> = merged.left_out.iter().filter_map(|s| s.split(':').next()).collect();
        assert_eq!(options, ["cross_zone_commit = required", "preferred_zone = east"]);
    }

    #[test]
    fn a_quorum_needs_enough_members() {
        let alone = merge(&spec("x", &[], &[]), false).spec;
        assert_eq!((alone.synchronous, alone.slot_ttl_ms), (SynchronousMode::Async, 5000));
        let pair = merge(&ClusterSpec { write_quorum_min: 1, ..spec("x y", &[], &[]) }, false);
        assert_eq!(pair.spec.write_quorum, 1);
        assert!(pair.left_out[0].starts_with("synchronous: write_quorum = 2"), "{pair:?}");
    }
}
