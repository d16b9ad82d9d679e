// Streams the state from this node, and switches to another node if it becomes unreachable.

import { h, patchChildren } from '/page/dom.js';
import { clusterList, clusterView, pageHeader } from '/page/draw.js';
import { trackPointer } from '/page/graphs.js';
import { health } from '/page/health.js';
import { sessionControls, apiToken, mayAct, signOut, setSession } from '/page/act.js';

/** Time since the last state after which the display is marked stale, in milliseconds. */
const STALE_AFTER_MS = 7000;
/** Timeout between events, in milliseconds. A node sends the state every second. */
const STREAM_TIMEOUT_MS = 4000;
const TIMED_OUT = 'timed out';
/** Interval between requests for the selected cluster's graphs, pools and events. */
const DETAILS_INTERVAL_MS = 5000;
/** Reconnect delays. The first are short, because a failover completes quickly. */
const RETRY_BACKOFF_MS = [150, 400, 1000, 2000, 4000];

const byId = (id) => document.getElementById(id);
let state = null;
let hello = null;
let lastStateAt = performance.now();
let version = null;
let abortController = null;
/** Origin of the node that sent the last state. */
let source = location.origin;
/** The last response of `/page/details`, with the name of its cluster. */
let details = null;
/** The last request for details: what was displayed at the time, and whether it is still running. */
let detailsRequest = { key: null, at: 0, running: false };

/** Parses server-sent events into { event, data }. */
async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = '';
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    text += value;
    const whole = text.split('\n\n');
    text = whole.pop();
    for (const block of whole) {
      const [, event, data] = /^event: (\w+)\ndata: (.*)$/s.exec(block) ?? [];
      if (event) yield { event, data: JSON.parse(data) };
    }
  }
}

/** Returns the API token to send to a node. Other nodes get it only over HTTPS. */
const tokenFor = (origin) => (origin === location.origin || origin.startsWith('https:') ? apiToken() : null);
const authorization = (token) => (token ? { authorization: `Bearer ${token}` } : {});

/** Fetches a cluster's details periodically, and immediately when its state changes. */
async function refreshDetails(cluster) {
  const key = [source, cluster.name, cluster.epoch, cluster.glance?.standing, Boolean(cluster.paused)].join();
  const at = performance.now();
  if (detailsRequest.running || (key === detailsRequest.key && at - detailsRequest.at < DETAILS_INTERVAL_MS)) return;
  detailsRequest = { key, at, running: true };
  try {
    const options = { headers: authorization(tokenFor(source)), cache: 'no-store', signal: AbortSignal.timeout(STREAM_TIMEOUT_MS) };
    const response = await fetch(`${source}/page/details?cluster=${encodeURIComponent(cluster.name)}`, options);
    if (response.ok) details = { ...(await response.json()), cluster: cluster.name };
  } catch {
    // Keep the previous details. The stream notices an unreachable node.
  }
  detailsRequest.running = false;
  draw();
}

/** Streams from one node until the stream closes. Returns false if the node failed. */
async function streamFrom(origin) {
  const own = origin === location.origin;
  const token = tokenFor(origin);
  abortController = new AbortController();
  const { signal } = abortController;
  // Treat an unresponsive node as down.
  const onTimeout = () => abortController.abort(TIMED_OUT);
  let timeout = setTimeout(onTimeout, STREAM_TIMEOUT_MS);
  // Actions work only on the page's own node, so switch back as soon as it responds.
  const probeTimer = own ? 0 : setInterval(() => isOwnNodeUp().then((here) => here && abortController.abort()), 5000);
  let received = false;
  try {
    const response = await fetch(`${origin}/page/stream`, { headers: authorization(token), signal, cache: 'no-store' });
    if (own && (response.status === 401 || response.status === 403)) {
      clearTimeout(timeout);
      await waitForSignIn(await response.json(), token);
      return true;
    }
    if (!response.ok) return false;
    for await (const { event, data } of events(response)) {
      clearTimeout(timeout);
      timeout = setTimeout(onTimeout, STREAM_TIMEOUT_MS);
      if (event === 'hello') {
        hello = data;
        // An upgraded node serves a new version of the web UI.
        if (own && version !== null && version !== data.version) location.reload();
        if (own) version = data.version;
        setSession(hello, own ? null : origin);
      } else {
        // A node that sends `hello` but no state has failed, and must not make old data look fresh.
        received = true;
        lastStateAt = performance.now();
        state = data;
        source = origin;
      }
      draw();
    }
  } catch {
    // The node is unreachable, or the tab is hidden.
    return signal.aborted && signal.reason !== TIMED_OUT;
  } finally {
    clearTimeout(timeout);
    clearInterval(probeTimer);
  }
  return received;
}

/** Checks whether the node that served this page responds. */
const isOwnNodeUp = () => fetch('/page/icon.svg', { cache: 'no-store', signal: AbortSignal.timeout(3000) }).then(({ ok }) => ok, () => false);

const notice = (title, text, ...more) => h('section.card.notice', null, h('h1', null, title), h('p.quiet', null, text), more);

/** Waits for sign-in when reading requires an API token. */
async function waitForSignIn({ error, private: isPrivate }, token) {
  setSession({ private: isPrivate });
  if (token) signOut();
  state = null;
  details = null;
  document.title = 'Quorate';
  byId('list').hidden = true;
  patchChildren(byId('head'), pageHeader(null));
  patchChildren(byId('one'), [notice('Sign in to continue', token ? `The API token was rejected: ${error}.` : 'This control plane requires an API token.',
    h('p', null, h('button.main', { type: 'button', 'data-act': 'sign-in' }, 'Sign in')))]);
  await new Promise((resolve) => {
    addEventListener('signed', resolve, { once: true });
    setTimeout(resolve, 10000);
  });
}

/** The page's own node first, then the others. */
function origins() {
  const port = location.port || (location.protocol === 'https:' ? '443' : '80');
  const others = (state?.hosts ?? []).map((host) => `${location.protocol}//${host}:${hello?.port ?? port}`);
  return [location.origin, ...others.filter((other) => other !== location.origin)];
}

async function watch() {
  let failed = 0;
  for (;;) {
    if (document.hidden) {
      await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
      continue;
    }
    const all = origins();
    const origin = all[failed % all.length];
    failed = (await streamFrom(origin)) ? 0 : failed + 1;
    const rounds = Math.floor(failed / all.length);
    await new Promise((resolve) => setTimeout(resolve, failed ? RETRY_BACKOFF_MS[Math.min(rounds, RETRY_BACKOFF_MS.length - 1)] : 50));
  }
}

/** The current time on the Raft leader's clock. */
const now = () => (state?.status.at_unix_ms ?? 0) + performance.now() - lastStateAt;

function selectCluster(clusters) {
  const name = location.hash.slice(1);
  return clusters.find((cluster) => cluster.name === name) ?? clusters[0];
}

// Rendering between the press and release of a button would lose the click.
let pressed = false;
addEventListener('pointerdown', () => { pressed = true; }, true);
for (const end of ['pointerup', 'pointercancel']) {
  addEventListener(end, () => setTimeout(() => {
    pressed = false;
    draw();
  }), true);
}

/** Returns the age of the displayed state in milliseconds if it is stale, and 0 otherwise. */
function staleFor() {
  const age = performance.now() - lastStateAt;
  return age > STALE_AFTER_MS ? age : 0;
}

function draw() {
  if (!state || pressed) return;
  const { status } = state;
  const cluster = selectCluster(status.clusters);
  const staleMs = staleFor();
  const view = {
    status,
    staleMs,
    // Stop the clock when the data is stale, so that a failover does not appear to continue.
    now: staleMs ? status.at_unix_ms : now(),
    canAct: mayAct() && !staleMs,
    details: details?.cluster === cluster?.name ? details : null,
    otherNodes: origins().slice(1),
  };
  const filter = byId('filter').value.trim().toLowerCase();
  document.body.classList.toggle('stale', staleMs > 0);
  byId('list').hidden = status.clusters.length < 2;
  patchChildren(byId('head'), pageHeader(view, hello?.node, sessionControls()));
  patchChildren(byId('clusters'), clusterList(view, status.clusters.filter((c) => c.name.includes(filter)), cluster));
  if (!cluster) {
    document.title = 'Quorate';
    patchChildren(byId('one'), [notice('No clusters yet', 'A cluster appears when a node with a [[member]] section has registered.')]);
    return;
  }
  patchChildren(byId('one'), clusterView(view, cluster));
  const { label, detail } = health(view, cluster);
  if (!document.hidden) document.title = `${cluster.name}: ${label} – Quorate`;
  // Notify screen readers only when the state changes, not when a duration does.
  const announcement = `${cluster.name}: ${label}. ${detail}`;
  const withoutDurations = announcement.replace(/[\d.]+ (ms|s|min)\b/g, '');
  if (byId('news').dataset.of !== withoutDurations) {
    byId('news').dataset.of = withoutDurations;
    byId('news').textContent = announcement;
  }
  if (!staleMs) refreshDetails(cluster);
}

// Animate a running failover or switchover. Otherwise draw once a second if no state arrives.
let ticks = 0;
setInterval(() => {
  if (document.hidden || !state) return;
  ticks = (ticks + 1) % 10;
  const inProgress = selectCluster(state.status.clusters)?.glance?.takeovers?.[0]?.active_ms === null;
  if (staleFor() ? ticks === 0 : inProgress) draw();
}, 100);

trackPointer(byId('one'), draw);

addEventListener('hashchange', draw);
byId('filter').addEventListener('input', draw);
addEventListener('keydown', (event) => {
  const typing = event.target instanceof HTMLInputElement;
  if (event.key === '/' && !typing && !byId('list').hidden) {
    event.preventDefault();
    byId('filter').focus();
  } else if (event.key === 'Escape' && event.target === byId('filter')) {
    byId('filter').value = '';
    draw();
  }
});
document.addEventListener('visibilitychange', () => {
  if (!document.hidden) return;
  abortController?.abort();
  // A hidden tab receives no updates, so its title must not claim a state.
  document.title = 'Quorate';
});
addEventListener('signed', () => {
  abortController?.abort();
  if (state) draw();
});

/** The displayed cluster, which actions apply to. */
export const selectedCluster = () => state && selectCluster(state.status.clusters);

watch();
