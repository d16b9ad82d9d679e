//! Tests of reading, writing and validating cluster specs as TOML.

use super::*;

fn read(text: &str) -> Result<ClusterSpec, Vec<ConfigProblem>> {
    let members = ["a", "b", "c"].iter().map(|m| MemberName::new(*m).unwrap()).collect();
    parse_spec_document(text.parse().unwrap(), &ClusterName::new("main").unwrap(), &members)
}

#[test]
fn spec_document_round_trips() {
    for text in [
        "",
        "synchronous = \"async\"\nmax_lag_bytes = 5",
        "synchronous = \"priority\"\nwrite_quorum = 2\nhba = [\"host all all ::/0 md5\"]\n\
         ident = ['m /^(.*)@x$ \\1']\n[parameters]\nwork_mem = \"4MB\"\n\"a.b\" = \"it's\"\n\
         [[role]]\nname = \"app\"\nin_roles = [\"r\"]\npassword_file = \"/etc/p\"\n\
         [[database]]\nname = \"app\"\nowner = \"app\"\nextensions = [\"hstore\"]",
    ] {
        let cluster = read(text).unwrap();
        let written = toml::to_string(&spec_to_document(&cluster)).unwrap();
        assert_eq!(read(&written).unwrap(), cluster, "{written}");
    }
}

#[test]
fn every_option_is_listed() {
    let all = "synchronous = \"async\"\nmax_lag_bytes = 5\nhba = [\"host all all ::/0 md5\"]\n\
               ident = ['m /^(.*)@x$ \\1']\n[parameters]\nwork_mem = \"4MB\"\n\
               [[role]]\nname = \"app\"\n[[database]]\nname = \"app\"";
    let written = spec_to_document(&read(all).unwrap());
    for key in written.keys() {
        assert!(spec_keys().any(|k| k == key), "{key}");
    }
    for key in spec_keys() {
        // The value may be invalid, but the key must be known.
        let problems = read(&format!("{key} = 'x'")).err().unwrap_or_default();
        let unknown = problems.iter().any(|p| p.problem.contains("unknown option"));
        assert!(!unknown, "{key}");
    }
}

#[test]
fn problems_name_the_option_and_cause() {
    for (text, key, part) in [
        ("name = \"x\"", "name", "cannot be renamed"),
        ("bootstrap_members = []", "bootstrap_members", "cannot be changed"),
        ("[timing]\nttl_ms = 5", "timing.ttl_ms", "must be between"),
        ("write_quorom = 2", "write_quorom", "unknown option"),
        ("write_quorum = 3", "write_quorum", "number of standbys"),
        ("write_quorum = 0", "write_quorum", "without a standby"),
        ("ident = [\"m root\"]", "ident", "three fields"),
        ("hba = [\"hosts all\"]", "hba", "does not begin"),
        ("[[role]]\nlogin = true", "role[#1].name", "is required"),
        ("[[role]]\nname = \"pg_x\"", "role[#1].name", "pg_"),
        ("[[role]]\nname = \"a\"\npassword_file = \"x\"", "password_file", "absolute"),
        ("[[role]]\nname = \"a\"\n[[role]]\nname = \"a\"", "role[#2].name", "twice"),
        ("[[database]]\nname = \"template1\"", "database[#1].name", "template"),
        ("[parameters]\nport = 1", "parameters.port", "managed by Quorate"),
    ] {
        let problems = read(text).unwrap_err();
        let messages: Vec<String> = problems.iter().map(ToString::to_string).collect();
        let found = problems.iter().find(|p| p.key.contains(key));
        assert!(found.is_some_and(|p| p.problem.contains(part)), "{text}: {messages:?}");
    }
}

fn define(text: &str) -> Result<ClusterSpec, Vec<String>> {
    let name = ClusterName::new("second").unwrap();
    parse_cluster_definition(&name, text)
        .map_err(|all| all.iter().map(ToString::to_string).collect())
}

#[test]
fn parses_a_standalone_cluster_definition() {
    let text = "bootstrap_members = ['a', 'b']\nwrite_quorum_min = 1\n\
                [parameters]\nwork_mem = '8MB'\n[timing]\nttl_ms = 5000\n";
    let spec = define(text).unwrap();
    assert_eq!((spec.bootstrap_members.len(), spec.write_quorum_min), (2, 1));
    assert_eq!(spec.parameters["work_mem"], "8MB");
    assert_eq!(spec.timing.ttl_ms, 5000);
}

#[test]
fn failsafe_is_the_default_only_of_new_clusters_with_a_standby() {
    assert!(define("bootstrap_members = ['a', 'b']").unwrap().failsafe);
    assert!(!define("bootstrap_members = ['a']").unwrap().failsafe);
    assert!(!read("").unwrap().failsafe);
}

#[test]
fn invalid_definition_names_the_problem() {
    let cases = [
        ("bootstrap_members = [", "TOML"),
        ("write_quorum = 1", "bootstrap_members"),
        ("bootstrap_members = ['a']\nname = 'other'", "name"),
        ("bootstrap_members = ['a']\ntiming = 3", "timing"),
        ("bootstrap_members = ['a']\nwrote_quorum = 3", "wrote_quorum"),
        ("bootstrap_members = ['a', 'b']\nwrite_quorum = 3", "write_quorum"),
    ];
    for (text, named) in cases {
        let problems = define(text).unwrap_err().join("; ");
        assert!(problems.contains(named), "{text}: {problems}");
    }
}

#[test]
fn documents_use_standard_names_and_stored_forms_keep_the_former() {
    let spec = read("early_takeover = true").unwrap();
    let document = spec_to_document(&spec);
    assert_eq!(document["early_failover"].as_bool(), Some(true));
    assert!(!document.contains_key("early_takeover"));
    let former = with_former_spec_keys(document);
    assert!(former.contains_key("early_takeover") && !former.contains_key("early_failover"));
    assert_eq!(definition_with_former_keys("early_failover = true"), "early_takeover = true\n");
    for unchanged in ["failsafe=true # on", "early_failover=true\nearly_takeover=true", "x = ["] {
        assert_eq!(definition_with_former_keys(unchanged), unchanged);
    }
    for option in SPEC_OPTIONS {
        assert_eq!(spec::display_name(option.name), standard_spec_key(option.name));
    }
}
