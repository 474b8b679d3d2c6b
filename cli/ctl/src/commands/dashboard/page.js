'use strict';
// Everything from the cluster is untrusted, and reaches the document only as text nodes.

const SAMPLES = 90;
const FEED_ROWS = 300;
const POLL_MS = 1000;

// Keep the token out of the address bar and the browser's history, but across a reload.
function takeToken() {
  if (location.hash) sessionStorage.token = location.hash.slice(1);
  history.replaceState(null, '', '/');
}
takeToken();
addEventListener('hashchange', takeToken);

const $ = id => document.getElementById(id);
const number = value => value?.toLocaleString('en') ?? '–';
const clock = time => (time ? new Date(time).toLocaleTimeString('en-GB') : '–');
const pill = (color, text) => element('span', `pill ${color}`, text);
const keyOf = change => [change.namespace, change.title].filter(Boolean).join(' / ');

function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children);
  return node;
}

function svg(tag, attributes, ...children) {
  const node = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

async function get(path, query = {}) {
  const headers = { 'X-Xebec-Token': sessionStorage.token ?? '' };
  const response = await fetch(`/api/${path}?${new URLSearchParams(query)}`, { headers });
  if (response.ok) return response.json();
  throw new Error(response.status === 502 ? (await response.json()).error : await response.text());
}

// Runs `step` repeatedly, without a pause if it returns true.
async function poll(step, onError) {
  for (;;) {
    const hasMore = await step().catch(error => void onError(error));
    if (!hasMore) await new Promise(resolve => setTimeout(resolve, POLL_MS));
  }
}

// Masters and workers.

// For each master: its last status, and one sample for each poll.
const tracks = new Map();
let nodes = null;
let lastPoll = null;

function record(member, holder) {
  const track = tracks.get(member.name) ?? { last: {}, samples: [] };
  const syncs = member.fsyncs - track.last.fsyncs;
  const recent = (member.fsyncMicroseconds - track.last.fsyncMicroseconds) / syncs / 1000;
  const earlier = track.samples.at(-1)?.fsync ?? member.fsyncMicroseconds / (member.fsyncs || 1) / 1000;
  const fsync = member.error ? null : syncs > 0 ? recent : earlier;
  const color = member.error ? 'bad' : member.name === holder ? 'accent' : member.role === 'Follower' ? 'muted' : 'warn';
  track.samples = [...track.samples, { fsync, color }].slice(-SAMPLES);
  if (!member.error) track.last = member;
  tracks.set(member.name, track);
  return track;
}

function chart(samples, peak) {
  const width = Math.max(1, samples.length - 1);
  const points = samples.map((sample, at) => `${at},${33 - (31 * (sample.fsync ?? 0)) / peak}`).join(' ');
  const area = svg('polygon', { points: `0,34 ${points} ${width},34` });
  const box = { class: 'chart', viewBox: `0 0 ${width} 34`, preserveAspectRatio: 'none' };
  return svg('svg', box, area, svg('polyline', { points }));
}

const workerPill = node => pill(node.ready ? 'good' : 'bad', node.ready ? node.name : `${node.name} not ready`);

function card(member, holder, newestIndex, workers) {
  const { last, samples } = record(member, holder);
  const { fsync, color } = samples.at(-1);
  const peak = Math.max(0.1, ...samples.map(sample => sample.fsync));
  const role = member.error ? 'Unreachable' : member.name === holder ? 'Leader · holds the lease' : member.role;
  const figures = [
    ['Term', number(last.term)],
    ['Revision', number(last.revision)],
    ['Lag (entries)', number(last.appliedIndex && Math.max(0, newestIndex - last.appliedIndex))],
    ['fsync', fsync === null ? '–' : `${fsync.toFixed(1)} ms`],
    ['Disk', last.diskBytes ? `${(last.diskBytes / 2 ** 20).toFixed(0)} MiB` : '–'],
  ];
  const footer = member.error
    ? [element('span', 'bad', member.error.replace(/ - did you.*/, ''))]
    : [element('span', 'muted', workers.length ? 'Workers' : 'No workers connected'), ...workers.map(workerPill)];
  return element('article', `member ${member.error ? 'down' : member.name === holder ? 'holder' : ''}`,
    element('div', 'title',
      element('h3', '', member.name),
      element('span', 'mono muted', member.url?.replace('https://', '') ?? ''),
      pill(color, role)),
    element('dl', '', ...figures.map(([name, value]) => element('div', '', element('dt', '', name), element('dd', '', value)))),
    element('div', '',
      element('div', 'caption', element('span', '', 'fsync latency and role over time'), `peak ${peak.toFixed(1)} ms`),
      chart(samples, peak),
      element('div', 'roles', ...samples.map(sample => element('i', sample.color)))),
    element('div', 'workers', ...footer));
}

function showVerdict(color, verdict, reason) {
  $('verdict').className = `pill ${color}`;
  $('verdict').textContent = verdict;
  $('reason').textContent = reason;
}

async function refreshCluster() {
  const { members, lease, problems: disagreements } = await get('cluster');
  const up = members.filter(member => !member.error);
  const newest = field => Math.max(0, ...up.map(member => member[field]));
  // A worker uses the master that has had its latest request.
  const idle = (member, node) => member.nodeIdleMilliseconds?.[node.name] ?? Infinity;
  const masterOf = node => up.filter(member => idle(member, node) < Infinity).sort((a, b) => idle(a, node) - idle(b, node))[0];
  const workersOf = member => (nodes ?? []).filter(node => masterOf(node) === member);
  $('members').replaceChildren(...members.map(member => card(member, lease?.holder, newest('appliedIndex'), workersOf(member))));
  const unattached = workersOf(undefined);
  $('unattached').hidden = !unattached.length;
  $('unattached').replaceChildren(element('span', 'muted', 'Not connected to any master'), ...unattached.map(workerPill));

  const unready = (nodes ?? []).filter(node => !node.ready);
  const problems = [
    ...disagreements,
    ...members.filter(member => member.error).map(member => `${member.name} is unreachable`),
    ...(lease ? [] : ['no master holds the leader lease']),
    ...(unready.length ? [`${unready.length} of ${nodes.length} workers not ready`] : []),
  ];
  if (!lease && up.length * 2 <= members.length) showVerdict('bad', 'No quorum', problems.join(', '));
  else if (disagreements.length) showVerdict('bad', 'Degraded', problems.join(', '));
  else showVerdict(problems.length ? 'warn' : 'good', problems.length ? 'Degraded' : 'Healthy', problems.join(', '));

  const now = { revision: newest('revision'), at: performance.now() };
  const rate = lastPoll?.revision && (1000 * Math.max(0, now.revision - lastPoll.revision)) / (now.at - lastPoll.at);
  lastPoll = now;
  $('holder').textContent = lease?.holder ?? 'none';
  $('term').textContent = number(newest('term'));
  $('revision').textContent = number(now.revision);
  $('rate').textContent = number(Math.round(rate ?? 0));
  $('ready').textContent = nodes ? `${nodes.length - unready.length} of ${nodes.length}` : '–';
}

// The change feed and the history of the selected object.

let changes = [];
let since = new Date(Date.now() - 10 * 60 * 1000).toISOString();
let selected = null;

function feedRow(change) {
  const user = (change.user ?? '–').replace(/^system:(serviceaccount:kube-system:|kube-)?/, '');
  const row = element('tr', selected === change ? 'selected' : '',
    element('td', 'muted', clock(change.time)),
    element('td', 'muted', change.revision),
    element('td', change.isRequest ? 'accent' : 'muted', user),
    element('td', '', element('span', 'muted', `${change.kind} ${change.namespace && `${change.namespace}/`}`), change.name),
    element('td', { ADDED: 'good', DELETED: 'bad' }[change.type] ?? '', change.summary.replaceAll(' -> ', ' → ')));
  row.title = [keyOf(change), change.user, ...(change.fields ?? [])].join('\n');
  row.tabIndex = 0;
  row.onclick = () => select(change);
  row.onkeydown = event => event.key === 'Enter' && select(change);
  return row;
}

function showFeed() {
  const wanted = $('filter').value.toLowerCase();
  const isShown = change =>
    (change.isRequest || !$('people').checked) && `${keyOf(change)} ${change.user}`.toLowerCase().includes(wanted);
  $('feed').replaceChildren(...changes.filter(isShown).slice(0, FEED_ROWS).map(feedRow));
}

async function refreshFeed() {
  const page = await get('changes', { since });
  since = page.revision;
  $('feed-error').textContent = '';
  if (page.changes.length) {
    changes = [...page.changes.reverse(), ...changes].slice(0, 10 * FEED_ROWS);
    showFeed();
    if (selected && page.changes.some(change => keyOf(change) === keyOf(selected))) await showHistory(selected);
  }
  return page.more;
}

function version(change) {
  const color = line => ({ '+': 'good', '-': 'bad', '@': 'muted' })[line[0]] ?? '';
  const lines = change.diff.trimEnd().split('\n').filter((line, at) => at > 0 || line[0] !== '@');
  return element('div', 'version',
    element('p', '',
      element('strong', '', change.verb ?? change.type.toLowerCase()),
      element('span', '', change.user ?? ''),
      element('span', 'muted', `revision ${change.revision} · ${clock(change.time)}`)),
    element('pre', '', ...lines.map(line => element('span', color(line), line[0] === '@' ? '⋯' : line))));
}

async function showHistory(change) {
  const { apiVersion, resource, namespace, name } = change;
  const content = await get('history', { apiVersion, resource, namespace, name }).then(
    versions => versions.map(version),
    error => [element('p', 'empty', error.message)]);
  if (selected === change) $('history').replaceChildren(...content);
}

function select(change) {
  selected = change;
  $('object').textContent = keyOf(change);
  showFeed();
  showHistory(change);
}

$('filter').oninput = $('people').onchange = showFeed;
poll(refreshCluster, error => showVerdict('bad', 'Disconnected', error.message));
poll(async () => void (nodes = await get('nodes')), () => {});
poll(refreshFeed, error => ($('feed-error').textContent = error.message));
