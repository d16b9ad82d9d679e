// Renders the member table.

import { h, mark, table } from '/page/dom.js';
import { bytes, duration } from '/page/format.js';
import { isChangingVersion } from '/page/health.js';

/** Replay lag from which a standby's lag is highlighted: one WAL segment. */
const LAG_WARNING_BYTES = 16 << 20;
const NONE = '–';

/** The tone and label of each state that needs no further details. */
const STATES = {
  promoting: ['warn', 'Promoting'],
  ending: ['warn', 'Demoting'],
  sealed: ['warn', 'Waiting for failover'],
  rewinding: ['warn', 'Rewinding'],
  initialising: ['warn', 'Running initdb'],
  starting: ['warn', 'Starting'],
  down: ['bad', 'Stopped'],
};

function roleLabel(cluster, member) {
  const { tenure } = cluster;
  if (member.name === tenure?.member) {
    if (tenure.closed) return member.role === 'standby' || member.role === 'sealed' ? 'Standby' : 'Old primary';
    if (tenure.stage !== 'active') return 'Candidate';
    return member.reachability === 'unknown' ? 'Last known primary' : 'Primary';
  }
  if (member.role === 'ending') return 'Old primary';
  if (!tenure && !member.following) return NONE;
  return member.synchronous ? 'Sync standby' : 'Standby';
}

/** Returns the tone and label of a member's state. */
function memberState(cluster, member) {
  if (member.reachability === 'silent') return ['bad', `Unreachable for ${duration(member.report_age_ms ?? 0)}`];
  if (member.reachability === 'never-heard') return ['bad', 'Unreachable'];
  if (member.reachability !== 'reporting') return ['unknown', 'Unknown'];
  if (member.name === cluster.upgrade?.kept_back) return ['warn', `Kept back on ${cluster.upgrade.from_major}`];
  if (member.former_data) return ['warn', 'Changing version'];
  if (member.clone) {
    const { source, done_bytes: done, total_bytes: total } = member.clone;
    return ['warn', `Cloning from ${source}, ${total ? `${Math.floor((100 * done) / total)}%` : bytes(done)}`];
  }
  if (member.following) {
    const label = member.following.streaming ? 'Streaming' : 'Replaying archive';
    return member.following.serves_reads ? ['good', label] : ['warn', `${label}, no reads`];
  }
  if (member.role === 'primary') {
    if (member.name !== cluster.primary) return ['bad', 'Lease not renewed'];
    return member.alarms.some((alarm) => alarm.code === 'commits-wait') ? ['bad', 'Commits blocked'] : ['good', 'Accepting writes'];
  }
  if (isChangingVersion(cluster) && !member.streaming) return ['warn', 'Changing version'];
  if (member.role === 'standby') {
    if (!member.streaming && member.replay_backlog?.cause === 'delay') return ['good', 'Delayed'];
    return member.streaming ? ['good', member.upstream ? `Streaming from ${member.upstream}` : 'Streaming'] : ['warn', 'Not streaming'];
  }
  return STATES[member.role] ?? ['bad', 'Not responding'];
}

function tags(member) {
  const { nofailover, nosync, noloadbalance, delay_ms: delay } = member.tags ?? {};
  const pending = (member.pending_restart ?? []).map((setting) => setting.name);
  const plain = [nofailover && 'nofailover', nosync && 'nosync', noloadbalance && 'noloadbalance', delay > 0 && `delayed ${duration(delay)}`];
  return [
    pending.length > 0 && h('span.tag.warn', { title: pending.join(', ') }, 'restart pending'),
    member.drained && h('span.tag.warn', null, 'drained'),
    member.shutting_down && h('span.tag.warn', null, 'shutting down'),
    member.leaving && h('span.tag.warn', null, 'being removed'),
    plain.filter(Boolean).map((name) => h('span.tag', null, name)),
    Object.entries(member.tags?.custom ?? {}).map(([name, value]) => h('span.tag', null, `${name}=${value}`)),
  ];
}

function lag(member) {
  if (member.following) return duration(member.following.lag_ms);
  const behind = member.replay_lag_bytes ?? member.lag_bytes;
  if (behind == null) return NONE;
  return h(behind >= LAG_WARNING_BYTES && !member.tags?.delay_ms ? 'span.warn' : 'span', { title: member.replay_backlog?.summary ?? '' }, bytes(behind));
}

/** Renders the usage of the data volume, or of the WAL volume if that is more critical or fuller. */
function disk({ data_space: data, wal_space: wal }) {
  const used = (space) => 1 - space.free_bytes / space.total_bytes;
  const urgency = (space) => ['low', 'critical'].indexOf(space.level) + used(space);
  const [space] = [data, wal].filter((one) => one?.total_bytes > 0).sort((a, b) => urgency(b) - urgency(a));
  if (!space) return NONE;
  const percent = Math.round(100 * used(space));
  const tone = { low: '.warn', critical: '.bad' }[space.level] ?? '';
  return h(`span.disk${tone}`, { title: `${percent}% of ${bytes(space.total_bytes)} used` },
    h('span.meter', { 'aria-hidden': 'true' }, h('i', { '--w': percent })), `${bytes(space.free_bytes)} free${space === wal ? ' (WAL)' : ''}`);
}

/** Lets a long host name wrap after its dots, so that it does not push other columns off the screen. */
const breakable = (address) => (address.length > 21 ? address.split(/(?<=\.)/).map((part) => [h('span', null, part), h('wbr')]) : address);

export function members({ canAct }, cluster) {
  const row = (member) => {
    const role = roleLabel(cluster, member);
    const [tone, state] = memberState(cluster, member);
    const lsn = (member.role !== 'primary' && member.replay_lsn) || member.flush_lsn;
    const canRestart = member.role === 'standby' && !member.following;
    // The numbers of an unreachable member are from its last report.
    return h(member.reachability === 'reporting' ? 'tr' : 'tr.outdated', null,
      h('th', { scope: 'row' }, member.name, member.node !== member.name && [' ', h('small', null, `on ${member.node}`)],
        member.zone ? [' ', h('small', null, `zone ${member.zone}`)] : null),
      h('td.role', null, h(role === 'Primary' ? 'span.primary' : 'span', null, role)),
      h('td.state', null, h(`span.${tone}`, null, mark(tone), state), tags(member)),
      h('td.address', { 'data-label': 'Address' }, breakable(member.address)),
      h('td', { 'data-label': 'Version', title: member.node_version && `Quorate ${member.node_version}` }, member.postgres_version || NONE),
      h('td.num.reported', { 'data-label': 'Timeline' }, member.epoch || NONE),
      h('td.num.reported', { 'data-label': 'LSN' }, lsn || NONE),
      h('td.num.reported', { 'data-label': 'Lag' }, lag(member)),
      h('td.reported', { 'data-label': 'Disk' }, disk(member)),
      canAct && h('td', null, canRestart && h('button.plain', { type: 'button', 'data-act': 'restart', 'data-member': member.name }, 'Restart…')));
  };
  const headings = ['Member', 'Role', 'State', 'Address', 'Version', 'Timeline#', 'LSN#', 'Lag#', 'Disk', ...(canAct ? [''] : [])];
  return h('section.card', { id: 'members', 'aria-label': 'Members' }, table(headings, cluster.members.map(row)));
}
