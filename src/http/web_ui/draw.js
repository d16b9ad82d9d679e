// Lays out the page: the header, the cluster list, and the selected cluster.
//
// All rendering functions take a `view`: the status, the selected cluster's details, the current time, for how long the
// data has been stale, whether the user may perform actions, and the other nodes' origins.

import { h, mark, withCode } from '/page/dom.js';
import { failovers, successors } from '/page/failovers.js';
import { findings, rootCauses, sortFindings } from '/page/findings.js';
import { duration, plural } from '/page/format.js';
import { graphs } from '/page/graphs.js';
import { controlPlaneHealth, health } from '/page/health.js';
import { members } from '/page/members.js';
import { backups, controlPlane, events, pools } from '/page/panels.js';

const TONES = ['bad', 'warn', 'good'];

/** Renders the header. Without a view it has only the product name. */
export function pageHeader(view, node, session) {
  const brand = h('strong.brand', null, 'Quorate');
  if (!view) return [brand];
  const { clusters, control_plane: name } = view.status;
  const { tone, text } = controlPlaneHealth(view);
  const counts = TONES.map((wanted) => clusters.filter((cluster) => health(view, cluster).tone === wanted).length);
  const labels = [view.staleMs || !view.status.from_leader ? 'unknown' : 'down', 'degraded', 'healthy'];
  return [
    brand,
    h('span', { id: 'quorum', 'data-tone': tone }, mark(tone), `Control plane ${name}: ${text}`),
    clusters.length > 1 && h('span.counts', null, `${plural(clusters.length, 'cluster')}:`,
      counts.map((count, index) => count > 0 && h('span', null, mark(TONES[index]), `${count} ${labels[index]}`))),
    h('span.end', null, h('span', null, view.staleMs ? 'Disconnected' : `Connected to ${node}`), session),
  ].filter(Boolean);
}

/** Renders the cluster list, least healthy first. */
export function clusterList(view, clusters, selected) {
  const rated = clusters.map((cluster) => ({ cluster, ...health(view, cluster) }));
  rated.sort((a, b) => TONES.indexOf(a.tone) - TONES.indexOf(b.tone));
  return rated.map(({ cluster, tone, label }) => h('li', null,
    h('a', { href: `#${cluster.name}`, 'aria-current': cluster === selected && 'true' },
      mark(tone), h('b', null, cluster.name), h(tone === 'good' ? 'small.unseen' : `small.${tone}`, null, label))));
}

/** Describes running and scheduled operations. */
function operations(cluster, now) {
  const describe = (operation) => {
    const isScheduled = operation.state === 'scheduled';
    const kind = isScheduled && operation.later !== 'unspecified' ? operation.later : operation.kind;
    const subject = operation.to_major ? `to PostgreSQL ${operation.to_major}` : operation.member || operation.target;
    const what = `${kind.replace('-primary', ' of primary').replace('-', ' ').replace('reinitialise', 're-clone')} ${subject}`.trim();
    const progress = isScheduled ? `starts in ${duration(Math.max(0, operation.scheduled_unix_ms - now))}` : operation.progress || 'in progress';
    return `${what}, requested by ${operation.requested_by}: ${progress}`;
  };
  return [cluster.operation, ...(cluster.jobs ?? []), ...(cluster.scheduled ?? [])].filter(Boolean).map(describe);
}

function replicationMode(cluster) {
  if (cluster.standby) return 'standby cluster, read-only';
  const sync = cluster.syncs?.at(-1);
  if (!sync) return null;
  return sync.w ? `write quorum: ${sync.w} of ${plural(sync.members.length, 'standby')}` : 'asynchronous replication';
}

function banner(view, cluster, merged) {
  const { tone, label, detail } = health(view, cluster);
  const isBusy = Boolean(cluster.operation || cluster.standby || !cluster.primary);
  const count = (wanted, noun) => {
    const n = merged.filter((finding) => finding.tone === wanted).length;
    return n > 0 && h(`span.tag.${wanted}`, null, plural(n, noun));
  };
  const facts = view.staleMs
    ? view.otherNodes.map((origin) => h('a', { href: `${origin}/page` }, `Try ${new URL(origin).host}`))
    : [cluster.epoch > 0 && `timeline ${cluster.epoch}`, replicationMode(cluster), ...operations(cluster, view.now)];
  return h('section', { id: 'banner', 'data-tone': tone },
    h('div.headline', null,
      h('h1', null, h('span.name', null, cluster.name), ' ', h('span.label', null, mark(tone), label)),
      h('p', null, withCode(detail))),
    h('div.aside', null,
      h('div.actions', null, !view.staleMs && [count('bad', 'problem'), count('warn', 'warning')],
        view.canAct && h('button', { type: 'button', 'data-act': 'switchover', disabled: isBusy }, 'Switch over…'),
        view.canAct && h('button', { type: 'button', 'data-act': cluster.paused ? 'resume' : 'pause' }, cluster.paused ? 'Resume…' : 'Pause…')),
      h('ul.facts', null, facts.filter(Boolean).map((fact) => h('li', null, fact)))));
}

/** Renders the selected cluster. Nothing of unbounded height precedes the members, so they stay on the first screen. */
export function clusterView(view, cluster) {
  const found = sortFindings(view, cluster);
  return [
    banner(view, cluster, [...found.causes, ...found.others]),
    rootCauses(found),
    members(view, cluster),
    findings(found),
    graphs(view, cluster),
    h('div.columns', null,
      h('div', null, failovers(view, cluster), pools(view), events(view)),
      h('div', null, successors(cluster), backups(view, cluster), controlPlane(view))),
  ];
}
