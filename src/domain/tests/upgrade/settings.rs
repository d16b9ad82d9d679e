//! Tests the parameters that an upgrade sets.

use super::*;

fn set(bench: &mut Bench, name: &str, value: &str) {
    let (expect_revision, mut spec) = (bench.state().spec_revision, bench.state().spec.clone());
    spec.parameters.insert(name.into(), value.into());
    bench.ok(Change::UpdateSpec { expect_revision, spec, by: "test".into() });
}

#[test]
fn settings_apply_at_the_commit_and_a_reversal_restores_only_them() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.control.level = FeatureLevel::FOURTH;
    set(&mut bench, "TimeZone", "UTC");
    let mut before = bench.state().spec.parameters.clone();
    let mut request = to_18(Some("c"));
    let settings = [("io_method".into(), "sync".into()), ("timezone".into(), "CET".into())];
    request.options.settings = settings.clone().into();
    bench.ok(start(request));
    let assessment = crate::state::upgrade::Assessment { operation: ID, ..Default::default() };
    bench.ok(Change::Upgrade(UpgradeChange::Assess(assessment)));
    leader.receive("a", ended_report("a", 2, false));
    step(&mut bench, &mut leader);
    bench.ok(Change::Upgrade(UpgradeChange::Package { operation: ID, package: package() }));
    assert_eq!(bench.state().spec.parameters, before);

    bench.ok(commit("a b c"));
    let mut after = before.clone();
    after.remove("TimeZone");
    after.extend(settings);
    assert_eq!(bench.state().spec.parameters, after);

    set(&mut bench, "work_mem", "9MB");
    let (expect_epoch, by) = (Epoch(3), "test".into());
    bench.ok(Change::Upgrade(UpgradeChange::StartRevert { expect_epoch, by }));
    bench.ok(Change::Upgrade(UpgradeChange::CommitRevert { operation: ID + 1, holder: m("c") }));
    before.insert("work_mem".into(), "9MB".into());
    assert_eq!(bench.state().spec.parameters, before);
}
