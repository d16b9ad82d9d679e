//! Checks that this host supports the `initdb` options of its members' clusters.
//!
//! A failure does not prevent the daemon's start, because other nodes need its vote. The member
//! then raises an alarm and waits.

use quorate_config::{Config, ConfigProblem};
use quorate_postgres::tools::initdb;

/// Returns what this host lacks for the `[cluster.initdb]` sections of `config`.
pub async fn check_locales(config: &Config) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    for member in &config.members {
        let options = config.clusters.get(&member.cluster).map(|spec| &spec.initdb);
        let Some(options) = options.filter(|options| !options.is_default()) else { continue };
        let (bin_dir, run_as) = (member.bin_dir.as_deref(), member.run_as.as_deref());
        let section = format!("cluster[{}]", member.cluster);
        match initdb::find_host_problem(bin_dir, run_as, options).await {
            Ok(found) => problems.extend(found.map(|found| ConfigProblem {
                key: format!("{section}.{}", found.key),
                problem: format!("{} (node {})", found.problem, config.node.name),
                ..found
            })),
            Err(error) => problems.push(ConfigProblem::new(
                format!("{section}.initdb"),
                "",
                format!("could not be checked: {error}"),
                "install PostgreSQL on this node first",
            )),
        }
        // PostgreSQL would convert the path in the agent's statements to the server encoding.
        if !options.keeps_utf8() && !member.data_dir.as_os_str().is_ascii() {
            problems.push(ConfigProblem::new(
                format!("{}.data_dir", member.key()),
                member.data_dir.display(),
                format!("must be ASCII in a cluster with encoding {}", options.encoding),
                "choose another directory",
            ));
        }
    }
    problems
}
