//! Tests of the spellings that `hactl` accepts: former names, and those of `patronictl`.

use clap::Parser as _;

use crate::Cli;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(["hactl"].into_iter().chain(line.split(' ')))
}

#[test]
fn aliases_mean_the_same_as_the_standard_names() {
    for (alias, standard) in [
        ("switchover --candidate b --leader a --force", "switchover --to b --primary a --yes"),
        ("switchover --master a --scheduled now", "switchover --primary a --at now"),
        ("failover --candidate b --leader a --force", "failover --to b --primary a --yes"),
        ("restart b --scheduled 2100-01-01T00:00Z --force", "restart b --at 2100-01-01T00:00Z -y"),
        ("list --extended", "list --wide"),
        ("backup verify --whole", "backup verify --full"),
        ("backup retention --system 7", "backup retention --system-id 7"),
        ("access add ann --role viewer --for 1d", "access add ann --role viewer --expires 1d"),
        ("restore --into d --target-xid 7 --system 7", "restore --into d --xid 7 --system-id 7"),
        ("node add n --address a:1 --expires 48", "node add n --address a:1 --expires 2d"),
    ] {
        let parsed = |line| format!("{:?}", parse(line).unwrap());
        assert_eq!(parsed(alias), parsed(standard));
    }
}

#[test]
fn force_does_not_skip_the_prompt_where_it_has_its_own_meaning() {
    for line in ["node remove n1 --force", "cluster remove main --force"] {
        let parsed = format!("{:?}", parse(line).unwrap());
        assert!(parsed.contains("force: true") && parsed.contains("yes: false"), "{parsed}");
    }
    let parsed = format!("{:?}", parse("failover --force").unwrap());
    assert!(parsed.contains("accept_data_loss: false"), "{parsed}");
}

#[test]
fn cluster_name_can_be_positional() {
    let commands = "status,list,topology,top,history,explain,clients,old-data,aside,switchover,\
                    failover,pause,resume,dsn,psql,show-config,edit-config,config show,config edit,\
                    config history,config apply -f x";
    for command in commands.split(',') {
        let cli = parse(&format!("{command} main")).unwrap();
        assert_eq!(cli.command.cluster_name(), Some("main"), "{command}");
        assert_eq!(parse(command).unwrap().command.cluster_name(), None, "{command}");
    }
    // These commands resolve their names themselves, because the first may be a member.
    for line in [
        "restart b",
        "restart main b",
        "restart main --rolling",
        "reinit main b",
        "reload main b --force",
    ] {
        assert_eq!(parse(line).unwrap().command.cluster_name(), None, "{line}");
    }
    assert_eq!(parse("psql -- -c x").unwrap().command.cluster_name(), None);
    assert!(parse("restart").is_err() && parse("reinit a b c").is_err());
}
