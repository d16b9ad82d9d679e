// Renders the problems and warnings that `hactl doctor` would report.

import { h, mark, withCode } from '/page/dom.js';
import { plural } from '/page/format.js';
import { controlPlaneHealth } from '/page/health.js';

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) groups.set(keyOf(item), [...(groups.get(keyOf(item)) ?? []), item]);
  return [...groups.values()];
}

const distinct = (items) => [...new Set(items)].filter(Boolean);

/** Merges equal findings of several members into one message, and lists messages with equal hints together. */
function merge(found) {
  const all = found.map((finding) => {
    const prefix = `${finding.member}: `;
    const text = finding.what.startsWith(prefix) ? finding.what.slice(prefix.length) : finding.what;
    // Some messages, such as PostgreSQL's own errors, do not say which member they are about.
    const needsName = text !== finding.what || !text.split(/[^\w-]+/).includes(finding.member);
    return { ...finding, name: needsName ? finding.member : '', text };
  });
  const merged = groupBy(all, (f) => `${f.severity} ${f.text}`).map((same) => {
    const names = distinct(same.map((f) => f.name)).join(', ');
    const { severity, check, text, last_resort: lastResort } = same[0];
    return { tone: severity === 'problem' ? 'bad' : 'warn', check, lastResort, message: names ? `${names}: ${text}` : text, hints: distinct(same.map((f) => f.todo)) };
  });
  return groupBy(merged, (f) => `${f.tone} ${f.check} ${f.hints}`)
    .map((same) => ({ ...same[0], messages: same.map((f) => f.message) }))
    .sort((a, b) => (b.tone === 'bad') - (a.tone === 'bad'));
}

/** Returns the root causes, their consequences and the other findings of a cluster. */
export function sortFindings(view, cluster) {
  const own = cluster.glance?.findings ?? [];
  // A controller's failure is folded only where the failure of its node is shown.
  const isExplained = (finding) => finding.consequence && own.some((cause) => cause.root_cause && cause.node === finding.node);
  let all = [...own, ...(view.status.findings ?? []).map((finding) => ({ ...finding, consequence: isExplained(finding) }))];
  // Advice is out of date without a connection, and so is that of an older Raft leader without a quorum.
  if (controlPlaneHealth(view).tone === 'bad') all = all.filter((f) => !view.staleMs && f.check === 'control-plane.leader');
  return {
    causes: merge(all.filter((f) => f.root_cause)),
    consequences: merge(all.filter((f) => f.consequence)),
    others: merge(all.filter((f) => !f.root_cause && !f.consequence)),
  };
}

const item = ({ tone, messages }, advice) => h('li', null, mark(tone),
  h('div', null, h('span.unseen', null, tone === 'bad' ? 'Problem: ' : 'Warning: '), messages.map((message) => h('p', null, withCode(message))), advice));
const hint = (label, text) => text && h('small.hint', null, `${label}: `, withCode(text));

export function rootCauses({ causes, consequences }) {
  const nextStep = (text) => h('p.step', null, h('b', null, 'Next step: '), withCode(text));
  const count = consequences.flatMap((f) => f.messages).length;
  return h('section.card', { id: 'causes', hidden: !causes.length },
    h('header', null, h('h2', null, causes.length > 1 ? 'Causes' : 'Cause')),
    h('ul.list', null, causes.map((cause) => item(cause, nextStep(cause.hints[0] ?? '')))),
    h('details', { hidden: !count }, h('summary', null, plural(count, 'consequence')),
      h('ul.list', null, consequences.map((f) => item(f, hint('Last resort', f.lastResort))))));
}

export function findings({ others }) {
  return h('section.card', { id: 'findings', 'aria-label': 'Problems and warnings', hidden: !others.length },
    h('ul.list', null, others.map((f) => item(f, f.hints.map((text) => hint('Hint', text))))));
}
