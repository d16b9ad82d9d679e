// Renders past failovers as bars of their phases, and the candidates for the next one.

import { card, h, mark, withCode } from '/page/dom.js';
import { ago, duration } from '/page/format.js';

/** The phases of a failover or switchover. */
const PHASES = ['Detect', 'Stop old primary', 'Select', 'Promote', 'Open for writes'];
const MEASUREMENT = "Measured from the request or from the old primary's last lease renewal, so clients may see a shorter outage.";

const REASONS = {
  crashed: 'PostgreSQL crashed',
  'given-up': 'primary stepped down',
  'lease-lost': 'primary unreachable',
  switchover: 'switchover',
  failover: 'manual failover',
  recovered: 'control plane recovered',
  unreachable: 'standbys lost the primary',
};

/** Returns the duration of each phase in milliseconds. */
function phaseDurations(failover, now) {
  const end = failover.active_ms ?? Math.max(now - failover.begun_unix_ms, failover.promoted_ms ?? failover.granted_ms ?? failover.stopped_ms ?? 0);
  const granted = failover.granted_ms ?? end;
  // Without proof that the old primary stopped, its lease must expire. The next is then granted immediately.
  const stopped = Math.min(failover.stopped_ms ?? granted, granted);
  const promoted = failover.promoted_ms ?? end;
  return [failover.before_ms ?? 0, stopped, granted - stopped, promoted - granted, end - promoted].map((ms) => Math.max(0, ms));
}

const sum = (parts) => parts.reduce((all, ms) => all + ms, 0);

/** Formats a total without switching to milliseconds, so that rows are easy to compare. */
const formatTotal = (ms) => (ms < 9995 ? `${(ms / 1000).toFixed(2)} s` : duration(ms));

export function failovers({ now }, cluster) {
  const title = 'Failovers and switchovers';
  const rows = (cluster.glance?.takeovers ?? []).map((failover) => ({ failover, parts: phaseDurations(failover, now) }));
  if (!rows.length) return card('failovers', title, null, h('p.quiet', null, 'None yet.'));
  // Truncate the longest phase of an outlier, so that the other bars stay visible.
  const totals = rows.map((row) => sum(row.parts)).sort((a, b) => a - b);
  const axisMs = Math.max(1000, Math.min(totals.at(-1), Math.max(6000, 3 * totals[totals.length >> 1])));
  const step = [250, 500, 1000, 2000, 5000, 10000, 30000, 60000, 300000, 3600000].find((ms) => axisMs / ms <= 6) ?? axisMs;
  const ticks = Array.from({ length: Math.floor((0.94 * axisMs) / step) + 1 }, (_, n) => n * step);
  const bar = ({ failover, parts }) => {
    const inProgress = failover.active_ms == null;
    const excess = Math.max(0, sum(parts) - axisMs);
    const longest = parts.indexOf(Math.max(...parts));
    const labels = parts.map((ms, index) => ms > 0 && `${PHASES[index]}: ${duration(ms)}`);
    const segments = parts.map((ms, index) => {
      const isCut = index === longest && excess > 0;
      const width = (Math.max(0, ms - (isCut ? excess : 0)) / axisMs) * 100;
      return ms > 0 && h(`i.p${index}${isCut ? '.cut' : ''}`, { '--w': width.toFixed(3), title: labels[index] });
    });
    const reason = `${failover.upgrade ? 'change of major version' : REASONS[failover.reason] ?? failover.reason}${failover.requested_by ? ` by ${failover.requested_by}` : ''}`;
    return h('li.bar', null,
      h('span.who', null, h('b', null, `${failover.from} → ${failover.to || '?'}`), h('span.when', null, inProgress ? 'in progress' : ago(now - failover.begun_unix_ms)),
        h('small', null, reason, failover.data_loss_accepted && h('span.bad', null, ', data loss accepted'))),
      h('span.track', { role: 'img', 'aria-label': labels.filter(Boolean).join(', ') }, segments),
      h(inProgress ? 'span.total.bad' : 'span.total', null, formatTotal(sum(parts))));
  };
  return card('failovers', title, h('span', { title: MEASUREMENT }, 'time until the new primary accepted writes'),
    h('div.legend', { 'aria-hidden': 'true' }, PHASES.map((name, index) => h('span', null, h(`i.p${index}`), name))),
    h('div.bars', null,
      h('div.axis', { 'aria-hidden': 'true' }, ticks.map((ms) => h('span', { '--w': ((ms / axisMs) * 100).toFixed(3) }, ms ? `${ms / 1000} s` : '0'))),
      h('ol', null, rows.map(bar))));
}

function forecast({ failover_forecast: expected, members }) {
  if (!expected) return null;
  const backlog = members.find((member) => member.name === expected.limited_by)?.replay_backlog;
  return h('li', null, mark(backlog ? 'warn' : 'good'), h('div', null, 'Expected failover time: ', h('b', null, duration(expected.expected_ms)),
    backlog ? h('small.hint', null, `${expected.limited_by} has ${backlog.summary}`) : null));
}

export function successors(cluster) {
  const all = cluster.glance?.successors ?? [];
  const item = ({ member, next, problems }) => h('li', null, mark(problems.length ? 'warn' : 'good'),
    h('div', null, h('b', null, member), next ? ' would be promoted' : problems.length ? ' cannot be promoted' : ' is also a candidate',
      problems.map((why) => h('small.hint', null, withCode(why)))));
  const none = !cluster.primary ? 'Shown while there is a primary.' : cluster.members.length < 2 ? 'There is no standby.' : 'Unknown.';
  return card('successors', 'Next primary', cluster.paused ? h('span.warn', null, 'automatic failover is paused') : 'if the primary failed now',
    all.length ? h('ul.list', null, all.map(item), forecast(cluster)) : h('p.quiet', null, none));
}
