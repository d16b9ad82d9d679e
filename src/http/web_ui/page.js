// Streams the state from this node, and switches to another node if it becomes unreachable.

import { pluralize, patchChildren, h, clusterList, clusterView, summary, health } from '/page/draw.js';
import { sessionControls, apiToken, mayAct, signOut, setSession } from '/page/act.js';

/** Time since the last event after which the display is marked stale, in milliseconds. */
const STALE_AFTER_MS = 7000;
/** Timeout between events, in milliseconds. A node sends the state every second. */
const STREAM_TIMEOUT_MS = 4000;
const TIMED_OUT = 'silent';
/** Reconnect delays. The first are short, because a failover completes quickly. */
const RETRY_BACKOFF_MS = [150, 400, 1000, 2000, 4000];

const byId = (id) => document.getElementById(id);
let state = null;
let hello = null;
let lastEventAt = performance.now();
let version = null;
let abortController = null;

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

/** Streams from one node until the stream closes. Returns false if the node failed. */
async function streamFrom(origin) {
  const own = origin === location.origin;
  // Send the API token to other nodes only over HTTPS.
  const token = own || origin.startsWith('https:') ? apiToken() : null;
  abortController = new AbortController();
  const { signal } = abortController;
  // Treat an unresponsive node as down.
  const onTimeout = () => abortController.abort(TIMED_OUT);
  let timeout = setTimeout(onTimeout, STREAM_TIMEOUT_MS);
  // Actions work only on the page's own node, so switch back as soon as it responds.
  const probeTimer = own ? 0 : setInterval(() => isOwnNodeUp().then((here) => here && abortController.abort()), 5000);
  let received = false;
  try {
    const headers = token ? { authorization: `Bearer ${token}` } : {};
    const response = await fetch(`${origin}/page/stream`, { headers, signal, cache: 'no-store' });
    if (own && (response.status === 401 || response.status === 403)) {
      clearTimeout(timeout);
      await waitForSignIn(await response.json(), token);
      return true;
    }
    if (!response.ok) return false;
    for await (const { event, data } of events(response)) {
      clearTimeout(timeout);
      timeout = setTimeout(onTimeout, STREAM_TIMEOUT_MS);
      lastEventAt = performance.now();
      received = true;
      if (event === 'hello') {
        hello = data;
        // An upgraded node serves a new version of the web UI.
        if (own && version !== null && version !== data.version) location.reload();
        if (own) version = data.version;
        setSession(hello, own ? null : origin);
      } else {
        state = data;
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

/** Waits for sign-in when reading requires an API token. */
async function waitForSignIn({ error, private: isPrivate }, token) {
  setSession({ private: isPrivate });
  if (token) signOut();
  state = null;
  byId('list').hidden = true;
  patchChildren(byId('head'), [h('strong', null, 'Quorate')]);
  patchChildren(byId('one'), [h('div.said', null, h('h1', null, 'Sign in to see this')), h('p.quiet', null, token ? `The key was not taken: ${error}.` : 'This control plane is closed: it shows itself to holders of a key.'),
    h('p', null, h('button.main', { type: 'button', 'data-act': 'sign-in' }, 'Sign in'))]);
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

/** The current time on the leader's clock. */
const now = () => (state?.status.at_unix_ms ?? 0) + performance.now() - lastEventAt;

function selectCluster(clusters) {
  const name = decodeURIComponent(location.hash.slice(1));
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

function draw() {
  if (!state || pressed) return;
  const { status } = state;
  const { clusters } = status;
  const cluster = selectCluster(clusters);
  const wanted = byId('filter').value.trim().toLowerCase();
  byId('list').hidden = clusters.length < 2;
  patchChildren(byId('clusters'), clusterList(clusters.filter((c) => c.name.includes(wanted)), cluster?.name));
  if (cluster) {
    patchChildren(byId('one'), clusterView(status, cluster, now(), mayAct()));
    // Notify screen readers only when the state changes, not when a number does.
    const announcement = `${cluster.name}: ${summary(cluster)}`;
    if (byId('news').dataset.of !== announcement.replace(/[\d.]+/g, '')) {
      byId('news').dataset.of = announcement.replace(/[\d.]+/g, '');
      byId('news').textContent = announcement;
    }
    document.title = `${{ well: '●', weak: '◐', changing: '◆', stopped: '■' }[health(cluster)] ?? '○'} ${cluster.name} – Quorate`;
  } else {
    patchChildren(byId('one'), [h('div.said', null, h('h1', null, 'No cluster yet')), h('p.quiet', null, 'One appears as soon as a node with a [[member]] has registered.')]);
  }
  head();
}

function head() {
  const { status } = state;
  const leader = status.raft?.leader;
  const unhealthy = status.clusters.filter((c) => health(c) !== 'well').length;
  const age = performance.now() - lastEventAt;
  patchChildren(byId('head'), [
    h('strong', null, status.control_plane),
    h('span', null, status.from_leader && leader ? `${leader} leads` : 'nobody leads'),
    status.clusters.length > 1 && h('span', null, `${pluralize(status.clusters.length, 'cluster')}, ${unhealthy ? `${unhealthy} to look at` : 'all well'}`),
    h('span.end', null,
      h('span', null, age > STALE_AFTER_MS ? 'not live' : `live from ${hello?.node ?? ''}`),
      sessionControls()),
  ].filter(Boolean));
  const old = byId('old');
  old.hidden = age <= STALE_AFTER_MS;
  document.body.classList.toggle('old', age > STALE_AFTER_MS);
  if (age > STALE_AFTER_MS) {
    const links = origins().slice(1).map((origin) => h('a', { href: `${origin}/page` }, origin.replace(/^https?:\/\//, '')));
    patchChildren(old, [document.createTextNode(`What you see is ${Math.round(age / 1000)} s old: no node answers this page.`), ...links]);
  }
}

// Animate a running failover or switchover. Otherwise check for staleness once a second.
let slow = 0;
setInterval(() => {
  if (document.hidden || !state) return;
  slow = (slow + 1) % 10;
  const cluster = selectCluster(state.status.clusters);
  const inProgress = cluster?.glance?.takeovers?.[0]?.active_ms === null && performance.now() - lastEventAt <= STALE_AFTER_MS;
  if (inProgress) draw();
  else if (slow === 0) head();
}, 100);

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
document.addEventListener('visibilitychange', () => document.hidden && abortController?.abort());
addEventListener('signed', () => {
  abortController?.abort();
  if (state) draw();
});

/** The displayed cluster, which actions apply to. */
export const selectedCluster = () => state && selectCluster(state.status.clusters);

watch();
