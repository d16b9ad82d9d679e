// Renders the problems and warnings that `hactl doctor` would report.

import { h, mark, withCode } from '/page/dom.js';

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) groups.set(keyOf(item), [...(groups.get(keyOf(item)) ?? []), item]);
  return [...groups.values()];
}

const distinct = (items) => [...new Set(items)].filter(Boolean);

/** Merges equal findings of several members into one message, and lists messages with equal hints together. */
export function mergeFindings({ status }, cluster) {
  const all = [...(cluster.glance?.findings ?? []), ...(status.findings ?? [])].map((finding) => {
    const prefix = `${finding.member}: `;
    const text = finding.what.startsWith(prefix) ? finding.what.slice(prefix.length) : finding.what;
    // Some messages, such as PostgreSQL's own errors, do not say which member they are about.
    const needsName = text !== finding.what || !text.split(/[^\w-]+/).includes(finding.member);
    return { ...finding, name: needsName ? finding.member : '', text };
  });
  const merged = groupBy(all, (f) => `${f.severity} ${f.text}`).map((same) => {
    const names = distinct(same.map((f) => f.name)).join(', ');
    const { severity, check, text } = same[0];
    return { tone: severity === 'problem' ? 'bad' : 'warn', check, message: names ? `${names}: ${text}` : text, hints: distinct(same.map((f) => f.todo)) };
  });
  return groupBy(merged, (f) => `${f.tone} ${f.check} ${f.hints}`)
    .map((same) => ({ ...same[0], messages: same.map((f) => f.message) }))
    .sort((a, b) => (b.tone === 'bad') - (a.tone === 'bad'));
}

export function findings(merged) {
  const item = ({ tone, messages, hints }) => h('li', null, mark(tone),
    h('div', null, h('span.unseen', null, tone === 'bad' ? 'Problem: ' : 'Warning: '),
      messages.map((message) => h('p', null, withCode(message))), hints.map((hint) => h('small.hint', null, 'Hint: ', withCode(hint)))));
  return h('section.card', { id: 'findings', 'aria-label': 'Problems and warnings', hidden: !merged.length }, h('ul.list', null, merged.map(item)));
}
