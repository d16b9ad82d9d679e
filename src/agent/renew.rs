//! Renews the leases of all members of the node.
//!
//! The clock is read before a renewal is sent, and the acknowledged lease counts from that time. A
//! lease is valid only once the guard has armed the kernel timer with it.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::pipeline::{Completed, Pipeline};
use quorate_agent_rpc::wire::{Claim, RenewReply, RenewRequest, Renewal};
use quorate_agent_rpc::{Client, Method, Transport};
use quorate_domain::lease::{HolderLease, Timing};
use quorate_domain::mutant::{Mutant, without};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Boxed, Runtime};
use quorate_types::{BootTime, GuardId, NodeName};
use tracing::{debug, warn};

use crate::driver::Database;
use crate::poll::Known;
use crate::shared::Shared;

/// Delay after which the next controller is tried as well. The first request stays open.
const ATTEMPT: Duration = Duration::from_millis(400);
/// Bounds the number of open requests with very long leases.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Delay after a failed attempt.
const PAUSE: Duration = Duration::from_millis(20);
/// Timeout for the guard to arm its timer.
const ARM: Duration = Duration::from_millis(200);

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    node: NodeName,
    members: Vec<Arc<Shared<D, C>>>,
    client: Client<T>,
    known: Known,
    clock: Arc<C>,
) {
    let mut due = clock.now();
    let mut held: Vec<Claim> = Vec::new();
    let mut news = known.watch();
    let mut requests: Pipeline<'_, T, Vec<Claim>, RenewReply> =
        Pipeline::new(&client, Method::Renew, ATTEMPT);
    loop {
        let claims = claims(&members, &known);
        // Renew a new claim at once: its holder cannot promote before the first renewal.
        let fresh = claims.iter().any(|c| !held.contains(c));
        held.clone_from(&claims);
        let now = clock.now();
        if without(Mutant::GrantIsLease) {
            for claim in &claims {
                if let Some((member, timing)) = claimant(&members, &known, claim)
                    && member.lock().life.lease.is_none_or(|l| l.epoch != claim.epoch)
                {
                    take_answer::<RT, D, C>(member, claim, Renewal::Acknowledged, now, &timing)
                        .await;
                }
            }
        }
        let (interval, timeout) = schedule(&members, &known, &claims);
        let overdue = requests.expire(now);
        if !claims.is_empty() && (now >= due || fresh || overdue) {
            let generation = known.get().generation;
            let request = RenewRequest { node: node.clone(), claims: claims.clone(), generation };
            requests.send(&request, claims.clone(), now, timeout);
            due = now.plus(interval.max(ATTEMPT));
        }
        let wake_at = requests.overdue_at().map_or(due, |at| at.min(due));
        let wait = if claims.is_empty() { Duration::from_secs(1) } else { wake_at.since(now) };
        let mut completed = None;
        {
            let mut waits: Vec<Boxed<'_, ()>> = vec![
                Box::pin(async { completed = Some(requests.next(|| clock.now()).await) }),
                Box::pin(RT::sleep(wait)),
                Box::pin(news.another()),
            ];
            for member in &members {
                waits.push(Box::pin(member.claims.notified()));
            }
            runtime::first_of(waits).await;
        }
        let Some(Completed { key: claimed, sent, is_newest, result }) = completed else { continue };
        match result {
            Ok(reply) if reply.generation.or_first() < known.get().generation => {
                // The control plane was replaced, perhaps while the reply was in flight.
                warn!(
                    generation = %reply.generation,
                    "a lease of an older generation of the control plane is refused"
                );
                due = clock.now().plus(PAUSE);
            }
            Ok(reply) => {
                let counted_from =
                    if without(Mutant::LeaseFromAnswer) { clock.now() } else { sent };
                // A late reply may be about an epoch that the member no longer claims.
                let current = self::claims(&members, &known);
                for (claim, renewal) in claimed.iter().zip(reply.renewals) {
                    if current.contains(claim)
                        && let Some((member, timing)) = claimant(&members, &known, claim)
                    {
                        take_answer::<RT, D, C>(member, claim, renewal, counted_from, &timing)
                            .await;
                    }
                }
                if is_newest {
                    due = sent.plus(interval);
                }
            }
            Err(failure) => {
                // Retry at once with the next controller: the lease has to outlive a Raft election.
                debug!(%failure, "a renewal failed");
                due = clock.now().plus(client.crowd_in_vain().renew_again(PAUSE));
            }
        }
    }
}

/// Returns how often these claims are renewed, and for how long a reply can still extend a lease.
fn schedule<D: Database, C: Clock>(
    members: &[Arc<Shared<D, C>>],
    known: &Known,
    claims: &[Claim],
) -> (Duration, Duration) {
    let (mut interval, mut timeout) = (Timing::default().renew(), ATTEMPT);
    for (_, timing) in claims.iter().filter_map(|claim| claimant(members, known, claim)) {
        interval = interval.min(timing.renew());
        timeout = timeout.max(timing.usable());
    }
    (interval, timeout.min(TIMEOUT_MAX))
}

/// Returns the committed lease timing. The node's own file is never used, because the leader counts
/// by the committed values.
fn timing<D: Database, C: Clock>(known: &Known, member: &Shared<D, C>) -> Option<Timing> {
    known.get().clusters.get(&member.member.cluster).map(|c| c.spec.timing)
}

/// Returns the member that holds a claim, with its cluster's committed timing.
fn claimant<'a, D: Database, C: Clock>(
    members: &'a [Arc<Shared<D, C>>],
    known: &Known,
    claim: &Claim,
) -> Option<(&'a Shared<D, C>, Timing)> {
    let is_its =
        |m: &&Arc<Shared<D, C>>| m.member.cluster == claim.cluster && m.member.name == claim.member;
    let member = members.iter().find(is_its)?.as_ref();
    Some((member, timing(known, member)?))
}

/// Returns the claims to renew. There are none until the committed timing is known.
fn claims<D: Database, C: Clock>(members: &[Arc<Shared<D, C>>], known: &Known) -> Vec<Claim> {
    let claim = |member: &Arc<Shared<D, C>>| {
        timing(known, member)?;
        let (epoch, guard) = {
            let inner = member.lock();
            // A generation takes effect only once it is recorded on disk.
            inner
                .life
                .claim
                .clone()
                .filter(|_| inner.record.generation == known.get().generation)?
        };
        Some(Claim {
            cluster: member.member.cluster.clone(),
            member: member.member.name.clone(),
            guard,
            epoch,
        })
    };
    members.iter().filter_map(claim).collect()
}

/// Arms the kernel timer. A lease is valid only after this succeeds.
pub(super) async fn arm<RT: Runtime, D: Database, C: Clock>(
    member: &Shared<D, C>,
    guard: &GuardId,
    kill_at: BootTime,
) -> Result<(), String> {
    if without(Mutant::GuardNotArmed) {
        return Ok(());
    }
    match RT::timeout(ARM, member.database.arm(guard, kill_at)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("it did not answer in time".to_owned()),
    }
}

pub(super) async fn take_answer<RT: Runtime, D: Database, C: Clock>(
    member: &Shared<D, C>,
    claim: &Claim,
    renewal: Renewal,
    counted_from: BootTime,
    timing: &Timing,
) {
    match renewal {
        Renewal::Acknowledged => {
            let lease = HolderLease::from_renewal(claim.epoch, counted_from, timing);
            match arm::<RT, D, C>(member, &claim.guard, lease.kill_at).await {
                Ok(()) => {
                    let first = {
                        let life = &mut member.lock().life;
                        // Failsafe mode ends.
                        life.kept = false;
                        let first = life.lease.is_none_or(|l| l.epoch != claim.epoch);
                        life.lease = Some(life.lease.map_or(lease, |older| older.extend(lease)));
                        first
                    };
                    member.problem("lease", None);
                    if first {
                        member.wake.notify_one();
                    }
                }
                Err(error) => {
                    // The lease was still acknowledged, so failsafe mode ends. The peers' promises
                    // may have given the guard a later deadline.
                    member.lock().life.kept = false;
                    warn!(member = %claim.member, %error, "the guard did not take the lease");
                    member.wake.notify_one();
                }
            }
        }
        Renewal::Refused { why } => {
            warn!(member = %claim.member, epoch = %claim.epoch, %why, "the lease was refused");
            {
                // A refusal is not a timeout: failsafe must not extend this lease either.
                let life = &mut member.lock().life;
                (life.refused, life.kept) = (life.refused.max(Some(claim.epoch)), false);
            }
            member.problem("lease", Some(format!("the lease was refused: {why}")));
            member.wake.notify_one();
        }
    }
}
