// The selected object: its summary, logs, events, and history with the command that undoes each change.

import { $, LEVEL_COLORS, button, clock, content, element, empty, note, render, span, toggle } from './dom.js';
import { eventList, objectName, shortUser, status, tabs } from './lists.js';
import { keyOf, logs, objectEvents, objects, rowOf, select, showAfter, showBefore, update, versions, view } from './state.js';

// A ConfigMap can hold half a million lines, which would freeze the page.
const DIFF_LINES_MAX = 1000;
const DIFF_COLORS = { '+': 'good', '-': 'bad', '@': 'muted' };
const TERMINAL_COLORS = /\x1b\[[0-9;]*m/g;

const section = (title, nodes) => (nodes.length ? [element('h3', 'caption', title), ...nodes] : []);
const fact = (name, value, more) => element('div', 'fact', span('', name), span('muted', value), span('message muted', more));
// What was read for another object must not appear under this one's name.
const current = (poller, draw) => content(poller.isStale ? {} : poller, draw);

function summary({ rows }) {
  const row = rowOf(view.selected);
  if (!row) return [empty('It is not among the listed objects at this time.')];
  const belongsTo = (child, parent) => child.owner === keyOf(parent) || (parent.kind === 'Node' && child.node === parent.name);
  const link = other => button('fact', () => select(other, 'summary'), objectName(other), status(other));
  const condition = ([type, value, reason, message]) => fact(type, reason ? `${value} · ${reason}` : value, message);
  return [
    element('div', `callout ${LEVEL_COLORS[row.level]}`, status(row), element('p', '', row.message)),
    ...section('Related', rows.filter(other => belongsTo(other, row) || belongsTo(row, other)).map(link)),
    ...section('Containers', row.containers.map(container => fact(container.name, container.image))),
    ...section('Conditions', row.conditions.map(condition)),
  ];
}

function logOptions() {
  const containers = rowOf(view.selected)?.containers ?? [];
  return [
    ...containers.map(({ name }) => toggle(view.container === name, () => update({ container: name }), name)),
    toggle(view.previous, () => update({ previous: !view.previous }), 'Previous run'),
  ];
}

function logLines(lines) {
  return lines.length ? lines.map(line => element('pre', '', line.replace(TERMINAL_COLORS, ''))) : [empty('The log is empty.')];
}

function undoBox(change) {
  const { command, note: explanation } = change.undo;
  const box = element('div', 'callout accent');
  const controls = element('div', 'controls');
  // The buttons of two changes look the same, but `render` must not keep one for the other.
  box.dataset.revision = change.revision;
  if (command) {
    const code = element('code', '', ...command.split(/( )/).map(word => (word === ' ' ? word : span('', word))));
    const copy = () => {
      getSelection().selectAllChildren(code);
      navigator.clipboard.writeText(command);
    };
    box.append(code);
    controls.append(button('', copy, 'Copy'));
  }
  if (change.time) {
    controls.append(button('', () => showBefore(change), 'Cluster before'), button('', () => showAfter(change), 'Cluster after'));
  }
  box.append(element('p', 'muted', explanation), controls);
  return box;
}

function diffLines(diff) {
  // The first line is the header of a hunk.
  const lines = diff.trimEnd().split('\n').slice(1);
  const nodes = lines.slice(0, DIFF_LINES_MAX).map(line => element('pre', DIFF_COLORS[line[0]] ?? '', line[0] === '@' ? '⋯' : line));
  if (lines.length > nodes.length) nodes.push(note('`xebec diff` shows the rest.'));
  return nodes;
}

function versionList(changes) {
  if (!changes.length) return [empty('No history is retained for it at this time.')];
  const opened = view.opened ?? view.selected.revision ?? (changes.find(change => change.isRequest) ?? changes[0]).revision;
  return changes.flatMap(change => {
    const isOpen = change.revision === opened;
    const title = button('version', () => update({ opened: isOpen ? '' : change.revision }),
      element('strong', '', change.verb ?? change.type.toLowerCase()),
      span(change.isRequest ? 'accent' : 'muted', shortUser(change)),
      span('muted', `revision ${change.revision} · ${clock(change.time)}`));
    title.ariaExpanded = isOpen;
    if (!isOpen) return [title];
    if (!change.undo) return [title, note('The version before this change is no longer retained.')];
    return [title, undoBox(change), ...diffLines(change.diff)];
  });
}

const TABS = {
  summary: () => content(objects, summary),
  logs: () => current(logs, logLines),
  events: () => current(objectEvents, eventList),
  history: () => current(versions, versionList),
};

export function drawDetails() {
  const { selected, detail } = view;
  $('details').hidden = !selected;
  if (!selected) return;
  const names = ['events', 'history'];
  if (selected.apiVersion === 'v1' && selected.resource === 'pods') names.unshift('logs');
  if (selected.group || rowOf(selected)) names.unshift('summary');
  render($('object'), [objectName(selected)]);
  render($('detail-tabs'), tabs('detail', names));
  render($('log-options'), detail === 'logs' ? logOptions() : []);
  const pane = $('detail');
  const isAtEnd = pane.scrollHeight - pane.scrollTop - pane.clientHeight < 2;
  render(pane, TABS[detail]());
  if (detail === 'logs' && isAtEnd) pane.scrollTop = pane.scrollHeight;
}

$('close').onclick = () => update({ selected: null });
addEventListener('keydown', event => {
  if (event.key === 'Escape') update({ selected: null });
});
