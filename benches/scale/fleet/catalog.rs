//! The parameter catalog of the simulated members, with about the size of PostgreSQL's.

use std::sync::LazyLock;

use quorate_agent_rpc::wire::{CatalogRequest, ReportRequest, catalog_digest};
use quorate_domain::spec::SettingsReport;
use quorate_domain::spec::settings_catalog::{
    SettingContext, SettingDefinition, SettingType, SettingsCatalog,
};

use super::node::SimulatedNode;
use super::reports::REQUEST_TIMEOUT;

static CATALOG: LazyLock<SettingsCatalog> = LazyLock::new(|| {
    let kind = SettingType::Integer { min: 0.0, max: 1e9, unit: "ms".to_owned() };
    let definition = SettingDefinition { kind, context: SettingContext::Reload, owned: None };
    let entries = (0..380).map(|n| (format!("simulated_parameter_{n}"), definition.clone()));
    SettingsCatalog { major: 15, entries: entries.collect() }
});
static DIGEST: LazyLock<u64> = LazyLock::new(|| catalog_digest(&CATALOG));

pub fn settings_report() -> SettingsReport {
    SettingsReport { major: CATALOG.major, catalog_digest: Some(*DIGEST), ..Default::default() }
}

/// Sends the catalog in the background, for the member that sent `report`.
pub fn send(node: &SimulatedNode, report: &ReportRequest) {
    let (client, world) = (node.client.clone(), node.world.clone());
    let request = CatalogRequest {
        cluster: report.cluster.clone(),
        member: report.member.clone(),
        node: report.node.clone(),
        catalogue: CATALOG.clone(),
    };
    tokio::spawn(async move {
        if let Err(failure) = client.send_catalog(&request, REQUEST_TIMEOUT).await {
            world.count_failure("catalogs", &failure);
        }
    });
}
