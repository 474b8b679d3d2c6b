// A card for each master, with its recent fsync latency and role, and the workers that use it.

import { $, LEVEL_COLORS, element, figure, number, pill, render, span, svg } from './dom.js';
import { cluster, objects, view } from './state.js';

const SAMPLES = 90;

// For each master: its last status, and one sample for each poll.
const tracks = new Map();
export const throughput = { revision: 0, at: 0, writesPerSecond: 0 };

const newest = (members, field) => Math.max(0, ...members.map(member => member[field] ?? 0));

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
}

export function recordMasters({ members, lease }) {
  for (const member of members) record(member, lease?.holder);
  const revision = newest(members, 'revision');
  const at = performance.now();
  const writes = throughput.revision ? Math.max(0, revision - throughput.revision) : 0;
  Object.assign(throughput, { revision, at, writesPerSecond: Math.round((1000 * writes) / (at - throughput.at)) });
}

function chart(samples, peak) {
  const width = Math.max(1, samples.length - 1);
  const points = samples.map((sample, at) => `${at},${33 - (31 * (sample.fsync ?? 0)) / peak}`).join(' ');
  const area = svg('polygon', { points: `0,34 ${points} ${width},34` });
  const box = { class: 'chart', viewBox: `0 0 ${width} 34`, preserveAspectRatio: 'none' };
  return svg('svg', box, area, svg('polyline', { points }));
}

const workerPill = node => pill(LEVEL_COLORS[node.level], node.name);

function card(member, holder, newestIndex, workers) {
  const { last, samples } = tracks.get(member.name);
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
    ? [span('bad', member.error.replace(/ - did you.*/, ''))]
    : [span('muted', workers.length ? 'Workers' : 'No workers connected'), ...workers.map(workerPill)];
  return element('article', `member ${member.error ? 'down' : member.name === holder ? 'holder' : ''}`,
    element('div', 'title',
      element('h3', '', member.name),
      span('mono muted', member.url?.replace('https://', '') ?? ''),
      pill(color, role)),
    element('dl', '', ...figures.map(figure)),
    element('div', '',
      element('div', 'caption', span('', 'fsync latency and role over time'), `peak ${peak.toFixed(1)} ms`),
      chart(samples, peak),
      element('div', 'roles', ...samples.map(sample => element('i', sample.color)))),
    element('div', 'workers', ...footer));
}

export function drawMasters() {
  const { members = [], lease } = cluster.data ?? {};
  // A worker uses the master that has had its latest request.
  const idle = (member, node) => member.nodeIdleMilliseconds?.[node.name] ?? Infinity;
  const masterOf = node => members.filter(member => idle(member, node) < Infinity).sort((a, b) => idle(a, node) - idle(b, node))[0];
  const workersOf = member => (objects.data?.nodes ?? []).filter(node => masterOf(node) === member);
  render($('members'), members.map(member => card(member, lease?.holder, newest(members, 'appliedIndex'), workersOf(member))));
  $('members').classList.toggle('stale', Boolean(view.past || cluster.error));
}
