use super::*;
use crate::{JoinFile, JoinOptions, JoiningNode, KnownController, Role};

const FILE: &str = "/etc/quorate/hanode.toml";
const N1: &str = r#"
control_plane = "prod"
secret_file = "secret"
initial_access = "closed"
zone = "a"
[node]
name = "n1"
roles = ["controller", "agent", "proxy"]
listen = "0.0.0.0:7400"
advertise = "10.0.0.1:7400"
data_dir = "/srv/quorate"
run_dir = "/run/quorate"
log_format = "json"
[raft]
node_id = 1
[[controller]]
id = 1
name = "n1"
address = "10.0.0.1:7400"
[http]
listen = "10.0.0.1:8080"
names = ["n1.example.org", "pg.example.org"]
[hooks]
on_role_change = "/usr/local/bin/notify"
[[cluster]]
name = "main"
bootstrap_members = ["a"]
[[member]]
cluster = "main"
name = "a"
address = "10.0.0.1:5433"
listen_addresses = "127.0.0.1, 10.0.0.1"
data_dir = "/srv/quorate/main"
log_dir = "/logs/n1"
extra_socket_dirs = ["/run/postgresql"]
superuser_password_file = "password"
nofailover = true
[proxy]
cluster = [{ name = "main", rw_port = 6432 }]
[[backup.site]]
address = "s3://bucket"
account = "key"
secret_file = "/etc/quorate/backup.secret"
"#;

fn join(name: &str, roles: &[&str]) -> JoinFile {
    let new = NewNode {
        name: name.to_owned(),
        address: "10.0.0.4:7401".parse().unwrap(),
        has_members: roles.contains(&"agent"),
        has_proxy: roles.contains(&"proxy"),
        member: None,
        postgres_port: None,
        pgdata: None,
    };
    let other = KnownController { id: 2, name: "n2".into(), address: "10.0.0.2:7400".into() };
    let join = JoinFile {
        control_plane: "prod".to_owned(),
        node: JoiningNode {
            id: 4,
            name: new.name.clone(),
            address: new.address.to_string(),
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        },
        controller: vec![other],
        settings: NodeTemplate::parse(N1, Path::new(FILE)).unwrap().settings_for(&new),
        ..JoinFile::default()
    };
    toml::from_str(&join.text().unwrap()).unwrap()
}

fn options() -> JoinOptions {
    JoinOptions { config: FILE.into(), secret: "secret".into(), ..JoinOptions::default() }
}

fn config(join: &JoinFile, options: &JoinOptions) -> Config {
    Config::parse(&join.config_text(options), &options.config).unwrap()
}

#[test]
fn a_database_node_gets_everything_but_the_identity_and_tags_of_its_template() {
    let join = join("n4", &["controller", "agent", "proxy"]);
    let (old, new) = (Config::parse(N1, Path::new(FILE)).unwrap(), config(&join, &options()));
    assert_eq!(new.node.listen.to_string(), "0.0.0.0:7401");
    assert_eq!((&new.node.data_dir, &new.node.run_dir), (&old.node.data_dir, &old.node.run_dir));
    assert_eq!(new.node.log_format, old.node.log_format);
    assert!(new.starts_closed && new.zone.is_none() && new.has_role(Role::Proxy));
    assert_eq!((&new.backup, &new.clusters), (&old.backup, &old.clusters));
    assert_eq!(new.http.listen.unwrap().to_string(), "10.0.0.4:8080");
    assert_eq!(new.http.names, ["pg.example.org"]);
    let member = &new.members[0];
    assert_eq!((member.name.as_str(), member.address.to_string()), ("n4", "10.0.0.4:5433".into()));
    assert_eq!(member.listen_addresses, "127.0.0.1,10.0.0.4");
    assert_eq!(member.log_dir, Path::new("/logs/n4"));
    assert_eq!(member.local_access, old.members[0].local_access);
    assert!(!member.tags.nofailover);
    assert_eq!(shared_files(&join.settings), ["/etc/quorate/backup.secret", "password"]);
    assert_eq!(host_files(&join.settings), ["/usr/local/bin/notify"]);

    let moved = config(&join, &JoinOptions { data_dir: Some("/data".into()), ..options() });
    assert_eq!(moved.members[0].data_dir, Path::new("/data/main"));
    assert_eq!(moved.node.run_dir, Path::new("/run/quorate"));
    let second =
        JoinOptions { config: "/n4.toml".into(), data_dir: Some("/d".into()), ..options() };
    assert_eq!(config(&join, &second).node.run_dir, Path::new("/d/run"));
}

#[test]
fn a_witness_gets_no_database_settings_and_a_returning_host_keeps_its_members() {
    let witness = config(&join("w", &["controller"]), &options());
    assert!(witness.members.is_empty() && witness.backup.is_none() && witness.proxy.is_none());
    assert_eq!(witness.node.data_dir, Path::new("/var/lib/quorate"));
    assert_eq!(witness.node.run_dir, Path::new("/run/quorate"));
    let member = config(&join("n1", &["controller", "agent"]), &options()).members.remove(0);
    assert!(member.name.as_str() == "a" && member.tags.nofailover);
}

#[test]
fn the_operators_sections_take_precedence() {
    let join = join("n4", &["controller", "agent"]);
    let with = |sections: &str| JoinOptions { sections: sections.to_owned(), ..options() };
    let merged = config(&join, &with("[http]\nlisten = \"off\""));
    assert!(merged.http.listen.is_none() && merged.backup.is_some());
    // Scripts that supply their own member edit the rest of the file themselves.
    let own = with(&N1[N1.find("[[cluster]]").unwrap()..N1.find("[proxy]").unwrap()]);
    assert!(!join.config_text(&own).contains("run_dir"));
    let own = config(&join, &own);
    assert!(own.starts_closed && own.backup.is_none() && own.members[0].name.as_str() == "a");
}
