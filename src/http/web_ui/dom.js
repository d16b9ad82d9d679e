// Builds and updates DOM nodes. Text always becomes a text node and is never parsed as markup.

const SVG_TAGS = new Set(['svg', 'path', 'line']);

/** Creates an element from `tag.class`, attributes and children. */
export function h(what, attributes, ...children) {
  const [tag, ...classes] = what.split('.');
  const element = SVG_TAGS.has(tag) ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  if (classes.length) element.setAttribute('class', classes.join(' '));
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith('--')) element.style.setProperty(name, value);
    else if (value === true) element.setAttribute(name, '');
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(4).filter((one) => one != null && one !== false && one !== ''));
  return element;
}

/** Splits a message into text and `code` elements at its pairs of backticks. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h('code', null, part) : part));

/** The icon of a tone. Its shape repeats the color, for readers who cannot tell colors apart. */
export const mark = (tone) => h(`span.mark.${tone}`, { 'aria-hidden': 'true' });

/** A titled panel. `name` becomes its ID, and `note` is shown to the right of the title. */
export const card = (name, title, note, ...content) => h('section.card', { id: name },
  h('header', null, h('h2', null, title), note && h('span.note', null, note)), content);

/** A table that scrolls sideways if it is too wide. A heading that ends in `#` is that of a numeric column. */
export const table = (headings, rows) => h('div.scroll', null, h('table', null,
  h('thead', null, h('tr', null, headings.map((name) => h(name.endsWith('#') ? 'th.num' : 'th', { scope: 'col' }, name.replace(/#$/, ''))))),
  h('tbody', null, rows)));

/** Updates `old` to match `wanted`. Unchanged nodes are kept, which preserves focus and selection. */
function patch(old, wanted) {
  if (old.nodeType !== wanted.nodeType || old.nodeName !== wanted.nodeName) return old.replaceWith(wanted);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    // The user decides whether a `details` element is open.
    if (name !== 'style' && name !== 'open' && !wanted.hasAttribute(name)) old.removeAttribute(name);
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
