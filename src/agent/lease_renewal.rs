//! Renews the leases of all members of the node. The same call is the node's heartbeat.
//!
//! The clock is read before a renewal is sent, and the acknowledged lease counts from that time. A
//! lease is valid only once the guard has armed the kernel timer with it.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::pipeline::CompletedCall;
use quorate_agent_rpc::renewals::{RenewalNeeds, Renewals};
use quorate_agent_rpc::wire::{LeaseClaim, RenewRequest, Renewal};
use quorate_agent_rpc::{RpcClient, Transport};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::lease::{HolderLease, LeaseTiming};
use quorate_host::clock::{Clock, next_tick};
use quorate_host::runtime::{self, Boxed, Runtime};
use quorate_host::watch;
use quorate_types::{BootTime, GuardId, NodeName};
use tracing::{debug, warn};

use crate::driver::Database;
use crate::failsafe;
use crate::heartbeat::{self, LeaderSession};
use crate::shared::MemberContext;
use crate::state_poll::StateCache;

/// Timeout for the guard process to arm the kernel timer that kills PostgreSQL at lease expiry.
const ARM_TIMEOUT: Duration = Duration::from_millis(200);

/// A claim with the lease timing that was known when its renewal was sent.
type SentClaim = (LeaseClaim, Option<LeaseTiming>);

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    node: NodeName,
    members: Vec<Arc<MemberContext<D, C>>>,
    client: RpcClient<T>,
    cache: StateCache,
    session: Arc<LeaderSession>,
    renewed: watch::Sender<()>,
    clock: Arc<C>,
) {
    let mut held: Vec<LeaseClaim> = Vec::new();
    let (mut changes, mut elections) = (cache.watch(), client.elections());
    let mut renewals: Renewals<'_, T, Vec<SentClaim>> = Renewals::new(&client);
    loop {
        let claims = claims(&members, &cache);
        // Renew a new claim at once: its holder cannot promote before the first renewal.
        if claims.iter().any(|c| !held.contains(c)) {
            renewals.force();
        }
        held.clone_from(&claims);
        let now = clock.now();
        if without(Mutant::GrantIsLease) {
            for claim in &claims {
                if let Some((member, timing)) = claimant(&members, &cache, claim)
                    && member.lock().postmaster.lease.is_none_or(|l| l.epoch != claim.epoch)
                {
                    apply_renewal::<RT, D, C>(member, claim, Renewal::Acknowledged, now, &timing)
                        .await;
                }
            }
        }
        let needs = needs(&members, &cache, &claims, now);
        let interval = needs.interval;
        if renewals.update(needs, now) {
            session.poll_doubted_at.send_replace(now);
        }
        let has_heartbeat = heartbeat::is_supported(&cache);
        client.set_heartbeat(has_heartbeat);
        let is_idle = claims.is_empty() && !has_heartbeat;
        if !is_idle && now >= renewals.due_at() {
            // A lease has the timing from before its renewal was sent. A leader that acknowledges
            // the renewal knows that timing, but perhaps not one that was committed later.
            let known = cache.get();
            let state = |claim: &LeaseClaim| known.clusters.get(&claim.cluster);
            let timed = claims.iter().map(|c| (c.clone(), state(c).map(|s| s.spec.timing)));
            let pending =
                |c: &LeaseClaim| Some((c.cluster.clone(), state(c)?.timing_change?.revision));
            let request = RenewRequest {
                node: node.clone(),
                claims: claims.clone(),
                timing_changes: claims.iter().filter_map(pending).collect(),
                generation: known.generation,
                heartbeat: has_heartbeat.then(|| session.outbox().heartbeat(now, interval)),
            };
            renewals.send(&request, timed.collect(), now);
        }
        let wait = if is_idle { Duration::from_secs(1) } else { renewals.due_at().since(now) };
        let (mut completed, mut has_new_leader) = (None, false);
        {
            let mut waits: Vec<Boxed<'_, ()>> = vec![
                Box::pin(async { completed = Some(renewals.next(|| clock.now()).await) }),
                Box::pin(async {
                    elections.changed_or_pending().await;
                    has_new_leader = true;
                }),
                Box::pin(RT::sleep(wait)),
                Box::pin(changes.changed_or_pending()),
            ];
            for member in &members {
                waits.push(Box::pin(member.wake_renewer.notified()));
            }
            runtime::first_of(waits).await;
        }
        if has_new_leader {
            renewals.force();
        }
        let Some(CompletedCall { key: claimed, sent, is_newest, result }) = completed else {
            continue;
        };
        match result {
            Ok(reply) if reply.generation.or_first() < cache.get().generation => {
                // The control plane was replaced, perhaps while the reply was in flight.
                warn!(
                    generation = %reply.generation,
                    "ignoring a lease from an older control plane generation"
                );
                renewals.retry(clock.now());
            }
            Ok(reply) => {
                apply_reply::<RT, D, C>(&members, &cache, &clock, &claimed, reply.renewals, sent)
                    .await;
                if !claimed.is_empty() {
                    renewed.send_replace(());
                }
                if let Some(reply) = reply.heartbeat {
                    session.on_reply(reply, sent, &cache);
                }
                if is_newest {
                    // Share a wake-up with the node's other timers.
                    renewals.advance_to(next_tick(sent, interval));
                }
            }
            Err(failure) => {
                debug!(%failure, "could not renew the lease");
                session.poll_doubted_at.send_replace(clock.now());
            }
        }
    }
}

/// Applies the leader's answers to the claims that were sent at `sent`.
async fn apply_reply<RT: Runtime, D: Database, C: Clock>(
    members: &[Arc<MemberContext<D, C>>],
    cache: &StateCache,
    clock: &C,
    claimed: &[SentClaim],
    answers: Vec<Renewal>,
    sent: BootTime,
) {
    let counted_from = if without(Mutant::LeaseFromAnswer) { clock.now() } else { sent };
    // A late reply may be about an epoch that the member no longer claims.
    let current = claims(members, cache);
    for ((claim, timing), renewal) in claimed.iter().zip(answers) {
        if current.contains(claim)
            && let Some(timing) = timing
            // An acknowledgment may arrive after the end of the lease that it gives.
            && (renewal != Renewal::Acknowledged
                || clock.now().since(counted_from) < timing.write_window())
            && let Some((member, _)) = claimant(members, cache, claim)
        {
            apply_renewal::<RT, D, C>(member, claim, renewal, counted_from, timing).await;
        }
    }
}

/// Returns what these claims require of the node's renewals.
fn needs<D: Database, C: Clock>(
    members: &[Arc<MemberContext<D, C>>],
    cache: &StateCache,
    claims: &[LeaseClaim],
    now: BootTime,
) -> RenewalNeeds {
    let mut needs = RenewalNeeds::default();
    for (member, timing) in claims.iter().filter_map(|claim| claimant(members, cache, claim)) {
        needs.add_lease(&timing, failsafe::covers_lease(member, now));
    }
    needs
}

/// Returns the cluster's lease timing settings as committed through Raft. The node's configuration
/// file is never used, because the leader computes lease expiry from the committed values.
fn timing<D: Database, C: Clock>(
    cache: &StateCache,
    member: &MemberContext<D, C>,
) -> Option<LeaseTiming> {
    cache.get().clusters.get(&member.member.cluster).map(|c| c.spec.timing)
}

/// Returns the local member that requests a lease renewal, with its cluster's lease timing settings
/// as committed through Raft.
fn claimant<'a, D: Database, C: Clock>(
    members: &'a [Arc<MemberContext<D, C>>],
    cache: &StateCache,
    claim: &LeaseClaim,
) -> Option<(&'a MemberContext<D, C>, LeaseTiming)> {
    let is_holder = |m: &&Arc<MemberContext<D, C>>| {
        m.member.cluster == claim.cluster && m.member.name == claim.member
    };
    let member = members.iter().find(is_holder)?.as_ref();
    Some((member, timing(cache, member)?))
}

/// Returns the leases that this node's members want renewed. There are none until the committed
/// lease timing is known.
fn claims<D: Database, C: Clock>(
    members: &[Arc<MemberContext<D, C>>],
    cache: &StateCache,
) -> Vec<LeaseClaim> {
    let claim = |member: &Arc<MemberContext<D, C>>| {
        timing(cache, member)?;
        let (epoch, guard) = {
            let inner = member.lock();
            // A generation takes effect only once it is recorded on disk.
            inner
                .postmaster
                .claim
                .clone()
                .filter(|_| inner.record.generation == cache.get().generation)?
        };
        Some(LeaseClaim {
            cluster: member.member.cluster.clone(),
            member: member.member.name.clone(),
            guard,
            epoch,
        })
    };
    members.iter().filter_map(claim).collect()
}

/// Arms the kernel timer that kills PostgreSQL at lease expiry. A lease is valid only after this
/// succeeds.
pub(super) async fn arm<RT: Runtime, D: Database, C: Clock>(
    member: &MemberContext<D, C>,
    guard: &GuardId,
    kill_at: BootTime,
) -> Result<(), String> {
    if without(Mutant::GuardNotArmed) {
        return Ok(());
    }
    match RT::timeout(ARM_TIMEOUT, member.database.arm(guard, kill_at)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the guard did not respond in time".to_owned()),
    }
}

pub(super) async fn apply_renewal<RT: Runtime, D: Database, C: Clock>(
    member: &MemberContext<D, C>,
    claim: &LeaseClaim,
    renewal: Renewal,
    counted_from: BootTime,
    timing: &LeaseTiming,
) {
    match renewal {
        Renewal::Acknowledged => {
            let lease = HolderLease::from_renewal(claim.epoch, counted_from, timing);
            match arm::<RT, D, C>(member, &claim.guard, lease.kill_at).await {
                Ok(()) => {
                    let first = {
                        let life = &mut member.lock().postmaster;
                        // Failsafe mode ends.
                        life.in_failsafe = false;
                        let first = life.lease.is_none_or(|l| l.epoch != claim.epoch);
                        life.lease = Some(life.lease.map_or(lease, |older| older.extend(lease)));
                        first
                    };
                    member.set_problem("lease", None);
                    if first {
                        member.wake.notify_one();
                    }
                }
                Err(error) => {
                    // The lease was still acknowledged, so failsafe mode ends. The peers' promises
                    // may have given the guard a later deadline.
                    member.lock().postmaster.in_failsafe = false;
                    warn!(
                        member = %claim.member, %error,
                        "could not extend the guard's fencing deadline"
                    );
                    member.wake.notify_one();
                }
            }
        }
        Renewal::Refused { why: reason } => {
            warn!(
                member = %claim.member, epoch = %claim.epoch, why = %reason,
                "lease renewal refused"
            );
            {
                // A refusal is not a timeout: failsafe must not extend this lease either.
                let life = &mut member.lock().postmaster;
                (life.refused, life.in_failsafe) = (life.refused.max(Some(claim.epoch)), false);
            }
            member.set_problem("lease", Some(format!("lease renewal refused: {reason}")));
            member.wake.notify_one();
        }
    }
}
