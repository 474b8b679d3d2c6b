// Building the document. Everything from the cluster is untrusted, and reaches it only as text, through `element`.

// The characters that `terminal.rs` escapes: they are invisible, or reorder a line.
const UNSAFE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;
const escape = text => String(text).replace(UNSAFE, found => `\\u{${found.charCodeAt(0).toString(16)}}`);

export const LEVEL_COLORS = { problem: 'bad', pending: 'warn', notice: 'warn', healthy: 'good', idle: 'muted' };

export const $ = id => document.getElementById(id);

export function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children.map(child => (child instanceof Node ? child : escape(child ?? ''))));
  return node;
}

export function svg(tag, attributes, ...children) {
  const node = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

export const span = (className, ...children) => element('span', className, ...children);
export const pill = (color, text) => span(`pill ${color}`, text);
export const note = text => element('p', 'note', text);
export const empty = text => element('p', 'empty', text);
export const figure = ([name, value]) => element('div', '', element('dt', '', name), element('dd', '', value));
export const button = (className, onclick, ...children) => Object.assign(element('button', className, ...children), { onclick });

export function toggle(isPressed, onclick, ...children) {
  return Object.assign(button('', onclick, ...children), { ariaPressed: isPressed });
}

// Replaces only the children that differ, so that a poll disturbs neither a click, the focus nor selected text.
export function render(parent, nodes) {
  nodes.forEach((node, index) => {
    const old = parent.children[index];
    if (!old) {
      parent.append(node);
    } else if (old.isEqualNode(node)) {
      old.onclick = node.onclick;
    } else {
      const hadFocus = old === document.activeElement;
      old.replaceWith(node);
      if (hadFocus) node.focus({ preventScroll: true });
    }
  });
  while (parent.children.length > nodes.length) parent.lastElementChild.remove();
}

// Returns the nodes that `draw` makes of a poller's data, or says why there is none.
export function content({ data, error }, draw) {
  if (error?.isForbidden) return [note(`You do not have the right to see this: ${error.message}`)];
  if (error && data) return [note(`This may be out of date: ${error.message}`), ...draw(data)];
  if (error) return [note(error.message)];
  return data ? draw(data) : [empty('Loading…')];
}

const TIME = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' });
const DAY_AND_TIME = new Intl.DateTimeFormat('en-GB', { day: 'numeric', month: 'short', hour: '2-digit', minute: '2-digit' });

export const number = value => value?.toLocaleString('en') ?? '–';

export function clock(time) {
  const date = new Date(time ?? NaN);
  if (isNaN(date)) return '–';
  return (date.toDateString() === new Date().toDateString() ? TIME : DAY_AND_TIME).format(date);
}

export function age(milliseconds) {
  const minutes = milliseconds / 60_000;
  if (minutes < 1) return '<1m';
  if (minutes < 120) return `${Math.floor(minutes)}m`;
  return minutes < 2880 ? `${Math.floor(minutes / 60)}h` : `${Math.floor(minutes / 1440)}d`;
}
