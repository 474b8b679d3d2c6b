// The lists of objects, changes and events.

import { $, LEVEL_COLORS, age, button, clock, content, element, empty, note, number, pill, render, span, toggle } from './dom.js';
import { cluster, events, feed, hasHappened, keyOf, objects, rowOf, select, timeline, update, view } from './state.js';

const FEED_ROWS = 200;
const CHANGE_COLORS = { ADDED: 'good', DELETED: 'bad' };

const heading = (className, names) => element('div', `row heading ${className}`, ...names.map(name => span('', name)));
const isSelected = row => view.selected && keyOf(view.selected) === keyOf(row) && view.selected.revision === row.revision;

export const shortUser = change => (change.user ?? '–').replace(/^system:(serviceaccount:kube-system:|kube-)?/, '');
export const status = row => span(`status ${LEVEL_COLORS[row.level]}`, row.status);

export function objectName({ kind, namespace, name }) {
  return span('name', span('muted', `${kind} `, namespace && namespace !== view.namespace ? `${namespace}/` : ''), name);
}

// Returns the tabs that set `view[field]`.
export function tabs(field, names, badges = () => []) {
  return names.map(name => toggle(view[field] === name, () => update({ [field]: name }), name, ...badges(name)));
}

// Says what a list leaves out.
function footer(shown, matched, noun) {
  if (matched > shown) return [note(`Showing ${shown} of ${number(matched)} ${noun}. Filter, or choose a namespace.`)];
  return shown ? [] : [empty(`No ${noun} to show.`)];
}

function count(group, field) {
  const counts = objects.data?.counts ?? {};
  return group === 'all' ? Object.values(counts).reduce((sum, each) => sum + each[field], 0) : (counts[group]?.[field] ?? 0);
}

function objectRow(row) {
  const now = view.past ? Date.parse(view.past.time) : Date.now();
  return button(`row object ${row.level} ${isSelected(row) ? 'selected' : ''}`, () => select(row, 'summary'),
    objectName(row),
    status(row),
    span('extra', row.ready),
    span('extra', row.restarts || ''),
    span('extra muted', age(now - Date.parse(row.created))),
    span(row.level === 'problem' ? 'message' : 'message muted', row.message || row.node));
}

function objectList({ rows, forbidden }) {
  const shown = rows.filter(row => view.group === 'all' || row.group === view.group);
  const nodes = [
    heading('object', ['Object', 'Status', 'Ready', 'Restarts', 'Age', 'Detail']),
    ...shown.map(objectRow),
    ...footer(shown.length, count(view.group, 'matched'), view.group === 'all' ? 'objects' : view.group),
  ];
  const hidden = cluster.data?.members.length === 0 && !view.past ? ['masters', ...forbidden] : forbidden;
  if (hidden.length) nodes.push(note(`You do not have the right to see${view.past ? ' the history of' : ''}: ${hidden.join(', ')}.`));
  return nodes;
}

export function drawObjects() {
  const badges = group => {
    const total = span('muted', number(count(group, 'total')));
    return count(group, 'problem') ? [total, pill('bad', count(group, 'problem'))] : [total];
  };
  const groups = ['all', 'workloads', 'pods', 'nodes'].filter(group => !objects.data?.forbidden.includes(group));
  render($('object-tabs'), tabs('group', groups, badges));
  render($('objects'), content(objects, objectList));
  $('objects').classList.toggle('stale', objects.isStale);
}

function changeRow(change) {
  return button(`row change ${isSelected(change) ? 'selected' : ''}`, () => select(change, 'history'),
    objectName(change),
    span(change.isRequest ? 'accent' : 'muted', shortUser(change)),
    span('time muted', clock(change.time)),
    span(`message ${CHANGE_COLORS[change.type] ?? ''}`, change.summary.replaceAll(' -> ', ' → ')));
}

function changeList({ changes, more }) {
  if (!changes.length && timeline.data?.allowed === false) {
    return [note('You do not have the right to see changes: they need the verb “history”.')];
  }
  const wanted = view.filter.toLowerCase();
  const matched = changes
    .filter(change => hasHappened(change) && (change.isRequest || !view.usersOnly))
    .filter(change => `${change.namespace} ${change.title} ${change.user}`.toLowerCase().includes(wanted));
  const rows = matched.slice(0, FEED_ROWS).map(changeRow);
  const top = more ? note('Still reading newer changes…') : heading('change', ['Object', 'User', 'Time', 'Change']);
  return [top, ...rows, ...footer(rows.length, matched.length, 'changes')];
}

function eventRow(event) {
  const cells = [
    objectName(event),
    span(event.type === 'Warning' ? 'status warn' : 'status muted', event.reason, event.count > 1 ? ` ×${event.count}` : ''),
    span('time muted', clock(event.time)),
    span('message', event.message),
  ];
  const row = rowOf(event);
  return row ? button('row event', () => select(row, 'summary'), ...cells) : element('div', 'row event', ...cells);
}

export function eventList({ rows, matched }) {
  return [heading('event', ['Object', 'Reason', 'Last seen', 'Message']), ...rows.map(eventRow), ...footer(rows.length, matched, 'events')];
}

export function drawActivity() {
  const [poller, list] = view.activity === 'changes' ? [feed, changeList] : [events, eventList];
  render($('activity-tabs'), tabs('activity', ['changes', 'events']));
  render($('feed'), content(poller, list));
  $('feed').classList.toggle('stale', poller.isStale);
  $('people').parentElement.hidden = poller !== feed;
}

$('namespace').onchange = event => update({ namespace: event.target.value.trim(), selected: null });
$('filter').oninput = event => update({ filter: event.target.value });
$('people').onchange = event => update({ usersOnly: event.target.checked });
