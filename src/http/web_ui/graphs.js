// Renders the graphs of lag, transactions and connections.

import { card, h } from '/page/dom.js';
import { bytes, number, timeOfDay } from '/page/format.js';

/** Time spans of the graphs, in minutes. A node that started recently gets the shortest that holds its samples. */
const SPANS_MIN = [5, 15, 30, 60];
/** Samples are 10 s apart. A longer distance is drawn as a gap, and an older sample is not a current value. */
const GAP_MS = 25000;
const WIDTH = 1000;
const HEIGHT = 100;

/** Rounds up to 1, 2 or 5 times a power of ten. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= value);
}

const GRAPHS = [
  { id: 'lag', title: 'Replay lag', format: bytes, top: (max) => 2 ** Math.ceil(Math.log2(Math.max(max, 65536))), series: [['lag_bytes', 'slowest standby']] },
  { id: 'transactions', title: 'Transactions', format: number, top: (max) => roundUp(Math.max(max, 10)), series: [['writes_per_second', 'writes/s']] },
  { id: 'connections', title: 'Connections', format: number, top: (max) => roundUp(Math.max(max, 10)), series: [['connections', 'on primary'], ['clients', 'on proxies']] },
];

/** Position of the pointer over a graph, from 0 to 1. All graphs show their values at that time. */
let pointer = null;

export function trackPointer(container, redraw) {
  const update = (event) => {
    const box = event.type === 'pointermove' && event.target.closest('.plot')?.getBoundingClientRect();
    const position = box ? (event.clientX - box.left) / box.width : null;
    if (position === pointer) return;
    pointer = position;
    redraw();
  };
  container.addEventListener('pointermove', update);
  container.addEventListener('pointerleave', update);
}

/** Splits the samples into runs without gaps. */
function runs(samples, key) {
  const all = [];
  let previous = null;
  for (const sample of samples) {
    if (sample[key] != null) {
      if (previous?.[key] == null || sample.at_unix_ms - previous.at_unix_ms > GAP_MS) all.push([]);
      all.at(-1).push(sample);
    }
    previous = sample;
  }
  return all;
}

export function graphs({ status, details, now }, cluster) {
  const samples = (details?.samples ?? []).filter((sample) => now - sample.at_unix_ms <= SPANS_MIN.at(-1) * 60e3);
  const minutes = SPANS_MIN.find((span) => now - (samples[0]?.at_unix_ms ?? now) <= span * 60e3);
  const start = now - minutes * 60e3;
  const x = (unixMs) => ((WIDTH * (unixMs - start)) / (now - start)).toFixed(1);
  const wantedAt = pointer === null ? now : start + pointer * (now - start);
  const distance = (sample) => Math.abs(sample.at_unix_ms - wantedAt);
  // During an outage, the last sample from before it must not pass for the current load.
  const hasValues = pointer !== null || (status.from_leader && (cluster.primary || cluster.standby));
  const [shown] = samples.filter((sample) => hasValues && distance(sample) <= GAP_MS).sort((a, b) => distance(a) - distance(b));
  const isPointing = pointer !== null && Boolean(shown);
  const vertical = (kind, unixMs) => h(`line.${kind}`, { x1: x(unixMs), x2: x(unixMs), y1: 0, y2: HEIGHT });
  const promotions = (cluster.glance?.takeovers ?? []).filter((failover) => failover.begun_unix_ms >= start);

  const graph = ({ id, title, format, top, series }) => {
    const present = series.filter(([key]) => samples.some((sample) => sample[key] != null));
    const max = top(Math.max(0, ...present.flatMap(([key]) => samples.map((sample) => sample[key] ?? 0))));
    const paths = ([key], index) => runs(samples, key).map((run) => {
      // The final `h0` makes a single sample visible as a dot.
      const line = `M${run.map((sample) => `${x(sample.at_unix_ms)} ${(HEIGHT * (1 - sample[key] / max)).toFixed(1)}`).join('L')}h0`;
      return [index === 0 && h('path.area', { d: `${line}V${HEIGHT}H${x(run[0].at_unix_ms)}Z` }), h(`path.series${index}`, { d: line })];
    });
    const legend = present.map(([key, name], index) => h('span', null,
      present.length > 1 && h(`i.series${index}`), h('b', null, shown?.[key] == null ? '–' : format(shown[key])), ` ${name}`));
    return card(id, title, legend,
      h('div.plot', null,
        h('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title}, last ${minutes} minutes` },
          promotions.map((failover) => vertical('promotion', failover.begun_unix_ms)), present.map(paths), isPointing && vertical('cursor', shown.at_unix_ms)),
        present.length ? h('span.top', null, format(max)) : h('span.empty', null, 'No data')),
      h('div.times', null, h('span', null, `${minutes} min ago`),
        h('span', null, isPointing ? `${timeOfDay(shown.at_unix_ms)} UTC` : promotions.length > 0 && 'dashed line: primary changed'), h('span', null, 'now')));
  };
  return h('div.graphs', null, GRAPHS.map(graph));
}
