//! The options of `[proxy]` for transaction pooling, and its `[[proxy.pool]]` sections.

use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_pgwire::protocol::NAME_BYTES_MAX;

use crate::parse::section::Section;
use crate::{ConfigProblem, PoolOverride, PoolSettings};

/// Allowed range of the server connection limits that span several pools, such as `servers_max`.
const SERVERS: RangeInclusive<u64> = 1..=1_000_000;
/// Allowed range of `pool_size`, the number of server connections in one pool.
pub(crate) const POOL_SIZE: RangeInclusive<u64> = 1..=10_000;
const MIN_POOL_SIZE: RangeInclusive<u64> = 0..=10_000;
/// Allowed range of `pinned_max`, the number of pinned server connections that do not count against
/// the pool size.
const PINNED: RangeInclusive<u64> = 0..=10_000;
/// Allowed range of the connection pool timeouts, in milliseconds: up to 30 days.
const TIMEOUT_MS: RangeInclusive<u64> = 100..=2_592_000_000;

/// Reads the pooling options from `[proxy]`.
pub(crate) fn read(s: &mut Section, problems: &mut Vec<ConfigProblem>) -> PoolSettings {
    let default = PoolSettings::default();
    PoolSettings {
        min_pool_size: count(s, "min_pool_size", MIN_POOL_SIZE).unwrap_or(default.min_pool_size),
        pinned_max: count(s, "pinned_max", PINNED).unwrap_or(default.pinned_max),
        database_servers_max: count(s, "database_servers_max", SERVERS),
        user_servers_max: count(s, "user_servers_max", SERVERS),
        servers_max: count(s, "servers_max", SERVERS),
        server_idle_timeout: duration(s, "server_idle_timeout_ms", TIMEOUT_MS)
            .unwrap_or(default.server_idle_timeout),
        server_lifetime: duration(s, "server_lifetime_ms", TIMEOUT_MS)
            .unwrap_or(default.server_lifetime),
        client_idle_timeout: duration(s, "client_idle_timeout_ms", TIMEOUT_MS),
        idle_in_transaction_timeout: duration(s, "idle_in_transaction_timeout_ms", TIMEOUT_MS),
        time_slice: duration(s, "time_slice_ms", 0..=10_000).unwrap_or(default.time_slice),
        stateless_extensions: read_extensions(s),
        overrides: read_overrides(s, problems),
    }
}

fn count(s: &mut Section, key: &'static str, range: RangeInclusive<u64>) -> Option<usize> {
    s.number(key, range).map(|n| usize::try_from(n).unwrap_or(usize::MAX))
}

fn duration(s: &mut Section, key: &'static str, range: RangeInclusive<u64>) -> Option<Duration> {
    s.number(key, range).map(Duration::from_millis)
}

fn read_extensions(s: &mut Section) -> Vec<String> {
    const KEY: &str = "assume_stateless_extensions";
    let names = s.texts(KEY, "[\"my_extension\"]");
    for name in &names {
        let is_list_or_pattern = |c: char| c.is_control() || matches!(c, ',' | '*');
        if name.trim().is_empty()
            || name.len() > NAME_BYTES_MAX
            || name.contains(is_list_or_pattern)
        {
            let hint = "list each extension by its name in pg_extension";
            s.refuse(KEY, format!("{name:?}"), "is not a valid extension name", hint);
        }
    }
    names
}

fn read_overrides(proxy: &mut Section, problems: &mut Vec<ConfigProblem>) -> Vec<PoolOverride> {
    let mut overrides: Vec<PoolOverride> = Vec::new();
    for mut s in proxy.tables("pool") {
        let entry = PoolOverride {
            user: read_name(&mut s, "user", "\"app\""),
            database: read_name(&mut s, "database", "\"shop\""),
            pool_size: count(&mut s, "pool_size", POOL_SIZE),
            min_pool_size: count(&mut s, "min_pool_size", MIN_POOL_SIZE),
            pinned_max: count(&mut s, "pinned_max", PINNED),
            servers_max: count(&mut s, "servers_max", SERVERS),
        };
        if s.is_clean() {
            check_override(&mut s, &entry, &overrides);
        }
        s.finish(problems);
        overrides.push(entry);
    }
    overrides
}

fn read_name(s: &mut Section, key: &'static str, example: &str) -> Option<String> {
    let name = s.text(key, example)?;
    if name.len() > NAME_BYTES_MAX {
        let problem = format!("is longer than {NAME_BYTES_MAX} bytes");
        s.refuse(key, format!("{name:?}"), problem, "use the name as PostgreSQL shows it");
    }
    Some(name)
}

/// Refuses a `[[proxy.pool]]` section that would have no effect.
fn check_override(s: &mut Section, entry: &PoolOverride, earlier: &[PoolOverride]) {
    if entry.user.is_none() && entry.database.is_none() {
        let hint = "add user, database or both; limits for all pools belong in [proxy]";
        return s.refuse("user", "", "user or database is required", hint);
    }
    if entry.pool_size.or(entry.min_pool_size).or(entry.pinned_max).or(entry.servers_max).is_none()
    {
        let problem = "one of pool_size, min_pool_size, pinned_max and servers_max is required";
        return s.refuse("pool_size", "", problem, "add one of them, or remove the section");
    }
    let covers = |other: &PoolOverride| {
        (other.user.is_none() || other.user == entry.user)
            && (other.database.is_none() || other.database == entry.database)
    };
    let limits = |o: &PoolOverride| [o.pool_size, o.min_pool_size, o.pinned_max];
    for (i, key) in ["pool_size", "min_pool_size", "pinned_max"].into_iter().enumerate() {
        let hiding = earlier.iter().position(|other| covers(other) && limits(other)[i].is_some());
        if let Some((value, at)) = limits(entry)[i].zip(hiding) {
            let problem = format!("has no effect: proxy.pool[#{}] matches first", at + 1);
            s.refuse(key, value, problem, "put the more specific section first");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{Error, ProxyConfig, ProxyHostConfig};

    fn parse(options: &str, cluster_options: &str) -> Result<ProxyConfig, Error> {
        let text = format!(
            "endpoints = [\"a:1\"]\n[proxy]\n{options}\n\
             [[proxy.cluster]]\nname = \"main\"\npool_port = 6434\n{cluster_options}"
        );
        Ok(ProxyHostConfig::parse(&text, Path::new("/proxy.toml"))?.unwrap().proxy)
    }

    #[test]
    fn every_option_reaches_its_setting() {
        let default = parse("", "").unwrap();
        assert_eq!(default.pool, PoolSettings::default());
        assert!(default.clusters[0].enforce_hba && !default.clusters[0].resolve_commits);
        let options = r#"
            min_pool_size = 1
            pinned_max = 0
            database_servers_max = 2
            user_servers_max = 3
            servers_max = 4
            server_idle_timeout_ms = 500
            server_lifetime_ms = 600
            client_idle_timeout_ms = 700
            idle_in_transaction_timeout_ms = 800
            time_slice_ms = 9
            assume_stateless_extensions = ["uuid-ossp"]
            [[proxy.pool]]
            user = "app"
            database = "shop"
            pool_size = 10
            pinned_max = 11
            min_pool_size = 5
            [[proxy.pool]]
            database = "shop"
            pool_size = 12
            servers_max = 13
        "#;
        let proxy = parse(options, "enforce_hba = false\nresolve_commits = true").unwrap();
        let shop = PoolOverride { database: Some("shop".into()), ..PoolOverride::default() };
        let app = PoolOverride { user: Some("app".into()), ..shop.clone() };
        let ms = Duration::from_millis;
        let expected = PoolSettings {
            min_pool_size: 1,
            pinned_max: 0,
            database_servers_max: Some(2),
            user_servers_max: Some(3),
            servers_max: Some(4),
            overrides: vec![
                PoolOverride {
                    pool_size: Some(10),
                    pinned_max: Some(11),
                    min_pool_size: Some(5),
                    ..app
                },
                PoolOverride { pool_size: Some(12), servers_max: Some(13), ..shop },
            ],
            server_idle_timeout: ms(500),
            server_lifetime: ms(600),
            client_idle_timeout: Some(ms(700)),
            idle_in_transaction_timeout: Some(ms(800)),
            time_slice: ms(9),
            stateless_extensions: vec!["uuid-ossp".into()],
        };
        assert_eq!(proxy.pool, expected);
        assert!(!proxy.clusters[0].enforce_hba && proxy.clusters[0].resolve_commits);
    }

    #[test]
    fn invalid_options_are_refused_by_name() {
        let long = format!("[[proxy.pool]]\npool_size = 1\nuser = \"{}\"", "x".repeat(64));
        let hidden = "[[proxy.pool]]\nuser = \"a\"\npool_size = 1\n\
                      [[proxy.pool]]\nuser = \"a\"\ndatabase = \"b\"\npool_size = 2";
        for (options, key, part) in [
            ("servers_max = 0", "servers_max", "must be between"),
            ("server_lifetime_ms = \"1MB\"", "server_lifetime_ms", "whole number"),
            ("client_idle_timeout_ms = 0", "client_idle_timeout_ms", "must be between"),
            ("assume_stateless_extensions = [\"*\"]", "assume_stateless_extensions", "name"),
            ("[proxy.pool]\nuser = \"a\"", "pool", "list of tables"),
            ("[[proxy.pool]]\npool_size = 1", "pool[#1].user", "user or database"),
            ("[[proxy.pool]]\nuser = \"a\"", "pool[#1].pool_size", "is required"),
            ("[[proxy.pool]]\nuser = \"a\"\npinned_max = 1\nsize = 1", "pool[#1].size", "known"),
            (&long, "pool[#1].user", "63 bytes"),
            (hidden, "pool[#2].pool_size", "proxy.pool[#1] matches first"),
        ] {
            let error = parse(options, "").unwrap_err();
            let [problem] = error.problems() else { panic!("{options}: {error}") };
            assert_eq!(problem.key, format!("proxy.{key}"));
            assert!(problem.problem.contains(part), "{error}");
        }
    }
}
