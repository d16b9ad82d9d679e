//! Detects and terminates walsenders whose clients impersonate a synchronous standby.
//!
//! PostgreSQL counts acknowledgments by `application_name` alone, which any client can choose
//! (PostgreSQL manual, section 27.2.8.3). A real member acquires its slot before it is sent the
//! first byte. A client that streams under a member's name without that slot is therefore an
//! impostor, and could release commits that no member has. With private names, that requires having
//! read the name from the setting. A client that uses a member's public name then does not count,
//! and is left alone.
//!
//! A clone of a member has both its name and its slot. Only the leader can detect that: see
//! `quorate_domain::protocol::cloned_standby`.
//!
//! The member answers for what an impostor acknowledged: it counts in no failover without that WAL.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_domain::protocol::flushed::{record_end, replayable};
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_postgres::config::standby_names::{self, StandbyNames};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::status::PrimaryStatus;
use quorate_types::lock::MutexExt;
use quorate_types::{Lsn, MemberName};

use crate::PgDatabase;

/// How long the alarm about a replication client that impersonates a standby stays raised after its
/// last connection was terminated.
const ALARM_TTL: Duration = Duration::from_secs(60);

/// Minimum age of a walsender before it is treated as serving a clone of a member. A younger one
/// may serve the real member, which has not reported to the leader yet.
const CLONE_AGE_MIN: Duration = Duration::from_secs(4);

/// Replication clients that are suspected of impersonating a synchronous standby, or were
/// terminated for it.
#[derive(Debug, Default)]
pub(crate) struct ImpostorState {
    /// PIDs of the walsenders whose clients were suspected in the last round of impersonating a
    /// standby.
    suspects: BTreeSet<i32>,
    /// The members that another server impersonates by streaming under their name, according to the
    /// Raft leader.
    pub impersonated: BTreeSet<MemberName>,
    /// Replication clients that were terminated for impersonating a standby, by the name that they
    /// used.
    terminated: BTreeMap<String, TerminatedImpostor>,
    /// The end of the WAL that impostors may have acknowledged in place of each member.
    pub acknowledged: BTreeMap<MemberName, Lsn>,
    /// The members whose impostors may have acknowledged more since they were last seen.
    exposed: BTreeSet<MemberName>,
}

impl ImpostorState {
    /// Records what the impostors in `found`, and those of earlier rounds, may have acknowledged.
    fn note_acknowledgments(
        &mut self,
        status: &PrimaryStatus,
        found: &BTreeMap<i32, String>,
        names: &StandbyNames,
    ) {
        let mut raise = |member: MemberName, lsn: Lsn| {
            let known = self.acknowledged.entry(member).or_default();
            *known = lsn.max(*known);
        };
        if let Some(end) = status.flush.and_then(record_end) {
            std::mem::take(&mut self.exposed).into_iter().for_each(|member| raise(member, end));
        }
        let setting = &status.synchronous_standby_names;
        // PostgreSQL counts a member and its impostor twice, so one may replace any other standby.
        let replaces_any = standby_names::parse_write_quorum(setting) > 1;
        for walsender in &status.walsenders {
            let Some(member) = found.get(&walsender.pid).and_then(|name| names.member(name)) else {
                continue;
            };
            let flushed = walsender.flush.min(status.flush).unwrap_or_default();
            let listed = standby_names::parse_sync_names(setting).filter_map(|n| names.member(n));
            for replaced in listed.filter(|listed| replaces_any || *listed == member) {
                // The member's own walsender can be a suspect once, as it exits.
                if self.suspects.contains(&walsender.pid) || self.impersonated.contains(&member) {
                    self.exposed.insert(replaced.clone());
                } else if replaced != member {
                    continue;
                }
                raise(replaced, replayable(flushed, Lsn(0)));
            }
        }
    }
}

#[derive(Debug)]
struct TerminatedImpostor {
    last: Instant,
    count: u64,
    client: String,
    /// Whether the impersonating client also held the member's replication slot, as a clone of the
    /// member would.
    cloned: bool,
}

/// Returns the PID and name of each walsender that streams under a name in
/// `synchronous_standby_names` without holding that member's slot.
fn suspects(status: &PrimaryStatus, names: &StandbyNames) -> BTreeMap<i32, String> {
    let mut found = BTreeMap::new();
    for walsender in &status.walsenders {
        let streams = matches!(walsender.state.as_str(), "streaming" | "catchup");
        // PostgreSQL compares names case-insensitively.
        let name = standby_names::parse_sync_names(&status.synchronous_standby_names)
            .find(|n| n.eq_ignore_ascii_case(&walsender.application_name));
        if let Some(name) = name.filter(|_| streams && names.served_member(walsender).is_none()) {
            found.insert(walsender.pid, name.to_owned());
        }
    }
    found
}

impl PgDatabase {
    /// Terminates walsenders whose clients were suspected twice in a row of impersonating a
    /// standby. Once is not enough, because slots and walsenders are not read atomically. Failures
    /// are retried in the next round.
    pub(crate) async fn terminate_impostors(
        &self,
        session: &mut SqlSession,
        status: &PrimaryStatus,
    ) {
        let names = &self.settings.keyring.names;
        let mut found = suspects(status, names);
        let impersonated = self.state.lock_unpoisoned().process.impostors.impersonated.clone();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let clones = status.walsenders.iter().filter_map(|walsender| {
            let started = Duration::from_micros(u64::try_from(walsender.backend_start_us).ok()?);
            if now.saturating_sub(started) < CLONE_AGE_MIN {
                return None;
            }
            let member =
                names.served_member(walsender).filter(|member| impersonated.contains(member))?;
            Some((walsender.pid, member.to_string()))
        });
        let clones: BTreeMap<i32, String> = clones.collect();
        found.extend(clones.clone());
        let before = {
            let state = &mut self.state.lock_unpoisoned().process.impostors;
            state.note_acknowledgments(status, &found, names);
            std::mem::replace(&mut state.suspects, found.keys().copied().collect())
        };
        let is_certain = |pid: &i32| before.contains(pid) || clones.contains_key(pid);
        for (pid, name) in found.into_iter().filter(|(pid, _)| is_certain(pid)) {
            let sql = format!(
                "SELECT coalesce(client_addr::text, 'this machine') AS client, \
                 pg_terminate_backend(pid) AS ended FROM pg_stat_get_activity({pid}) \
                 WHERE backend_type = 'walsender'"
            );
            let Ok(rows) = session.query(&sql).await else { return };
            let Some(client) = rows.first().and_then(|r| r.text("client").ok()) else { continue };
            self.record_terminated_impostor(name, client.to_owned(), clones.contains_key(&pid));
        }
    }

    fn record_terminated_impostor(&self, name: String, client: String, cloned: bool) {
        let text = match cloned {
            true => format!(
                "terminated the walsender of a server at {client} that streamed as {name} while \
                 {name} itself was not streaming"
            ),
            false => format!(
                "terminated a replication connection from {client} that used the name {name} \
                 without holding its slot, because it could have acknowledged commits as a \
                 synchronous standby"
            ),
        };
        let already_reported = {
            let terminated = &mut self.state.lock_unpoisoned().process.impostors.terminated;
            let new = TerminatedImpostor {
                last: Instant::now(),
                count: 0,
                client: String::new(),
                cloned,
            };
            let entry = terminated.entry(name).or_insert(new);
            entry.last = Instant::now();
            entry.count += 1;
            (entry.client, entry.cloned) = (client, cloned);
            entry.count > 1
        };
        // An impostor that keeps reconnecting would flood the event history.
        if !already_reported {
            self.queue_notice(NoticeCode::ImpostorEnded, text);
        }
    }

    /// Returns alarms for replication clients that were recently terminated for impersonating a
    /// standby.
    pub(crate) fn impostor_alarms(&self) -> Vec<Alarm> {
        let terminated = &mut self.state.lock_unpoisoned().process.impostors.terminated;
        terminated.retain(|_, e| e.last.elapsed() < ALARM_TTL);
        let alarm = |(name, e): (&String, &TerminatedImpostor)| {
            let (count, client) = (e.count, &e.client);
            let text = match e.cloned {
                true => format!(
                    "a server at {client} streamed with the name and slot of {name} while {name} \
                     itself was not streaming, and was disconnected (total: {count}); stop that \
                     copy of {name}, or clear its primary_conninfo"
                ),
                false => format!(
                    "a replication client at {client} uses application_name={name}, which is the \
                     name of a member, and was disconnected (total: {count}); give it another \
                     application_name"
                ),
            };
            // Use the member's name without the private suffix.
            Alarm::with_subject(
                AlarmCode::Impostor,
                name.split('.').next().unwrap_or_default(),
                text,
            )
        };
        terminated.iter().map(alarm).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_postgres::sql::status::Walsender;

    use super::*;

    fn walsender(pid: i32, name: &str, slot: Option<&str>, state: &str) -> Walsender {
        Walsender {
            pid,
            client_address: None,
            application_name: name.into(),
            slot: slot.map(str::to_owned),
            slot_is_temporary: false,
            state: state.into(),
            backend_start_us: 0,
            sent: None,
            write: None,
            flush: None,
            replay: None,
            sync_state: "quorum".into(),
            sync_priority: 1,
            reply_time_us: None,
        }
    }

    #[test]
    fn only_impostor_standbys_are_suspected() {
        let secret = quorate_config::Secret::new(&"0".repeat(32)).unwrap();
        let cluster = quorate_types::ClusterName::new("main").unwrap();
        let names = StandbyNames::new(secret, cluster);
        let temporary = Walsender {
            slot_is_temporary: true,
            ..walsender(8, "b", Some("quorate_b"), "streaming")
        };
        let status = PrimaryStatus {
            in_recovery: false,
            write: None,
            flush: None,
            timeline: None,
            postmaster_start_us: 0,
            synchronous_standby_names: "ANY 1 (\"b\", \"c-1\")".into(),
            read_only: false,
            role: None,
            epoch: None,
            walsenders: vec![
                walsender(1, "b", Some("quorate_b"), "streaming"),
                walsender(2, "c-1", Some("quorate_c_1"), "catchup"),
                walsender(3, "B", None, "streaming"),
                walsender(4, "c-1", Some("quorate_b"), "streaming"),
                // Not streaming yet or any more, or not a listed name.
                walsender(5, "b", None, "startup"),
                walsender(6, "quorate copy", None, "streaming"),
                walsender(7, "d", None, "streaming"),
                temporary,
            ],
            slots: BTreeMap::new(),
        };
        let found = suspects(&status, &names);
        let found: Vec<_> = found.iter().map(|(pid, name)| (*pid, name.as_str())).collect();
        assert_eq!(found, [(3, "b"), (4, "c-1"), (8, "b")]);
        // With private names in the setting, any client may use a member's public name.
        let private = names.application_name(&MemberName::new("b").unwrap(), true);
        let status = PrimaryStatus {
            synchronous_standby_names: format!("ANY 1 (\"{private}\")"),
            walsenders: vec![
                walsender(1, "b", None, "streaming"),
                walsender(2, &private, None, "streaming"),
                walsender(3, &private, Some("quorate_b"), "streaming"),
            ],
            ..status
        };
        assert_eq!(suspects(&status, &names).into_keys().collect::<Vec<_>>(), [2]);
        let no_sync_standbys = PrimaryStatus { synchronous_standby_names: String::new(), ..status };
        assert!(suspects(&no_sync_standbys, &names).is_empty());
    }
}
