//! Normalizes states, and checks that the guarantees given to clients hold.

use quorate_domain::mutant::{Mutant, without};

use super::bounds::Bounds;
use super::state::{DataState, ModelProcess, Violation, WalSender};
use super::tables::InternTables;
use super::wal::ModelWal;

/// Checks whether `standby` is connected to `primary` and receives its WAL.
pub fn streams(s: &DataState, standby: usize, primary: usize) -> bool {
    let member = &s.members[standby];
    let connected = s.members[primary].senders[standby].config != 0;
    let receives = match member.process {
        ModelProcess::Following { source, .. } => usize::from(source) == primary,
        ModelProcess::Sealed { .. } => {
            without(Mutant::NoSeal) && s.members[primary].primary() == Some(member.followed)
        }
        _ => false,
    };
    connected && receives
}

/// Brings a state into canonical form and checks it for violations.
pub fn normalize_and_check(bounds: &Bounds, tables: &mut InternTables, s: &mut DataState) {
    drop_senders(bounds, s);
    acknowledge(bounds, tables, s);
    clear_irrelevant(tables, s);
    s.violation = match depends_on_one_zone(bounds, s) {
        true => Violation::OneZone,
        false => find_violation(tables, s),
    };
}

/// Checks whether some acknowledged write is not known to exist outside one zone. Cases with zones
/// have no faults that destroy WAL.
fn depends_on_one_zone(bounds: &Bounds, s: &DataState) -> bool {
    (0..bounds.members).filter_map(|i| bounds.zone(i)).any(|lost| {
        let others = (0..bounds.members).filter(|i| bounds.zone(*i).is_some_and(|z| z != lost));
        let kept = others.fold(0, |writes, i| writes | s.members[i].wal.writes());
        s.acknowledged & !kept != 0
    })
}

fn drop_senders(bounds: &Bounds, s: &mut DataState) {
    for p in 0..bounds.members {
        for j in 0..bounds.members {
            let gone = s.members[p].primary().is_none() || s.members[j].lost;
            let disconnected = !bounds.half_open && !streams(s, j, p);
            if gone || disconnected {
                s.members[p].senders[j] = WalSender::default();
            }
        }
    }
}

/// Immediately acknowledges every write that PostgreSQL would acknowledge. Each walsender takes W
/// from its own setting, and every walsender's own setting decides whether it counts.
pub fn acknowledge(bounds: &Bounds, tables: &InternTables, s: &mut DataState) {
    for p in 0..bounds.members {
        let primary = s.members[p];
        let ModelProcess::Primary { promoted: true, .. } = primary.process else { continue };
        let epoch = primary.wal.epoch();
        let own = primary.wal.writes_of(epoch, primary.wal.len());
        if own & !s.acknowledged == 0 {
            continue;
        }
        let mut flushed: Vec<u8> = Vec::new();
        let mut required_counts: Vec<usize> = Vec::new();
        if tables.config(primary.config).0 == 0 {
            required_counts.push(0);
        }
        for (j, sender) in primary.senders.iter().enumerate() {
            let (w, members) = tables.config(sender.config);
            if sender.config == 0 {
                continue;
            }
            if w == 0 {
                required_counts.push(0);
            } else if members[j] {
                let live = streams(s, j, p);
                let len = if live { s.members[j].wal.len() } else { sender.flushed };
                flushed.push(len);
                required_counts.push(w);
            }
        }
        flushed.sort_unstable_by(|a, b| b.cmp(a));
        for w in required_counts {
            let upto = match w {
                0 => primary.wal.len(),
                w => flushed.get(w - 1).copied().unwrap_or(0),
            };
            s.acknowledged |= primary.wal.writes_of(epoch, upto);
        }
    }
}

/// Clears fields that can no longer affect any decision.
fn clear_irrelevant(tables: &InternTables, s: &mut DataState) {
    let cluster = tables.cluster(s.cluster);
    if !cluster.open || cluster.promoted || cluster.active {
        s.reported_promotion = ModelWal::default();
    }
    if !cluster.open {
        s.reported_confirmed = 0;
    }
    for member in &mut s.members {
        if member.evidence != 0
            && tables.promise_of(member.evidence) <= cluster.epoch
            && !without(Mutant::OldSealCounts)
        {
            member.evidence = 0;
        }
        if member.ended < member.promised {
            member.ended = 0;
        }
        // No configuration of that epoch or an older one is in force, or ever can be again.
        if member.held < cluster.oldest_sync
            && member.held < cluster.epoch
            && !matches!(member.process, ModelProcess::Primary { .. })
            && !without(Mutant::AnyHolderCovers)
        {
            member.held = 0;
        }
    }
}

fn find_violation(tables: &InternTables, s: &mut DataState) -> Violation {
    let cluster = tables.cluster(s.cluster);
    if cluster.broken {
        return Violation::Invariant;
    }
    for (i, a) in s.members.iter().enumerate() {
        if s.members[..i].iter().any(|b| a.wal.forks_from(b.wal)) {
            return Violation::Fork;
        }
    }
    if !cluster.active {
        return Violation::No;
    }
    let primary = &s.members[cluster.holder];
    if primary.primary() != Some(cluster.epoch) {
        return Violation::No;
    }
    let has = primary.wal.writes();
    if s.acknowledged & !has != 0 {
        return Violation::AcknowledgedLost;
    }
    if s.observed & !has != 0 {
        return Violation::SeenLost;
    }
    // A session can read everything from before the promotion. Of later writes it reads only
    // acknowledged ones, which are tracked anyway.
    s.observed |= has & !primary.wal.writes_of(primary.wal.epoch(), primary.wal.len());
    Violation::No
}
