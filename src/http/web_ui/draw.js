// Renders the cluster state. User-supplied text always becomes a text node and is never parsed as markup.

/** Creates an element from `tag.class`, attributes and children. */
export function h(what, attributes, ...children) {
  const [tag, ...classes] = what.split('.');
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(' ');
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith('--')) element.style.setProperty(name, value);
    else if (value === true) element.setAttribute(name, '');
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(3).filter((one) => one != null && one !== false && one !== ''));
  return element;
}

/** Updates `old` to match `wanted`. Unchanged nodes are kept, which preserves focus and selection. */
export function patch(old, wanted) {
  if (old.nodeType !== wanted.nodeType || old.nodeName !== wanted.nodeName) return old.replaceWith(wanted);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (name !== 'style' && !wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (name !== 'style' && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== wanted.style.cssText) old.style.cssText = wanted.style.cssText;
  patchChildren(old, [...wanted.childNodes]);
}

/** Replaces the children of an element. */
export function patchChildren(parent, wanted) {
  const old = [...parent.childNodes];
  wanted.forEach((one, index) => (old[index] ? patch(old[index], one) : parent.append(one)));
  old.slice(wanted.length).forEach((one) => one.remove());
}

const plural = (n, one, many = `${one}s`) => `${n} ${n === 1 ? one : many}`;
const STATE_LABELS = { well: 'Well', weak: 'Needs a look', changing: 'Primary changes', unknown: 'Unknown', stopped: 'Takes no writes' };
export const health = (cluster) => cluster.glance?.standing ?? 'unknown';
export const summary = (cluster) => cluster.glance?.sentence || cluster.summary;
const mark = (state) => h(`span.mark.${state}`, { 'aria-hidden': 'true' });

export function seconds(ms) {
  if (ms < 995) return `${Math.round(ms)} ms`;
  if (ms < 99950) return `${(ms / 1000).toFixed(ms < 9995 ? 2 : 1)} s`;
  return `${Math.round(ms / 60000)} min`;
}

/** Formats a total without switching to milliseconds, so that rows are easy to compare. */
const total = (ms) => (ms < 99950 ? `${(ms / 1000).toFixed(ms < 9995 ? 2 : 1)} s` : `${Math.round(ms / 60000)} min`);

export function ago(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  if (s < 60) return s < 5 ? 'just now' : `${s} s ago`;
  if (s < 7200) return `${Math.round(s / 60)} min ago`;
  if (s < 172800) return `${Math.round(s / 3600)} h ago`;
  return `${Math.round(s / 86400)} days ago`;
}

function bytes(n) {
  if (n < 1024) return `${n} B`;
  const units = ['kB', 'MB', 'GB', 'TB'];
  let index = -1;
  do { n /= 1024; index += 1; } while (n >= 1024 && index < 3);
  return `${n.toFixed(n < 10 ? 1 : 0)} ${units[index]}`;
}

/** The phases of a failover or switchover. `phases` returns their durations in milliseconds. */
const PHASES = ['Noticed or asked', 'Old one ends', 'Next chosen', 'Promoted', 'Opened'];
export function phases(t, now) {
  const end = t.active_ms ?? Math.max(now - t.begun_unix_ms, t.promoted_ms ?? t.granted_ms ?? t.stopped_ms ?? 0);
  const granted = t.granted_ms ?? end;
  // Without proof that the old primary stopped, its lease must expire. The next is then granted immediately.
  const stopped = Math.min(t.stopped_ms ?? granted, granted);
  const promoted = t.promoted_ms ?? end;
  return [t.before_ms ?? 0, stopped, granted - stopped, promoted - granted, end - promoted].map((ms) => Math.max(0, ms));
}

const REASON_LABELS = {
  crashed: 'PostgreSQL ended', 'given-up': 'gave it up', 'lease-lost': 'silent', switchover: 'switchover',
  failover: 'failover by hand', recovered: 'control plane recovered', unreachable: 'unreachable for standbys',
};

function promotions(cluster, now) {
  const all = cluster.glance?.takeovers ?? [];
  const head = h('h2', null, 'Changes of primary, from the last sign of the old one to the first write of the new');
  if (!all.length) return h('section', null, head, h('p.quiet', null, 'None yet.'));
  const rows = all.map((t) => ({ t, parts: phases(t, now) }));
  const sum = (parts) => parts.reduce((all, ms) => all + ms, 0);
  // Truncate the longest phase of an outlier, so that the other bars stay visible.
  const totals = rows.map((row) => sum(row.parts)).sort((a, b) => a - b);
  const axisMs = Math.max(1000, Math.min(totals.at(-1), Math.max(6000, 3 * totals[totals.length >> 1])));
  const step = [100, 250, 500, 1000, 2000, 5000, 10000, 30000, 60000, 300000, 3600000].find((s) => axisMs / s <= 6) ?? 864e5;
  const ticks = Array.from({ length: Math.floor((0.96 * axisMs) / step) + 1 }, (_, n) => n * step);
  const bar = (row) => {
    const { t, parts } = row;
    const inProgress = t.active_ms == null;
    const excess = Math.max(0, sum(parts) - axisMs);
    const longest = parts.indexOf(Math.max(...parts));
    const drawn = parts.map((ms, index) => {
      const cut = index === longest && excess > 0;
      const w = ((ms - (cut ? excess : 0)) / axisMs) * 100;
      return ms > 0 && h(`i.p${index}${cut ? '.cut' : ''}`, { '--w': w.toFixed(3), title: `${PHASES[index]}: ${seconds(ms)}` });
    });
    const label = parts.map((ms, index) => ms > 0 && `${PHASES[index]} ${seconds(ms)}`).filter(Boolean).join(', ');
    const by = t.requested_by && ` by ${t.requested_by}`;
    const lost = t.data_loss_accepted && ', loss accepted';
    return h(`li.bar${inProgress ? '.now' : ''}`, null,
      h('span.who', null, h('b', null, `${t.from} → ${t.to || '?'}`),
        h('small', null, `${REASON_LABELS[t.reason] ?? t.reason}${by || ''}${lost || ''}, ${inProgress ? 'now' : ago(now - t.begun_unix_ms)}`)),
      h('span.track', { role: 'img', 'aria-label': label }, drawn),
      h('span.total', null, total(sum(parts))));
  };
  return h('section.bars', null, head,
    h('div.key', { 'aria-hidden': 'true' }, PHASES.map((name, index) => h('span', null, h(`i.p${index}`), name))),
    h('div.room', null,
      h('div.axis', { 'aria-hidden': 'true' }, ticks.map((ms) => h('span', { '--w': ((ms / axisMs) * 100).toFixed(3) }, ms ? `${ms / 1000} s` : '0'))),
      h('ol', null, rows.map(bar))));
}

const ROLES = { sealed: 'sealed', unknown: 'not heard of' };
const role = (name) => ROLES[name] ?? name;

function replicationStatus(cluster, member) {
  if (member.name === cluster.primary) {
    const age = cluster.lease_age_ms;
    return age == null ? '' : `lease renewed ${age < 950 ? 'just now' : `${seconds(age)} ago`}`;
  }
  if (member.clone) {
    const { source, done_bytes: done, total_bytes: all } = member.clone;
    return `${all ? `${Math.floor((done / all) * 100)} %` : bytes(done)} copied from ${source}`;
  }
  if (member.reachability === 'silent') return `silent for ${seconds(member.report_age_ms ?? 0)}`;
  if (member.following) {
    const { lag_ms: lag, serves_reads: reads } = member.following;
    return `${lag ? `${seconds(lag)} behind` : 'in step'}${reads ? '' : ', no reads'}`;
  }
  if (!member.streaming) return member.role === 'standby' ? 'does not stream' : '';
  const lag = member.replay_lag_bytes ?? member.lag_bytes ?? 0;
  return lag < 65536 ? 'in step' : `${bytes(lag)} behind`;
}

function members(cluster, canAct) {
  const row = (m) => {
    const now = role(m.role);
    const wanted = m.wanted && m.wanted !== 'unknown' && m.wanted !== 'unspecified' ? role(m.wanted) : '';
    const bad = ['unknown', 'down', 'ending'].includes(m.role) || (m.role === 'standby' && !m.streaming && !m.following);
    return h('tr', null,
      h('th', { scope: 'row' }, m.name),
      h('td', null, h(`span${m.role === 'primary' ? '.leads' : bad ? '.bad' : ''}`, null, now)),
      h('td', { 'data-is': 'wanted' }, wanted && wanted !== now ? h('b', null, `→ ${wanted}`) : h('span.quiet', null, wanted || '–')),
      h('td', null, replicationStatus(cluster, m), m.pending_restart?.length > 0 && h('small', null, ` restart pending: ${m.pending_restart.map((s) => s.name).join(', ')}`)),
      h('td', { 'data-is': 'confirms' }, m.name === cluster.primary ? '–' : m.synchronous ? 'yes' : 'no'),
      h('td.quiet', { 'data-is': 'on' }, m.node),
      canAct && h('td', null, m.role === 'standby' && !m.following && h('button.plain', { type: 'button', 'data-act': 'restart', 'data-member': m.name }, 'Restart…')));
  };
  const heads = ['Member', 'Is', 'To be', 'Log', 'Confirms', 'Node', ...(canAct ? [''] : [])];
  return h('section', null, h('h2', null, plural(cluster.members.length, 'member')),
    h('table.members', null, h('thead', null, h('tr', null, heads.map((name) => h('th', { scope: 'col' }, name)))),
      h('tbody', null, cluster.members.map(row))));
}

function successors(cluster) {
  const all = cluster.glance?.successors ?? [];
  if (!all.length) return null;
  const one = (s) => h('li', null, mark(s.next ? 'well' : s.problems.length ? 'stopped' : 'weak'),
    h('span', null, h('b', null, s.member), s.next ? ' would be next' : s.problems.length ? ' could not' : ' could as well',
      s.problems.map((why) => h('small', null, why))));
  return h('section', null, h('h2', null, 'If the primary went now'), h('ul.list', null, all.map(one)));
}

function findings(all) {
  if (!all.length) return null;
  all.sort((a, b) => (b.severity === 'problem') - (a.severity === 'problem'));
  const one = (f) => h('li', null, mark(f.severity === 'problem' ? 'stopped' : 'weak'),
    h('span', null, f.what, h('small', null, f.todo)));
  return h('section', null, h('h2', null, 'What to look at'), h('ul.list.looks', null, all.map(one)));
}

function controllers(status) {
  const { controllers: all = [], leader } = status.raft ?? {};
  const isReachable = (c) => c.leader || (c.last_contact_ms != null && c.last_contact_ms < 5000);
  const reachable = all.filter(isReachable).length;
  const more = reachable - Math.floor(all.length / 2) - 1;
  const head = !status.from_leader ? 'Controllers: nobody leads them now' : `Controllers: ${reachable} of ${all.length} answer, ${more > 0 ? more : 'no'} more may fail`;
  const one = (c) => h('tr', null, h('th', { scope: 'row' }, c.name),
    h('td', null, c.leader || c.name === leader ? h('span.leads', null, 'leads') : !status.from_leader ? '–' : isReachable(c) ? 'follows' : h('span.bad', null, 'silent')),
    h('td.quiet', null, c.leader || c.last_contact_ms == null ? '' : `heard ${ago(c.last_contact_ms)}`));
  return h('section', null, h('h2', null, head), h('table', null, h('tbody', null, all.map(one))));
}

/** Renders running and scheduled operations. */
function operations(cluster, now) {
  const one = (o) => {
    const scheduled = o.state === 'scheduled';
    const what = `${(scheduled && o.later !== 'unspecified' ? o.later : o.kind).replaceAll('-', ' ')} ${o.member || o.target}`.trim();
    const when = scheduled ? `in ${seconds(o.scheduled_unix_ms - now)}` : o.progress || 'under way';
    return h('span', null, `${what}, by ${o.requested_by}: ${when}`);
  };
  return [cluster.operation, ...(cluster.jobs ?? []), ...(cluster.scheduled ?? [])].filter(Boolean).map(one);
}

/** Renders the selected cluster. */
export function clusterView(status, cluster, now, canAct) {
  const state = health(cluster);
  const sync = cluster.syncs?.at(-1);
  const rule = cluster.standby ? 'read-only' : !sync?.w ? 'asynchronous' : `${sync.w} of ${plural(sync.members.length, 'standby', 'standbys')} must confirm`;
  const busy = cluster.operation || cluster.standby || cluster.glance?.standing === 'changing';
  return [
    h('section', null,
      h('div.said', null, mark(state), h('h1', null, summary(cluster))),
      h('div.under', null, h('span.state', null, cluster.glance ? STATE_LABELS[state] ?? state : 'The leader is of an older version, and says little'), h('span', null, cluster.name),
        cluster.epoch > 0 && h('span', null, `epoch ${cluster.epoch}`), h('span', null, rule), cluster.backups?.summary && h('span', null, cluster.backups.summary), operations(cluster, now),
        canAct && h('span.deeds', null,
          h('button', { type: 'button', 'data-act': 'switchover', disabled: Boolean(busy) }, 'Switch over…'),
          h('button', { type: 'button', 'data-act': cluster.paused ? 'resume' : 'pause' }, cluster.paused ? 'Resume…' : 'Pause…')))),
    findings([...(cluster.glance?.findings ?? []), ...(status.findings ?? [])]),
    promotions(cluster, now),
    h('div.pair', null, members(cluster, canAct), h('div.stack', null, successors(cluster), controllers(status))),
  ].filter(Boolean);
}

/** Renders the cluster list in the order received, least healthy first. */
export const clusterList = (clusters, shown) => clusters.map((cluster) => h('li', null,
  h('a', { href: `#${cluster.name}`, 'aria-current': cluster.name === shown && 'true' },
    mark(health(cluster)), h('b', null, cluster.name), h(health(cluster) === 'well' ? 'small.unseen' : 'small', null, summary(cluster)))));

export const pluralize = plural;
