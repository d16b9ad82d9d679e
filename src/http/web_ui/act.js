// Sign-in and operator actions. The API token stays in this tab and is sent with each request, so other pages cannot
// use it.

import { h, withCode } from '/page/dom.js';
import { selectedCluster } from '/page/page.js';

const byId = (id) => document.getElementById(id);
let hello = null;
/** Origin of the node that streams the state, if it did not serve this page. */
let remoteOrigin = null;

export const apiToken = () => sessionStorage.getItem('key');

/** Whether the user's role permits actions and the state comes from this page's node. */
export const mayAct = () => !remoteOrigin && ['operator', 'admin'].includes(hello?.role);

export function signOut() {
  sessionStorage.removeItem('key');
  hello = hello && { ...hello, role: null, name: null };
}

/** Stores a node's information about the user. `origin` is null for the node that served this page. */
export function setSession(info, origin = null) {
  hello = info;
  remoteOrigin = origin;
}

/** Renders the right end of the header. */
export function sessionControls() {
  if (remoteOrigin) return h('a', { href: `${remoteOrigin}/page` }, `Open the web UI of ${hello.node} for actions`);
  if (hello?.name) return h('span', null, `${hello.name} (${hello.role}) `, h('button.plain', { type: 'button', 'data-act': 'sign-out' }, 'Sign out'));
  return h('button.plain', { type: 'button', 'data-act': 'sign-in' }, 'Sign in');
}

const close = () => byId('ask').close();
// The close event is asynchronous, so the next dialog may already be open.
byId('ask').addEventListener('close', () => byId('ask').open || byId('ask-form').replaceChildren());
const button = (text, more) => h('button', { type: 'button', 'data-act': 'close', ...more }, text);

/** Shows a dialog. `onSubmit` runs on submit; the dialog stays open until it is closed or replaced. */
function showDialog(children, onSubmit) {
  const form = byId('ask-form');
  form.replaceChildren(...children);
  form.onsubmit = (event) => {
    event.preventDefault();
    onSubmit?.(form);
  };
  if (!byId('ask').open) byId('ask').showModal();
  (form.querySelector('[autofocus]') ?? form.querySelector('button'))?.focus();
}

const title = (text) => h('h2', { id: 'ask-title' }, text);
const errorMessage = ({ error, todo }) => h('p', { role: 'alert' }, h('span.bad', null, withCode(error)), todo && h('small.hint', null, 'Hint: ', withCode(todo)));

async function send(path, options) {
  try {
    const response = await fetch(path, { ...options, cache: 'no-store' });
    const body = await response.json();
    return response.ok ? body : { error: `The request failed with HTTP status ${response.status}.`, ...body };
  } catch {
    return { error: 'This node did not respond. Check the events to see whether the action was performed.' };
  }
}

function signIn(problem) {
  if (hello && !hello.private) {
    const httpsUrl = `https://${location.host}/page`;
    showDialog([title('Sign in over HTTPS'), h('p', null, 'API tokens are accepted only over encrypted connections. This port also serves HTTPS: ', h('a', { href: httpsUrl }, httpsUrl)),
      h('p.quiet', null, withCode('Alternatively, connect from the node itself, for example through `ssh -L`.')), h('div.row', null, button('Close'))]);
    return;
  }
  showDialog([title('Sign in'), problem && h('p.bad', { role: 'alert' }, withCode(problem)),
    h('label', null, 'API token', h('input', { name: 'key', type: 'password', autocomplete: 'off', required: true, autofocus: true })),
    h('p.quiet', null, 'An administrator can create one with ', h('code', null, 'hactl access add NAME --role operator'), '. The token is kept only in this browser tab.'),
    h('div.row', null, button('Cancel'), h('button.main', null, 'Sign in'))].filter(Boolean), async (form) => {
    const token = form.elements.key.value.trim();
    const who = await send('/page/who', { headers: { authorization: `Bearer ${token}` } });
    if (who.error) return signIn(who.error);
    sessionStorage.setItem('key', token);
    close();
    dispatchEvent(new Event('signed'));
  });
}

const ACTIONS = {
  switchover: ({ members: [to] }) => ({ head: `Switch over to ${to}?`, text: `${to} becomes the primary. Writes pause briefly, usually for less than a second. No commit is lost.`, go: 'Switch over' }),
  restart: ({ members: [who] }) => ({ head: `Restart PostgreSQL on ${who}?`, text: 'Sessions on this standby are disconnected. The primary keeps running.', go: 'Restart' }),
  pause: () => ({ head: 'Pause this cluster?', text: 'Automatic failover is disabled during the pause. If the primary fails, no standby is promoted.', go: 'Pause' }),
  resume: () => ({ head: 'Resume this cluster?', text: 'Automatic failover and other automatic operations are enabled again.', go: 'Resume' }),
};

const post = (body) => send('/page/act', {
  method: 'POST', headers: { authorization: `Bearer ${apiToken()}`, 'content-type': 'application/json' }, body: JSON.stringify(body),
});

/** Does a dry run, shows the result, and performs the action after confirmation. */
async function act(action, member) {
  const cluster = selectedCluster();
  if (!cluster) return;
  // Send the displayed epoch: if it has changed, the user confirmed an outdated state.
  const request = { act: action, cluster: cluster.name, epoch: cluster.epoch, member, id: crypto.randomUUID?.() ?? `${Date.now()}-${Math.random()}` };
  const dryRun = await post({ ...request, dry_run: true });
  const problems = dryRun.error ? [] : dryRun.problems;
  const { head, text, go } = ACTIONS[action](dryRun.members ? dryRun : { members: [member || 'another member'] });
  if (dryRun.error || problems.length) {
    showDialog([title('This action is not possible now'), dryRun.error ? errorMessage(dryRun) : h('ul', null, problems.map((why) => h('li', null, withCode(why)))), h('div.row', null, button('Close'))]);
    return;
  }
  const others = (cluster.glance?.successors ?? []).filter((s) => !s.problems.length && s.member !== dryRun.members?.[0]);
  showDialog([title(head), h('p', null, text),
    dryRun.lacked_slots?.length > 0 && h('p.bad', null, `These replication slots will be lost: ${dryRun.lacked_slots.join(', ')}`),
    action === 'pause' && h('label', null, 'Pause for', h('select', { name: 'minutes' }, [[60, '1 hour'], [240, '4 hours'], [1440, '24 hours'], [0, 'Until resumed']].map(([value, name]) => h('option', { value }, name)))),
    action === 'switchover' && others.length > 0 && h('p.quiet', null, 'Other candidates: ', others.map((s) => [h('button.plain', { type: 'button', 'data-act': 'switchover', 'data-member': s.member }, s.member), ' '])),
    h('div.row', null, button('Cancel', { autofocus: true }), h('button.main', { 'data-go': action }, go))].filter(Boolean), async (form) => {
    const minutes = Number(form.elements.minutes?.value ?? 0);
    form.querySelector('[data-go]').disabled = true;
    const done = await post({ ...request, member: dryRun.members?.[0] ?? member, minutes, dry_run: false });
    if (done.error || done.problems?.length) {
      showDialog([title('The action failed'), errorMessage(done.error ? done : { error: done.problems.join('; ') }), h('div.row', null, button('Close'))]);
    } else {
      close();
    }
  });
}

document.addEventListener('click', (event) => {
  const pressed = event.target.closest('[data-act]');
  if (!pressed) return;
  const { act: action, member = '' } = pressed.dataset;
  if (action === 'close') close();
  else if (action === 'sign-in') signIn();
  else if (action === 'sign-out') {
    signOut();
    dispatchEvent(new Event('signed'));
  } else act(action, member);
});
