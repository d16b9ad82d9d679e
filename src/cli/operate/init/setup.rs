//! The optional parts of `hactl init`: zones, the proxy, backups and sizing.

use std::io::{self, Write as _};

use clap::Args;
use quorate_domain::spec::hba_order::DEFAULT_NETWORK;

use super::backup::{BackupOptions, CopiedFile};
use super::sizing::SizingOptions;
use super::{Ask, InitNode, proxy, zones};
use crate::failure::Failure;

/// The options of `hactl init` that it also asks for when it prompts for the nodes.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct SetupOptions {
    /// The zone of a node, such as n1=eu-west-1a. Repeat it for every node
    #[arg(long = "zone", value_name = "NODE=ZONE")]
    zones: Vec<String>,
    /// Run the proxy on every database node, for connection routing and pooling on ports 6432 to
    /// 6435
    #[arg(long)]
    pub(super) proxy: bool,
    #[command(flatten)]
    backup: BackupOptions,
    #[command(flatten)]
    pub(super) sizing: SizingOptions,
}

impl SetupOptions {
    /// Asks for everything that the command line left out. An empty answer declines. A question is
    /// repeated while `check` refuses its answer.
    pub(super) fn prompt(
        &self,
        nodes: &[InitNode],
        ask: Ask<'_>,
        check: impl Fn(&Self) -> Result<(), Failure>,
    ) -> Result<Self, Failure> {
        check(self)?;
        let mut options = self.clone();
        let accepts = |options: &Self| match check(options) {
            Err(Failure::Usage(reason)) => Ok(writeln!(io::stderr(), "{reason}").map(|()| false)?),
            other => other.map(|()| true),
        };
        let mut is_decided = self.proxy;
        while !is_decided {
            let answer = ask("Run the proxy, for connection routing and pooling? [y/N] ")?;
            options.proxy = match answer.to_ascii_lowercase().as_str() {
                "y" | "yes" => true,
                "" | "n" | "no" => false,
                _ => continue,
            };
            is_decided = accepts(&options)?;
        }
        while self.backup.backup.is_none() {
            options.backup = BackupOptions::prompt(ask)?;
            if accepts(&options)? {
                break;
            }
        }
        while self.zones.is_empty() && nodes.len() > 1 {
            options.zones = zones::prompt(nodes, ask)?;
            if accepts(&options)? {
                break;
            }
        }
        Ok(options)
    }

    /// Checks what the parser of a node's file cannot, and returns the files to copy to each
    /// database node.
    pub(super) fn check(&self, nodes: &[InitNode]) -> Result<Vec<CopiedFile>, Failure> {
        zones::parse(&self.zones, nodes)?;
        self.backup.files()
    }

    /// Renders the top-level option `zone` of a node, if it has one.
    pub(super) fn zone_line(&self, nodes: &[InitNode], node: &InitNode) -> String {
        let zone = zones::parse(&self.zones, nodes).ok().and_then(|mut all| all.remove(&node.name));
        let line = |zone| format!("# See docs/reference/zones.md.\nzone = \"{zone}\"\n");
        zone.map(line).unwrap_or_default()
    }

    /// Returns the networks for `pg_hba.conf`: `clients`, and the nodes' own if proxies connect
    /// from there.
    pub(super) fn networks(&self, clients: &[String], nodes: &[InitNode]) -> Vec<String> {
        let is_admitted =
            |node: &InitNode| clients.iter().any(|net| proxy::admits(net, &node.host));
        let needs_own = self.proxy && nodes.iter().any(|n| n.has_postgres && !is_admitted(n));
        clients.iter().cloned().chain(needs_own.then(|| DEFAULT_NETWORK.to_owned())).collect()
    }

    /// Renders the sections that follow a node's `[[member]]`.
    pub(super) fn sections(&self, cluster: &str, nodes: &[InitNode]) -> String {
        let databases = nodes.iter().filter(|node| node.has_postgres).count();
        let size = self.sizing.size().unwrap_or_default();
        let proxy =
            if self.proxy { proxy::sections(cluster, databases, size) } else { String::new() };
        proxy + &self.backup.sections()
    }

    /// Returns what the operator should know about the proxy and the backups.
    pub(super) fn next_steps(&self, nodes: &[InitNode]) -> String {
        let mut text = String::new();
        if self.proxy {
            let databases = nodes.iter().filter(|node| node.has_postgres);
            let hosts: Vec<_> = databases.map(|n| super::host_port(&n.host, 6434)).collect();
            text = format!(
                "\nApplications connect through the proxies:\n  \
                 postgresql://USER@{}/DATABASE?connect_timeout=3\n",
                hosts.join(",")
            );
        }
        text + &self.backup.next_steps()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use clap::Parser as _;
    use quorate_config::{Config, Role};

    use super::super::tests::TestCommand;
    use super::super::{nodes, run, with_answers};
    use super::*;

    const NODES: [&str; 4] = ["init", "--node=n1=10.0.0.1", "--node=n2=10.0.0.2", "--witness=w=h"];

    fn init(out: &Path, flags: &[&str]) -> Result<(), Failure> {
        let out = format!("--out={}", out.display());
        let line = NODES.iter().chain(flags).copied().chain([out.as_str()]);
        run(&TestCommand::try_parse_from(line).map_err(|e| Failure::Usage(e.to_string()))?.args)
    }

    #[test]
    fn flags_set_up_zones_proxy_and_backups() {
        let dir = tempfile::tempdir().unwrap();
        let (out, key) = (dir.path().join("out"), dir.path().join("key"));
        quorate_host::atomic_file::write(&key, "hunter2\n", 0o600).unwrap();
        let key = format!("--backup-secret-file={}", key.display());
        let zones = ["--zone=n1=a", "--zone=n2=b", "--zone=w=c", "--clients=10.1.0.0/16"];
        let rest = ["--proxy", "--backup=s3://b/p", "--backup-account=id", key.as_str()];
        init(&out, &[zones, rest].concat()).unwrap();
        let [n2, witness] =
            ["n2", "w"].map(|n| Config::load(&out.join(n).join("hanode.toml")).unwrap());
        assert_eq!([&n2, &witness].map(|c| c.zone.as_ref().unwrap().as_str()), ["b", "c"]);
        assert!(n2.has_role(Role::Proxy) && !witness.has_role(Role::Proxy));
        let hba = &n2.clusters.values().next().unwrap().hba;
        assert_eq!(hba[1], "host all all samenet scram-sha-256", "the proxies must get in");
        let copy = n2.backup.unwrap().repositories.remove(0).secret_file.unwrap();
        assert_eq!(std::fs::read_to_string(&copy).unwrap(), "hunter2\n");
        assert_eq!(copy.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(witness.backup.is_none() && !out.join("w/backup.secret").exists());
    }

    #[test]
    fn bad_input_is_refused_before_anything_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("out");
        for (flags, expected) in [
            (&["--zone=a"][..], "NODE=ZONE"),
            (&["--zone=n9=a"], "no node n9"),
            (&["--zone=n1=a", "--zone=n2=b"], "--zone w=ZONE"),
            (&["--zone=n1=a", "--zone=n1=b"], "already has a zone"),
            (&["--zone=n1=a\"b"], "invalid --zone"),
            (&["--proxy", "--postgres-port=6432"], "6432"),
            (&["--backup=backups"], "not a repository address"),
            (&["--backup=s3://b"], "credentials"),
            (&["--backup=/b", "--backup-region=r"], "does not apply"),
            (&["--backup=/b", "--backup-keep-days=0"], "keep_days"),
            (&["--backup=s3://b", "--backup-secret-file=/nonexistent"], "could not open"),
            (&["--backup-region=r"], "--backup <ADDRESS>"),
        ] {
            match init(&out, flags) {
                Err(Failure::Usage(text)) => assert!(text.contains(expected), "{flags:?}: {text}"),
                other => panic!("{flags:?}: {other:?}"),
            }
            assert!(!out.exists(), "{flags:?}");
        }
    }

    #[test]
    fn a_refused_answer_is_asked_for_again_and_empty_answers_decline() {
        let args = TestCommand::parse_from(NODES).args;
        let nodes = nodes(&args).unwrap();
        let answer = |answers: &[&str]| {
            let mut answers = answers.iter();
            let mut ask = |_: &str| Ok(answers.next().copied().unwrap_or_default().to_owned());
            with_answers(&args, &nodes, &mut ask).unwrap().setup
        };
        let setup = answer(&["what", "y", "relative", "/mnt/b", "a", "", "a", "b", "c"]);
        assert!(setup.proxy && setup.backup.backup.as_deref() == Some("/mnt/b"));
        assert_eq!(setup.zones, ["n1=a", "n2=b", "w=c"]);
        let sections = answer(&["", "s3://b/p", "", "eu-west-1", ""]).sections("main", &nodes);
        assert!(sections.ends_with("region = \"eu-west-1\"\ncredentials = \"instance\"\n"));
        let size = answer(&["", "", "", "64", "64GB", "many", "16"]).sizing.size().unwrap();
        assert_eq!((size.memory_mb, size.cpus), (64 << 10, Some(16)));
        assert_eq!(answer(&[]).sections("main", &nodes), "");
    }
}
