// Renders the panels for backups, connection pools, events and the control plane.

import { card, h, mark, table, withCode } from '/page/dom.js';
import { ago, bytes, duration, number, plural, timeOfDay, timestamp } from '/page/format.js';
import { controlPlaneHealth, isReachable } from '/page/health.js';

/** The shipped alert rule uses the same limit for the time since the end of the recovery window. */
const ARCHIVE_LAG_LIMIT_MS = 300e3;
/** Proxies and pools are from the last sample. After this long they are not shown. */
const POOLS_TIMEOUT_MS = 35e3;
const NO_LEADER = 'Unknown while there is no Raft leader.';

const quiet = (text) => h('p.quiet', null, withCode(text));

export function backups({ status, now }, cluster) {
  if (!cluster.backups) {
    return card('backups', 'Backups', null, quiet(status.from_leader ? 'No backups are reported. To set them up, add a `[[backup.repository]]` section; see docs/backup.md.' : NO_LEADER));
  }
  const { from_unix_ms: from, until_unix_ms: until, behind_ms: behind, base_unix_ms: base, base_bytes: size, verified_unix_ms: verified, sites_away: unreachable, command_ended_unix_ms: external, summary } = cluster.backups;
  const isRecoverable = from != null && until != null;
  const rows = [
    isRecoverable && ['Recovery window', [h('time', null, timestamp(from)), ' to ', h('time', null, `${timestamp(until).replace(timestamp(from).slice(0, 11), '')} UTC`)]],
    isRecoverable && behind != null && ['Archive lag (RPO)', h(behind > ARCHIVE_LAG_LIMIT_MS ? 'span.bad' : 'span', null, duration(behind))],
    base != null && ['Last base backup', `${ago(now - base)}, ${bytes(size)}`],
    isRecoverable && ['Last test restore', verified == null ? 'never' : ago(now - verified)],
    isRecoverable && external != null && ['External backup', ago(now - external)],
    unreachable > 0 && ['Repositories', h('span.bad', null, `${unreachable} unreachable`)],
  ].filter(Boolean);
  return card('backups', 'Backups', isRecoverable && `${duration(until - from)} of point-in-time recovery`,
    !isRecoverable && h(external == null ? 'p.warn' : 'p', null, summary),
    h('dl', { title: summary }, rows.map(([name, value]) => [h('dt', null, name), h('dd', null, value)])));
}

export function pools({ status, details, now }) {
  const title = 'Connection pools';
  if (!status.from_leader) return card('pools', title, null, quiet(NO_LEADER));
  if (now - (details?.samples.at(-1)?.at_unix_ms ?? 0) > POOLS_TIMEOUT_MS) return card('pools', title, null, quiet('No data.'));
  const { proxies } = details;
  if (!proxies.length) return card('pools', title, null, quiet('No proxy serves this cluster; see docs/routing.md.'));
  const clients = proxies.reduce((all, proxy) => all + proxy.clients, 0);
  const note = h('span', { title: proxies.map((proxy) => `${proxy.name}: ${proxy.clients}`).join(', ') },
    `${plural(clients, 'client')} on ${plural(proxies.length, 'proxy', 'proxies')}`);
  const row = (pool) => h('tr', null, h('th', { scope: 'row' }, pool.database), h('td', null, pool.user),
    h('td.num', null, pool.clients),
    h('td.num', null, pool.waiting ? h('span.warn', null, `${pool.waiting} (${duration(pool.longest_wait_us / 1000)})`) : 0),
    h('td.num', null, pool.servers_active), h('td.num', null, pool.servers_pinned), h('td.num', null, pool.servers_idle + pool.servers_free),
    h('td.num', null, pool.transactions_per_second == null ? '–' : number(pool.transactions_per_second)));
  const headings = ['Database', 'User', 'Clients#', 'Waiting#', 'Active#', 'Pinned#', 'Idle#', 'TPS#'];
  return card('pools', title, note, details.pools.length ? table(headings, details.pools.map(row)) : quiet('No pool is in use.'));
}

function eventTone({ kind }) {
  const [[name, fields] = []] = Object.entries(kind ?? {});
  if (name === 'epoch_closed') return ['switchover', 'initial'].includes(fields.reason) ? 'unknown' : 'bad';
  if (fields?.data_loss_accepted || fields?.state === 'failed') return 'bad';
  if (['alarm_raised', 'cluster_paused', 'spec_rolled_back', 'bootstrap_abandoned', 'control_plane_recovered'].includes(name)) return 'warn';
  return ['activated', 'alarm_cleared'].includes(name) ? 'good' : 'unknown';
}

export function events({ details, now }) {
  const all = [...(details?.events ?? [])].reverse();
  const today = timestamp(now).slice(0, 10);
  const item = (event) => h('li', null,
    h('time', { title: `${timestamp(event.at_unix_ms)} UTC` }, timestamp(event.at_unix_ms).startsWith(today) ? timeOfDay(event.at_unix_ms) : timestamp(event.at_unix_ms).slice(0, 16)),
    mark(eventTone(event)), h('span', null, withCode(event.text)));
  return card('events', 'Events', 'newest first, UTC', all.length ? h('ol', { tabindex: 0, 'aria-label': 'Events' }, all.map(item)) : quiet('No data.'));
}

export function controlPlane(view) {
  const { status } = view;
  const { spare } = controlPlaneHealth(view);
  const state = (controller) => {
    if (!status.from_leader) return h('span.unknown', null, mark('unknown'), 'Unknown');
    if (!isReachable(controller)) return h('span.bad', null, mark('bad'), 'Unreachable');
    return [mark('good'), controller.leader ? 'Raft leader' : 'Raft follower'];
  };
  const row = (controller) => h('tr', null, h('th', { scope: 'row' }, controller.name, controller.zone ? [' ', h('small', null, `zone ${controller.zone}`)] : null),
    h('td.state', null, state(controller)), h('td', null, controller.address));
  const note = spare == null ? null : spare ? `tolerates ${plural(spare, 'controller failure')}` : h('span.warn', null, 'tolerates no controller failure');
  return card('control-plane', 'Control plane', note,
    table(['Controller', 'State', 'Address'], (status.raft?.controllers ?? []).map(row)),
    h('small.hint', null, status.from_leader ? 'The Raft leader coordinates failovers. It is not the PostgreSQL primary.'
      : 'This node cannot reach a Raft leader. Check that a majority of the controllers is running and reachable; see docs/disaster-recovery.md.'));
}
