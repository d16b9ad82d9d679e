//! Table of invalid configurations: an edit to a valid file, and the problem that it must cause.

use super::{VALID_CONFIG, edited, parse};

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn invalid_options_are_refused() {
    // Old text, new text, the problem's key, and part of its message.
    let table: &[(&str, &str, &str, &str)] = &[
        // Root.
        ("control_plane = \"demo\"", "", "control_plane", "is required"),
        ("\"demo\"", "\"De mo\"", "control_plane", "not a valid control plane name"),
        ("\"demo\"", "7", "control_plane", "must be a string, not an integer"),
        ("\"demo\"", "\"\"", "control_plane", "must not be empty"),
        ("secret_file = \"secret\"", "", "secret_file", "is required"),
        ("\"secret\"", "\"a\\nb\"", "secret_file", "control character"),
        ("[node]", "extra = 1\n[node]", "extra", "unknown option"),
        ("[timing]", "[timings]", "timings", "unknown option"),
        ("[raft]\nnode_id = 1", "raft = 1", "node.raft", "unknown option"),
        ("[timing]", "[[timing]]", "timing", "must be a table"),
        ("[[cluster]]", "[cluster]", "cluster", "must be a list of tables"),
        // Node.
        ("name = \"n1\"\nroles", "roles", "node.name", "is required"),
        ("roles = [\"controller\", \"agent\"]", "", "node.roles", "at least one role"),
        (
            "\"controller\", \"agent\"",
            "\"controller\", \"agent\", \"proxy\"",
            "proxy",
            "is required on a node with the proxy role",
        ),
        ("[timing]", "[proxy]\n[timing]", "proxy.cluster", "at least one cluster"),
        (
            "[timing]",
            "[[proxy.cluster]]\nname = \"main\"\n[timing]",
            "proxy.cluster[main].rw_port",
            "one of rw_port, ro_port",
        ),
        (
            "[timing]",
            "[[proxy.cluster]]\nname = \"main\"\nrw_port = 6432\n[timing]",
            "proxy",
            "without the proxy role",
        ),
        (
            "[timing]",
            "[[proxy.cluster]]\nname = \"main\"\nrw_port = 7401\n[timing]",
            "proxy.cluster[main].rw_port",
            "is also the port of node.listen",
        ),
        (
            "[timing]",
            "[http]\nlisten = \"8008\"\n[timing]",
            "http.listen",
            "not an IP address with a port",
        ),
        (
            "[timing]",
            "[http]\nlisten = \"10.0.0.1:0\"\n[timing]",
            "http.listen",
            "not an IP address",
        ),
        ("[timing]", "[http]\nnames = [\"a:1\"]\n[timing]", "http.names", "is not a host name"),
        (
            "[timing]",
            "[http]\nlisten = \"10.0.0.1:7401\"\n[timing]",
            "http.listen",
            "is also the port of node.listen",
        ),
        ("\"controller\", \"agent\"", "\"master\"", "node.roles", "unknown role"),
        ("\"controller\", \"agent\"", "\"agent\", \"agent\"", "node.roles", "is listed twice"),
        ("[\"controller\", \"agent\"]", "\"agent\"", "node.roles", "must be a list of strings"),
        (
            "[\"controller\", \"agent\"]",
            "[\"agent\", 1]",
            "node.roles",
            "must be a list of strings",
        ),
        ("listen = \"10.0.0.1:7401\"", "", "node.listen", "is required"),
        (
            "listen = \"10.0.0.1:7401\"",
            "listen = \"here\"",
            "node.listen",
            "invalid socket address",
        ),
        ("listen = \"10.0.0.1:7401\"", "listen = \"10.0.0.1:0\"", "node.listen", "port 0"),
        (
            "listen = \"10.0.0.1:7401\"",
            "listen = \"0.0.0.0:7401\"",
            "node.advertise",
            "is required",
        ),
        ("listen = \"10.0.0.1:7401\"", "listen = \"[::]:7401\"", "node.advertise", "is required"),
        (
            "data_dir = \"n1\"",
            "data_dir = \"n1\"\nadvertise = \"0.0.0.0:1\"",
            "node.advertise",
            "wildcard address",
        ),
        (
            "data_dir = \"n1\"",
            "data_dir = \"n1\"\nadvertise = \"x\"",
            "node.advertise",
            "not a valid address",
        ),
        ("data_dir = \"n1\"", "", "node.data_dir", "is required"),
        (
            "data_dir = \"n1\"",
            "data_dir = \"n1\"\nlog_format = \"xml\"",
            "node.log_format",
            "invalid value",
        ),
        (
            "data_dir = \"n1\"",
            "data_dir = \"n1\"\nrun_dirs = \"x\"",
            "node.run_dirs",
            "unknown option",
        ),
        (
            "data_dir = \"n1\"",
            "data_dir = \"n1\"\n\"run\\u001bdir\" = \"x\"",
            "node.run\\u{1b}dir",
            "unknown option",
        ),
        // Raft and controllers.
        ("node_id = 1", "", "raft.node_id", "is required on a controller"),
        ("node_id = 1", "node_id = 0", "raft.node_id", "must be at least 1"),
        ("node_id = 1", "node_id = -1", "raft.node_id", "must be at least 1"),
        ("node_id = 1", "node_id = 1.5", "raft.node_id", "must be an integer"),
        (
            "node_id = 1",
            "node_id = 9",
            "raft.node_id",
            "does not match the id of any [[controller]]",
        ),
        ("node_id = 1", "node_id = 2", "node.name", "does not match the name of controller 2"),
        (
            "node_id = 1",
            "node_id = 2",
            "node.advertise",
            "does not match the address of controller 2",
        ),
        (
            "name = \"n1\"\nroles",
            "name = \"n9\"\nroles",
            "node.name",
            "does not match the name of controller 1",
        ),
        (
            "listen = \"10.0.0.1:7401\"",
            "listen = \"10.0.0.1:7402\"",
            "node.advertise",
            "does not match the address",
        ),
        ("\"controller\", \"agent\"", "\"agent\"", "raft.node_id", "without the controller role"),
        (
            "\"controller\", \"agent\"",
            "\"agent\"",
            "node.name",
            "does not have the controller role",
        ),
        (
            "\"controller\", \"agent\"",
            "\"agent\"",
            "node.advertise",
            "is also the address of controller",
        ),
        ("id = 2", "id = 1", "controller[#2].id", "is also the id of controller[#1].id"),
        ("name = \"n2\"", "name = \"n1\"", "controller[#2].name", "is also the name of"),
        ("10.0.0.2:7401", "10.0.0.1:7401", "controller[#2].address", "is also the address of"),
        ("10.0.0.2:7401", "127.0.0.1:7401", "controller[n2].address", "loopback address"),
        ("10.0.0.2:7401", "0.0.0.0:7401", "controller[n2].address", "wildcard address"),
        ("10.0.0.2:7401", "10.0.0.2", "controller[n2].address", "not a valid address"),
        ("id = 2\n", "", "controller[n2].id", "is required"),
        ("id = 2\n", "id = 2\nport = 1\n", "controller[n2].port", "unknown option"),
        // Timing; the exact sums are in the text.
        ("node_id = 1", "node_id = 1\nheartbeat_ms = 1", "raft.heartbeat_ms", "must be between 10"),
        (
            "node_id = 1",
            "node_id = 1\nheartbeat_ms = 200",
            "raft.election_min_ms",
            "3 * 200 = 600 ms",
        ),
        (
            "node_id = 1",
            "node_id = 1\nelection_max_ms = 500",
            "raft.election_max_ms",
            "election_min_ms = 500",
        ),
        ("report_ms = 500", "renew_ms = 1100", "timing.suspect_ms", "2 * 1100 = 2200 ms"),
        (
            "report_ms = 500",
            "suspect_ms = 2199",
            "timing.suspect_ms",
            "2 * 1000 + 2 * 100 = 2200 ms",
        ),
        ("report_ms = 500", "suspect_ms = 2700", "timing.suspect_ms", "3000 - 300 = 2700 ms"),
        (
            "report_ms = 500",
            "ttl_ms = 2999",
            "timing.ttl_ms",
            "2999 - 300 = 2699 ms must be at least renew_ms + 2 * election_max_ms + 2 * heartbeat_ms = 500 + 2 * 1000 + 2 * 100 = 2700 ms",
        ),
        ("report_ms = 500", "ttl_ms = 300", "timing.ttl_ms", "must be between 500"),
        (
            "report_ms = 500",
            "fence_margin_ms = 3000",
            "timing.fence_margin_ms",
            "must be less than ttl_ms = 3000",
        ),
        (
            "report_ms = 500",
            "kill_margin_ms = 300",
            "timing.kill_margin_ms",
            "must be less than fence_margin_ms = 300",
        ),
        (
            "report_ms = 500",
            "kill_margin_ms = 49",
            "timing.kill_margin_ms",
            "the next lease is granted at 3061 ms",
        ),
        (
            "report_ms = 500",
            "clock_error_ppm = 999",
            "timing.clock_error_ppm",
            "must be between 1000 and 100000",
        ),
        ("report_ms = 500", "report_ms = 2200", "timing.report_ms", "suspect_ms = 2200"),
        (
            "report_ms = 500",
            "report_ms = \"soon\"",
            "timing.report_ms",
            "whole number of milliseconds",
        ),
        ("report_ms = 500", "tll_ms = 3000", "timing.tll_ms", "unknown option"),
        // Clusters.
        ("name = \"main\"\nboot", "boot", "cluster[#1].name", "is required"),
        (
            "bootstrap_members = [\"a\", \"b\", \"c\"]",
            "",
            "cluster[main].bootstrap_members",
            "at least one member",
        ),
        (
            "[\"a\", \"b\", \"c\"]",
            "[\"a\", \"b\", \"b\"]",
            "cluster[main].bootstrap_members",
            "is listed twice",
        ),
        (
            "[\"a\", \"b\", \"c\"]",
            "[\"a\", \"B\"]",
            "cluster[main].bootstrap_members",
            "not a valid member name",
        ),
        (
            "[\"a\", \"b\", \"c\"]",
            "[\"a\", \"x-y\", \"x_y\"]",
            "cluster[main].bootstrap_members, x_y",
            "slot name",
        ),
        ("hba =", "synchronous = \"sync\"\nhba =", "cluster[main].synchronous", "invalid value"),
        (
            "hba =",
            "write_quorum = 1\nwrite_quorum_min = 2\nhba =",
            "cluster[main].write_quorum_min",
            "must not exceed write_quorum",
        ),
        (
            "hba =",
            "strict = true\nwrite_quorum_min = 1\nhba =",
            "cluster[main].write_quorum_min",
            "combined with strict",
        ),
        ("hba =", "max_lag_bytes = 1\nhba =", "cluster[main].max_lag_bytes", "loses no commits"),
        ("hba =", "slot_ttl_ms = 5\nhba =", "cluster[main].slot_ttl_ms", "must be between"),
        ("hba =", "write_quorum = 0\nhba =", "cluster[main].write_quorum", "without a standby"),
        ("hba =", "write_quorum = 3\nhba =", "cluster[main].write_quorum", "3 - 1 primary = 2"),
        (
            "hba =",
            "write_quorum = 1\nsynchronous = \"async\"\nhba =",
            "cluster[main].write_quorum",
            "has no effect",
        ),
        (
            "hba =",
            "crash_failovers_max = 1001\nhba =",
            "cluster[main].crash_failovers_max",
            "must be between",
        ),
        ("hba =", "crash_window_ms = 1\nhba =", "cluster[main].crash_window_ms", "must be between"),
        (
            "[\"host all all 10.0.0.0/8 scram-sha-256\"]",
            "[\"hots all\"]",
            "cluster[main].hba",
            "entry 1 does not begin",
        ),
        (
            "[[member]]",
            "[[cluster]]\nname = \"main\"\nbootstrap_members = [\"a\"]\n[[member]]",
            "cluster[#2].name",
            "duplicate cluster name",
        ),
        (
            "shared_buffers",
            "Restart_After_Crash",
            "cluster[main].parameters.Restart_After_Crash",
            "rows that no standby has",
        ),
        (
            "shared_buffers",
            "\"no name\"",
            "cluster[main].parameters.no name",
            "not a valid PostgreSQL parameter name",
        ),
        (
            "shared_buffers",
            "include",
            "cluster[main].parameters.include",
            "not a valid PostgreSQL parameter name",
        ),
        ("\"128MB\"", "[1]", "cluster[main].parameters.shared_buffers", "cannot be a list"),
        (
            "\"128MB\"",
            "\"a\\nfsync = off\"",
            "cluster[main].parameters.shared_buffers",
            "line break",
        ),
        (
            "\"128MB\"",
            "\"1\"\nShared_Buffers = \"2\"",
            "cluster[main].parameters.shared_buffers",
            "set twice",
        ),
        (
            "shared_buffers = \"128MB\"",
            "fsync = false",
            "cluster[main].parameters.fsync",
            "acknowledged commits",
        ),
        (
            "shared_buffers = \"128MB\"",
            "full_page_writes = \"of\"",
            "cluster[main].parameters.full_page_writes",
            "data corruption",
        ),
        (
            "shared_buffers = \"128MB\"",
            "wal_level = \"minimal\"",
            "cluster[main].parameters.wal_level",
            "replay",
        ),
        (
            "shared_buffers = \"128MB\"",
            "wal_level = \"REPLICA\"",
            "cluster[main].parameters.wal_level",
            "must be \"replica\" or",
        ),
        (
            "shared_buffers = \"128MB\"",
            "fsync = \"ON\"",
            "cluster[main].parameters.fsync",
            "must be \"on\"",
        ),
        (
            "shared_buffers = \"128MB\"",
            "max_wal_senders = \"many\"",
            "cluster[main].parameters.max_wal_senders",
            "must be an integer",
        ),
        (
            "shared_buffers = \"128MB\"",
            "synchronous_commit = \"local\"",
            "cluster[main].parameters.synchronous_commit",
            "no standby has flushed",
        ),
        (
            "shared_buffers = \"128MB\"",
            "max_wal_senders = 4",
            "cluster[main].parameters.max_wal_senders",
            "at least 5",
        ),
        (
            "shared_buffers = \"128MB\"",
            "max_replication_slots = 2",
            "cluster[main].parameters.max_replication_slots",
            "at least 3",
        ),
        // Members.
        (
            "cluster = \"main\"",
            "cluster = \"other\"",
            "member[other/a].cluster",
            "does not match any [[cluster]]",
        ),
        (
            "name = \"a\"",
            "name = \"x-y\"\nfailover_priority = 1001",
            "member[main/x-y].failover_priority",
            "must be between",
        ),
        ("address = \"10.0.0.1:5501\"", "", "member[main/a].address", "is required"),
        (
            "address = \"10.0.0.1:5501\"",
            "address = \"0.0.0.0:5501\"",
            "member[main/a].address",
            "wildcard address",
        ),
        (
            "address = \"10.0.0.1:5501\"",
            "address = \"10.0.0.1:7401\"",
            "member[#1].address",
            "is also the port of node.listen",
        ),
        ("data_dir = \"/srv/a\"", "", "member[main/a].data_dir", "is required"),
        ("\"/srv/a\"", "\"n1\"", "member[#1].data_dir", "same directory as node.data_dir"),
        ("\"/srv/a\"", "\"/etc\"", "member[#1].data_dir", "contains node.data_dir"),
        (
            "\"/srv/a\"",
            "\"/srv/a\"\nlog_dir = \"/srv/a/log\"",
            "member[#1].log_dir",
            "is inside data_dir",
        ),
        (
            "\"/srv/a\"",
            "\"/srv/a\"\nsocket_dir = \"/srv/a\"",
            "member[#1].socket_dir",
            "is inside data_dir",
        ),
        (
            "\"/srv/a\"",
            "\"/srv/a\"\nlisten_addresses = \"a'b\"",
            "member[main/a].listen_addresses",
            "list of addresses",
        ),
        (
            "\"/srv/a\"",
            "\"/srv/a\"\nrun_as = \"root\"",
            "member[main/a].run_as",
            "cannot run as root",
        ),
        (
            "\"/srv/a\"",
            "\"/srv/a\"\nreplicatefrom = \"a\"",
            "member[main/a].replicatefrom",
            "from itself",
        ),
        ("\"/srv/a\"", "\"/srv/a\"\nfencing = \"none\"", "member[main/a].fencing", "invalid value"),
        (
            "\"/srv/a\"",
            "\"/srv/a\"\nnofailover = 1",
            "member[main/a].nofailover",
            "must be a Boolean",
        ),
        (
            "\"/srv/a\"",
            "\"/srv/a\"\naside_bytes_max = -1",
            "member[main/a].aside_bytes_max",
            "must be at least 0",
        ),
        ("\"/srv/a\"", "\"/srv/a\"\npassword = \"x\"", "member[main/a].password", "unknown option"),
        ("[\"controller\", \"agent\"]", "[\"controller\"]", "member", "without the agent role"),
    ];
    for (from, to, key, part) in table {
        let what = format!("{from:?} -> {to:?}");
        let error = parse(&edited(from, to)).expect_err(&what);
        let found = error.problems().iter().find(|p| p.key == *key && p.problem.contains(part));
        let found = found.unwrap_or_else(|| panic!("{what}: {key}: {part:?} not in:\n{error}"));
        assert!(!found.hint.is_empty(), "{what}: no hint");
        assert!(error.to_string().starts_with("/etc/quorate/hanode.toml: "), "{error}");
    }
}

#[test]
fn missing_or_conflicting_sections_are_refused() {
    let at = |mark: &str| VALID_CONFIG.find(mark).unwrap();
    let no_member = &VALID_CONFIG[..at("[[member]]")];
    let error = parse(no_member).unwrap_err();
    assert_eq!(error.problems()[0].key, "member");

    let no_controllers =
        format!("{}{}", &VALID_CONFIG[..at("[[controller]]")], &VALID_CONFIG[at("[timing]")..]);
    let error = parse(&no_controllers).unwrap_err();
    assert_eq!(error.problems()[0].key, "controller", "{error}");

    let member = |name: &str, port: u16, dir: &str| {
        format!(
            "{VALID_CONFIG}\n[[member]]\ncluster = \"main\"\nname = \"{name}\"\naddress = \"10.0.0.1:{port}\"\ndata_dir = \"{dir}\"\n"
        )
    };
    for (name, port, dir, key, part) in [
        ("a", 5502, "/srv/b", "member[#2].name", "is also the name of member[#1].name"),
        ("b", 5501, "/srv/b", "member[#2].address", "is also the port of member[#1]"),
        ("b", 5502, "/srv/a", "member[#2].data_dir", "same directory as member[#1].data_dir"),
        ("b", 5502, "/srv/a/x/../y", "member[#2].data_dir", "is inside member[#1].data_dir"),
        ("b", 5502, "/srv", "member[#2].data_dir", "contains member[#1].data_dir"),
    ] {
        let error = parse(&member(name, port, dir)).unwrap_err();
        let hit = error.problems().iter().any(|p| p.key == key && p.problem.contains(part));
        assert!(hit, "{key}: {part}: {error}");
    }
    let two = parse(&member("b", 5502, "/srv/b")).unwrap();
    let keys: Vec<&str> = two.warnings.iter().map(|w| w.key.as_str()).collect();
    assert_eq!(keys, ["member[main/a].cluster", "member[main/b].cluster"]);

    let twin = edited("[\"a\", \"b\", \"c\"]", "[\"x_y\", \"b\", \"c\"]")
        .replace("name = \"a\"", "name = \"x-y\"");
    let error = parse(&twin).unwrap_err();
    assert!(error.problems()[0].problem.contains("replication slot quorate_x_y"), "{error}");
}
