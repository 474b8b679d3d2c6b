// What the user has chosen, and the documents that this calls for. The other modules draw from both.

import { FeedPoller, Poller, SteadyPoller } from './poller.js';

export const view = {
  // Empty for all namespaces, and null until the session has named the first.
  namespace: null,
  filter: '',
  // The range of the slider and of the feed.
  minutes: 15,
  // Null for the present, or `{ at, time }`, where `at` is a revision or that time.
  past: null,
  group: 'all',
  activity: 'changes',
  usersOnly: true,
  // The row of an object or of a change, or null.
  selected: null,
  detail: 'summary',
  // The revision whose diff is open, or null for the default.
  opened: null,
  container: '',
  previous: false,
};

export const keyOf = object => `${object.namespace}/${object.kind}/${object.name}`;

const scoped = query => view.namespace !== null && { namespace: view.namespace, ...query };

function selectedQuery(tab, query) {
  if (!view.selected || view.detail !== tab) return null;
  const { apiVersion, resource, kind, namespace, name } = view.selected;
  return { apiVersion, resource, kind, namespace, name, ...query };
}

export const session = new Poller('session', 30_000, () => ({}));
export const cluster = new SteadyPoller('cluster', 1000, () => ({}));
export const timeline = new Poller('timeline', 30_000, () => scoped({}));
export const objects = new Poller('objects', 2000, () => scoped({ filter: view.filter, ...view.past }));
export const feed = new FeedPoller('changes', 1000, () => scoped({ minutes: view.minutes }));
export const events = new Poller('events', 3000, () => view.activity === 'events' && scoped({ filter: view.filter, ...view.past }));
export const objectEvents = new Poller('events', 3000, () => selectedQuery('events', view.past));
export const logs = new Poller('logs', 2000, () => selectedQuery('logs', { container: view.container, previous: view.previous }));
export const versions = new Poller('history', 5000, () =>
  selectedQuery('history', view.selected?.revision ? { at: view.selected.revision } : view.past));
export const pollers = [session, cluster, timeline, objects, feed, events, objectEvents, logs, versions];

export function update(changes) {
  Object.assign(view, changes);
  for (const poller of pollers) poller.sync();
  dispatchEvent(new Event('viewchange'));
}

// Returns the listed row of an object, if it has one.
export const rowOf = object => objects.data?.rows.find(row => keyOf(row) === keyOf(object));

export function select(selected, detail) {
  update({ selected, detail, opened: null, container: rowOf(selected)?.containers[0]?.name ?? '', previous: false });
}

export const showBefore = change => update({ past: { at: change.revision - 1, time: change.time } });
export const showAfter = change => update({ past: { at: Number(change.revision), time: change.time } });

// Returns whether a change had been made at the time that is shown.
export function hasHappened(change) {
  if (!view.past) return true;
  if (typeof view.past.at === 'number') return Number(change.revision) <= view.past.at;
  return !change.time || Date.parse(change.time) <= Date.parse(view.past.time);
}
