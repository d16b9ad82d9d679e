//! Options of Patroni's dynamic configuration, which operators type out of habit.
//!
//! PostgreSQL accepts any name with a dot as a parameter of an extension, so these would otherwise
//! be stored and have no effect.

/// Returns what to use in Quorate instead, if `name` is a Patroni option.
pub fn patroni_equivalent(name: &str) -> Option<String> {
    if let Some(parameter) = name.strip_prefix("postgresql.parameters.") {
        return Some(format!("set {parameter} without the prefix"));
    }
    let hint = match name {
        "postgresql.pg_hba" => "set hba",
        "postgresql.pg_ident" => "set ident",
        "postgresql.use_pg_rewind" | "postgresql.use_slots" => {
            "omit it; pg_rewind and replication slots are always used"
        }
        "ttl" => "set timing.ttl_ms",
        "loop_wait" => "set timing.renew_ms",
        "retry_timeout" => "set timing.suspect_ms",
        "maximum_lag_on_failover" => "set max_lag_bytes",
        "synchronous_mode" => "set synchronous",
        "synchronous_mode_strict" => "set write_quorum_min",
        "synchronous_node_count" => "set write_quorum",
        "failsafe_mode" => "set failsafe",
        "member_slots_ttl" => "set slot_ttl_ms",
        "slots" => "create slots with SQL, and set failover_slots for logical ones",
        _ => match name.split_once('.')?.0 {
            "postgresql" | "bootstrap" | "standby_cluster" | "tags" | "restapi" => {
                "omit it; `hactl config show` lists the options of a cluster"
            }
            _ => return None,
        },
    };
    Some(hint.to_owned())
}
