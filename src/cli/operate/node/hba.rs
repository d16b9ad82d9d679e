//! Admits a new node in the `pg_hba.conf` of its clusters.
//!
//! Replication needs no rule. But the node's proxy and `hactl psql` connect like any application.

use quorate_config::{Address, hba};
use quorate_domain::spec::hba_order::client_rule;
use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;
use crate::operate::init::proxy;
use crate::operate::switchover::requested_by;

/// The changes of `hba` that `hactl node add` has validated, and its warnings.
#[derive(Default)]
pub(super) struct HbaChanges {
    requests: Vec<v1::UpdateSpecRequest>,
    pub(super) notes: Vec<String>,
}

impl HbaChanges {
    /// Plans rules for `networks` in each cluster, and warns where none admits the node's proxy.
    pub(super) async fn plan(
        context: &mut CommandContext,
        clusters: &[String],
        networks: &[String],
        proxy_address: Option<&str>,
    ) -> Result<Self, Failure> {
        let mut changes = Self::default();
        if clusters.is_empty() && !networks.is_empty() {
            let problem = "--clients needs a node that has a member or runs the proxy";
            return Err(Failure::Usage(problem.to_owned()));
        }
        let proxy_address = proxy_address.and_then(|address| address.parse::<Address>().ok());
        for cluster in clusters.iter().filter(|_| proxy_address.is_some() || !networks.is_empty()) {
            let request = v1::GetSpecRequest { cluster: cluster.clone(), revision: 0 };
            let call = |mut c: quorate_client::Connection, r| async move { c.get_spec(r).await };
            let current = context.client.ask(true, &request, call).await?;
            // Without rules, every address is admitted.
            let Some(mut spec) = current.spec.filter(|spec| !spec.hba.is_empty()) else { continue };
            let count = spec.hba.len();
            for rule in networks.iter().map(|net| client_rule(net)) {
                if !spec.hba.contains(&rule) {
                    spec.hba.push(rule);
                }
            }
            if let Some(ip) = proxy_address.as_ref().and_then(Address::ip)
                && !admits(&spec.hba, &ip.to_string())
            {
                changes.notes.push(format!(
                    "Warning: no hba rule of cluster {cluster} admits the new proxy.\nHint: delete \
                     the join file, and run this command again with --clients {ip}/{}.",
                    if ip.is_ipv4() { 32 } else { 128 }
                ));
            }
            if spec.hba.len() > count {
                let request = v1::UpdateSpecRequest {
                    cluster: cluster.clone(),
                    expect_revision: current.current_revision,
                    spec: Some(spec),
                    dry_run: true,
                    requested_by: requested_by(),
                    ..Default::default()
                };
                context.client.update_spec(request.clone()).await?;
                changes.requests.push(v1::UpdateSpecRequest { dry_run: false, ..request });
                changes
                    .notes
                    .push(format!("Cluster {cluster} now admits {}.", networks.join(", ")));
            }
        }
        Ok(changes)
    }

    pub(super) async fn apply(&self, context: &mut CommandContext) -> Result<(), Failure> {
        for request in &self.requests {
            context.client.update_spec(request.clone()).await?;
        }
        Ok(())
    }
}

/// Checks whether some rule admits connections from `host`.
fn admits(rules: &[String], host: &str) -> bool {
    rules.iter().filter_map(|rule| hba::split_fields(rule)).any(|fields| match fields.as_slice() {
        [kind, _, _, network, method, ..] => {
            kind.starts_with("host") && method != "reject" && proxy::admits(network, host)
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_admits_the_hosts_in_its_network() {
        for (rule, expected) in [
            ("host all all 10.0.0.0/24 md5", true),
            ("hostssl app app samenet md5", true),
            ("host all all 10.0.1.0/24 md5", false),
            ("host all all all reject", false),
            ("local all all peer", false),
        ] {
            assert_eq!(admits(&[rule.to_owned()], "10.0.0.4"), expected, "{rule}");
        }
    }
}
