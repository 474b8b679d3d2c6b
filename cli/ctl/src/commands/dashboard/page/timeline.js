// The time slider, above which bars show when changes were made.

import { $, clock, element, render, span, svg } from './dom.js';
import { cluster, feed, hasHappened, objects, showAfter, showBefore, timeline, update, view } from './state.js';

const BARS = 120;
const slider = $('slider');
// The times at the ends of the slider. They stand still while the past is shown, so that the thumb does.
const range = { start: 0, end: 0 };

const changes = () => (feed.data?.changes ?? []).filter(change => change.time);
const previousRequest = () => changes().find(change => change.isRequest && hasHappened(change));
const nextRequest = () => changes().findLast(change => change.isRequest && !hasHappened(change));
const fraction = time => (Date.parse(time) - range.start) / (range.end - range.start);

function moveRange() {
  range.end = view.past ? Math.max(range.end, Date.parse(view.past.time)) : Date.now();
  // A restored store does not know when its history begins.
  const oldest = timeline.data?.oldestTime ?? (feed.data?.truncated && changes().at(-1)?.time);
  range.start = Math.max(range.end - view.minutes * 60_000, oldest ? Date.parse(oldest) + 1 : 0);
}

function histogram() {
  const buckets = Array.from({ length: BARS }, () => []);
  for (const change of changes()) buckets[Math.trunc(BARS * fraction(change.time))]?.push(change);
  const peak = Math.max(1, ...buckets.map(bucket => bucket.length));
  const bars = buckets.map((bucket, index) => {
    const height = bucket.length ? 0.2 + 0.8 * Math.sqrt(bucket.length / peak) : 0;
    const color = bucket.some(change => change.isRequest) ? 'accent' : 'muted';
    return svg('rect', { class: color, x: index, y: 1 - height, width: 0.7, height });
  });
  return svg('svg', { viewBox: `0 0 ${BARS} 1`, preserveAspectRatio: 'none' }, ...bars);
}

function scale() {
  if (timeline.data?.allowed === false) {
    return ['Seeing the past needs the verb “history”, which the roles admin and xebec:history-viewer grant.'];
  }
  let hint = 'Drag to see the cluster as it was';
  if (view.past) hint = cluster.data?.members.length ? 'Masters and logs stay live' : 'Logs stay live';
  return [clock(range.start), hint, view.past ? clock(range.end) : 'now'];
}

export function drawTimeline() {
  moveRange();
  const label = view.past ? clock(view.past.time) : 'Now';
  const revision = view.past ? objects.data?.revision : feed.data?.revision;
  render($('moment'), [element('strong', '', label), span('caption', `revision ${revision || '–'}`)]);
  render($('marks'), [histogram()]);
  render($('scale'), scale().map(text => span('', text)));
  slider.value = view.past ? slider.max * fraction(view.past.time) : slider.max;
  slider.ariaValueText = label;
  slider.disabled = !timeline.data?.allowed;
  $('earlier').disabled = slider.disabled || !previousRequest();
  $('later').disabled = slider.disabled || !nextRequest();
  $('live').ariaPressed = !view.past;
}

slider.oninput = () => {
  const time = new Date(range.start + ((range.end - range.start) * slider.value) / slider.max).toISOString();
  update({ past: slider.value === slider.max ? null : { at: time, time } });
};
$('span').onchange = event => update({ minutes: Number(event.target.value) });
$('earlier').onclick = () => showBefore(previousRequest());
$('later').onclick = () => showAfter(nextRequest());
$('live').onclick = () => update({ past: null });
