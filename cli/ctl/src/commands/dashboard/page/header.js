// The verdict and the key figures. "Healthy" is said only of what has been read and found healthy.

import { $, clock, figure, number, pill, render, span } from './dom.js';
import { throughput } from './masters.js';
import { cluster, objects, session, view } from './state.js';

const NOUNS = { nodes: 'node', workloads: 'workload', pods: 'pod' };

// Describes the objects at a level, as in ["problems in 1 workload and 2 pods"], or returns nothing.
function tally(prefix, level) {
  const parts = [];
  for (const [group, noun] of Object.entries(NOUNS)) {
    const count = objects.data?.counts[group]?.[level];
    if (count) parts.push(`${number(count)} ${count === 1 ? noun : group}`);
  }
  return parts.length ? [`${prefix} ${new Intl.ListFormat('en-GB').format(parts)}`] : [];
}

function masterProblems({ members, lease, problems }) {
  const found = [...problems, ...members.filter(member => member.error).map(member => `${member.name} is unreachable`)];
  if (!lease) found.push('no reachable master holds the leader lease');
  return found;
}

function hasLostQuorum({ members, lease }) {
  const led = members.filter(member => !member.error && !member.noLeader);
  return !lease && members.length > 0 && 2 * led.length <= members.length;
}

// Returns the color, the verdict and its reasons. The masters have no history, so the past is judged without them.
function judge() {
  if (cluster.error) return ['bad', 'Disconnected', [cluster.error.message]];
  if (!cluster.data) return ['muted', 'Loading', []];
  const problems = view.past ? [] : masterProblems(cluster.data);
  if (!view.past && hasLostQuorum(cluster.data)) return ['bad', 'No quorum', problems];
  const error = objects.error ?? (session.data ? null : session.error);
  if (!objects.isStale && !error) problems.push(...tally('problems in', 'problem'));
  const shortages = view.past ? [] : cluster.data.shortages ?? [];
  const messages = shortages.map(finding => finding.message);
  const worst = shortages[0]?.shortage;
  if (worst === 'Full' || worst === 'Overloaded') return ['bad', worst, [...messages, ...problems]];
  if (problems.length) return ['bad', 'Degraded', [...problems, ...messages]];
  if (worst === 'NearlyFull') return ['warn', 'Nearly full', messages];
  if (error) return ['warn', 'Unknown', [error.message]];
  if (objects.isStale) return ['muted', 'Loading', []];
  const scope = view.namespace ? `in the namespace ${view.namespace}` : 'in all namespaces';
  if (objects.data.forbidden.includes('pods')) return ['muted', 'Unknown', [`you may not see the pods ${scope}`]];
  const pending = tally('waiting for', 'pending');
  return pending.length ? ['warn', 'Progressing', pending] : ['good', 'Healthy', [scope]];
}

function figures() {
  const shown = [];
  if (!view.past && cluster.data) {
    shown.push(['Leader lease', cluster.data.lease?.holder ?? 'none']);
    if (cluster.data.members.length) shown.push(['Writes/s', number(throughput.writesPerSecond)]);
    const { space } = cluster.data;
    if (space) shown.push(['Store used', `${Math.round((100 * space.usedBytes) / space.quotaBytes)} %`]);
  }
  for (const [group, name] of [['nodes', 'Nodes OK'], ['pods', 'Pods OK']]) {
    const counts = objects.data?.counts[group];
    if (counts) shown.push([name, `${number(counts.total - counts.problem - counts.pending)} of ${number(counts.total)}`]);
  }
  return shown;
}

export function drawHeader() {
  const [color, verdict, reasons] = judge();
  const label = view.past ? `${verdict} at ${clock(view.past.time)}` : verdict;
  document.title = `${label} · Xebec`;
  render($('verdict'), [pill(color, label)]);
  render($('reason'), [span('', reasons.join(' · '))]);
  render($('figures'), figures().map(figure));
}
