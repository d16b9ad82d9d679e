// Rates clusters and the control plane. There are three tones:
//   good (green):  the cluster accepts writes and tolerates a node failure;
//   warn (amber):  it is degraded, paused or initializing, or a planned operation is stopping the primary;
//   bad (red):     it accepts no writes, or nobody can tell that it does.

import { duration, plural } from '/page/format.js';

/** A controller that has not responded to the Raft leader for this long counts as unreachable. */
const CONTACT_TIMEOUT_MS = 5000;

/** Whether a major version upgrade or its reversal pauses writes. */
export const isChangingVersion = (cluster) => cluster.upgrade_pause_limit_ms != null || cluster.operation?.kind === 'revert-upgrade';

function clusterTone(status, cluster) {
  if (!status.from_leader) return 'bad';
  // A Raft leader of an older version sends no rating.
  if (!cluster.glance) return cluster.primary ? 'warn' : 'bad';
  switch (cluster.glance.standing) {
    case 'well': return 'good';
    case 'weak': return 'warn';
    case 'changing': return cluster.phase !== 'running' || (cluster.primary && cluster.operation) || isChangingVersion(cluster) ? 'warn' : 'bad';
    default: return 'bad';
  }
}

/** Returns a cluster's tone, and its headline as a short label and the details. */
export function health({ status, staleMs }, cluster) {
  const sentence = cluster.glance?.sentence || cluster.summary;
  // Headlines have the form "State: details". Those of older versions have no state.
  const [, label = 'Status', detail = sentence] = /^([A-Z][^:;]{0,40}): (.*)$/s.exec(sentence) ?? [];
  if (staleMs) return { tone: 'bad', label: 'Connection lost', detail: `no node has responded for ${duration(staleMs)}; the data below is out of date` };
  const state = label === 'Unknown' ? 'Status unknown' : label;
  return { tone: clusterTone(status, cluster), label: cluster.paused ? `${state}, paused` : state, detail };
}

export const isReachable = (controller) => controller.leader || (controller.last_contact_ms ?? Infinity) < CONTACT_TIMEOUT_MS;

/** Returns the control plane's tone and a short description. */
export function controlPlaneHealth({ status, staleMs }) {
  if (staleMs) return { tone: 'bad', text: 'unreachable' };
  if (!status.from_leader) return { tone: 'bad', text: 'no Raft leader' };
  const all = status.raft?.controllers ?? [];
  const reachable = all.filter(isReachable).length;
  const spare = reachable - Math.floor(all.length / 2) - 1;
  const text = `${reachable} of ${plural(all.length, 'controller')} up`;
  if (spare < 0) return { tone: 'bad', text: `no quorum, ${text}` };
  return { tone: reachable < all.length ? 'warn' : 'good', text, spare };
}
