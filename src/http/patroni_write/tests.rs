//! Tests of the credentials and bodies of Patroni's write requests.

use quorate_domain::fixture::m;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_types::WallMillis;
use serde_json::{Value, json};

use super::*;
use crate::fixture::{MemberCase, snapshot_for};
use crate::patroni_json::spec_json;

fn parse(request: &str, body: &str) -> Result<WriteAction, HttpResponse> {
    let (method, path) = request.split_once(' ').unwrap();
    Endpoint::find(method, path).unwrap().parse(body.as_bytes())
}

fn configure(method: &str, body: &Value, spec: &ClusterSpec) -> Result<PatchedConfig, String> {
    let action = parse(&format!("{method} /config"), &body.to_string());
    let Ok(WriteAction::Configure(patch)) = action else { panic!("{action:?}") };
    patch.apply(spec).map_err(|refusal| refusal.body)
}

fn spec() -> ClusterSpec {
    let mut spec = ClusterSpec::new(vec![m("a"), m("b"), m("c")]);
    for (name, value) in [("work_mem", "8MB"), ("archive_command", "send --key k")] {
        spec.parameters.insert(name.to_owned(), value.to_owned());
    }
    let ldap = |secret| format!("host all all all ldap ldapbindpasswd={secret}");
    spec.hba = vec![ldap("one"), "host all all ::1/128 md5".to_owned(), ldap("two")];
    spec
}

#[test]
fn web_pages_and_tokens_in_clear_text_are_refused() {
    let status = |headers: &[(&str, &str)], encrypted| {
        let request = headers.iter().fold(hyper::Request::builder(), |r, (n, v)| r.header(*n, *v));
        let caller = HttpCaller { address: Some(([10, 0, 0, 9], 1).into()), encrypted };
        let head = request.body(()).unwrap().into_parts().0;
        credentials(&head, caller, |_| false).map_err(|refusal| refusal.status)
    };
    let token = ("authorization", "Bearer t");
    assert_eq!(status(&[token], true), Ok("t".to_owned()));
    assert_eq!(status(&[token], false), Err(403));
    assert_eq!(status(&[], true), Err(401));
    assert_eq!(status(&[token, ("origin", "null")], true), Err(403));
    assert_eq!(status(&[token, ("sec-fetch-site", "same-site")], true), Err(403));
}

#[test]
fn invalid_bodies_get_patronis_responses() {
    for (request, body, status, text) in [
        ("POST /switchover", "", 400, "at least one key"),
        ("POST /switchover", "[1]", 400, "not a JSON object"),
        ("POST /switchover", r#"{"candidate":"b"}"#, 400, "only from a specific leader"),
        ("POST /switchover", r#"{"leader":"a","member":"a"}"#, 400, "are the same"),
        ("POST /switchover", r#"{"leader":"a","canidate":"b"}"#, 400, "canidate"),
        ("POST /switchover", r#"{"leader":1}"#, 400, "leader = 1"),
        ("POST /switchover", r#"{"leader":"a","scheduled_at":"soon"}"#, 422, "Unable to parse"),
        ("POST /restart", r#"{"schedule":"2031-01-01T10:00"}"#, 400, "Timezone information"),
        ("POST /failover", r#"{"leader":"a"}"#, 400, "only to a specific candidate"),
        ("POST /failover", r#"{"candidate":"b","scheduled_at":"x"}"#, 400, "can't be scheduled"),
        ("POST /failover", r#"{"candidate":"b","force":true}"#, 400, "force"),
        ("POST /restart", r#"{"role":"boss"}"#, 400, "role should be"),
        ("POST /restart", r#"{"timeout":0}"#, 400, "positive number"),
        ("POST /restart", r#"{"postgres_version":"15"}"#, 400, "version format"),
        ("POST /restart", r#"{"pending":true}"#, 400, "Unknown filter"),
        ("POST /reinitialize", r#"{"from_leader":true}"#, 400, "from_leader"),
        ("POST /reinitialize", r#"{"force":"maybe"}"#, 400, "force"),
    ] {
        let refusal = parse(request, body).unwrap_err();
        assert!(refusal.status == status && refusal.body.contains(text), "{body}: {refusal:?}");
    }
}

#[test]
fn schedules_are_read_in_the_usual_formats() {
    for at in [
        "2019-09-24T12:00+00",
        "2019-09-24T14:00:00.000+02:00",
        "2019-09-24T12:00:00Z",
        "2019-09-24 12:00:00 UTC",
        "2019-09-24 07:00:00 -0500",
    ] {
        let body = json!({ "leader": "a", "candidate": "", "scheduled_at": at }).to_string();
        let (leader, at) = ("a".to_owned(), Some(WallMillis(1_569_326_400_000)));
        let expected = WriteAction::Switchover { leader, candidate: None, at };
        assert_eq!(parse("POST /switchover", &body), Ok(expected), "{body}");
    }
}

#[test]
fn restart_requires_all_its_conditions() {
    let mut local = snapshot_for(MemberCase::Primary).members[0].clone();
    local.report.about.postgresql = "15.6".to_owned();
    local.report.settings.pending.clear();
    for (body, expected) in [
        ("", true),
        (r#"{"role":"master","postgres_version":"15.7","restart_pending":false}"#, true),
        (r#"{"role":"replica"}"#, false),
        (r#"{"postgres_version":"15.6"}"#, false),
        (r#"{"role":"primary","restart_pending":true}"#, false),
    ] {
        let Ok(WriteAction::Restart(options)) = parse("POST /restart", body) else { panic!() };
        assert_eq!(options.matches(&local, true), expected, "{body}");
    }
}

#[test]
fn patched_values_are_shown_again() {
    let mut spec = spec();
    for patch in [
        json!({ "ttl": 20, "loop_wait": 5, "retry_timeout": 15, "member_slots_ttl": 600 }),
        json!({ "synchronous_mode": false, "maximum_lag_on_failover": 1_048_576 }),
        json!({ "synchronous_mode": true, "synchronous_mode_strict": true, "synchronous_node_count": 2 }),
        json!({ "synchronous_mode": "quorum", "synchronous_mode_strict": false }),
        json!({ "failsafe_mode": true, "maximum_lag_on_syncnode": 33_554_432 }),
    ] {
        let new = configure("PATCH", &patch, &spec).unwrap();
        spec = ClusterSpec { timing: new.timing.applied_to(&spec.timing), ..new.spec };
        for (key, value) in patch.as_object().unwrap() {
            assert_eq!(spec_json(&spec, false)[key], *value, "{patch}");
        }
        assert_eq!(spec.max_lag_bytes.is_some(), spec.synchronous == SynchronousMode::Async);
    }
    let parameters = json!({ "WORK_MEM": null, "jit": false, "max_connections": 101 });
    let new = configure("PATCH", &json!({ "postgresql": { "parameters": parameters } }), &spec);
    let expected =
        json!({ "archive_command": "send --key k", "jit": "off", "max_connections": "101" });
    assert_eq!(json!(new.unwrap().spec.parameters), expected);
}

#[test]
fn strict_mode_requires_one_synchronous_standby() {
    for (before, strict, after) in
        [(0, true, 1), (1, true, 1), (2, true, 2), (1, false, 0), (2, false, 0)]
    {
        let spec = ClusterSpec { write_quorum: 2, write_quorum_min: before, ..spec() };
        let new = configure("PATCH", &json!({ "synchronous_mode_strict": strict }), &spec);
        let new = new.unwrap().spec;
        assert_eq!(new.write_quorum_min, after, "{before} {strict}");
        assert_eq!(spec_json(&new, false)["synchronous_mode_strict"], strict);
    }
}

#[test]
fn sending_the_shown_configuration_back_changes_nothing() {
    let asynchronous = ClusterSpec {
        synchronous: SynchronousMode::Async,
        write_quorum: 0,
        write_quorum_min: 0,
        ..spec()
    };
    for spec in [spec(), asynchronous, ClusterSpec { write_quorum: 2, ..spec() }] {
        for method in ["PATCH", "PUT"] {
            let new = configure(method, &spec_json(&spec, false), &spec).unwrap();
            assert_eq!((&new.spec, new.timing.applied_to(&spec.timing)), (&spec, spec.timing));
        }
    }
}

#[test]
fn put_removes_omitted_parameters_but_needs_every_other_key() {
    let mut body = spec_json(&spec(), false);
    body["postgresql"]["parameters"] = json!({ "jit": "off" });
    let new = configure("PUT", &body, &spec()).unwrap();
    assert_eq!((json!(new.spec.parameters), new.pause), (json!({ "jit": "off" }), Some(false)));
    body["postgresql"].as_object_mut().unwrap().remove("pg_hba");
    assert!(configure("PUT", &body, &spec()).unwrap_err().contains("lacks postgresql.pg_hba:"));
}

#[test]
fn every_refused_key_is_named() {
    let body = json!({
        "ttl": "soon",
        "slots": {},
        "maximum_lag_on_failover": 5,
        "postgresql": {
            "use_slots": false,
            "recovery_conf": {},
            "pg_hba": ["host all bob all ldap (not shown)"],
            "parameters": { "work_mem": [], "restore_command": "(not shown)", "jit": "off" },
        },
    });
    let refusal = configure("PATCH", &body, &spec()).unwrap_err();
    let mut keys: Vec<_> = refusal.lines().map(|line| line.split_once(':').unwrap().0).collect();
    keys.sort_unstable();
    let expected = "maximum_lag_on_failover postgresql.parameters.restore_command \
                    postgresql.parameters.work_mem postgresql.pg_hba postgresql.recovery_conf \
                    postgresql.use_slots slots ttl";
    assert_eq!(keys.join(" "), expected);
}
