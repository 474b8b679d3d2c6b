// Starts the page, and draws it again whenever the view or a document changes.

import { drawDetails } from './details.js';
import { $, element, render } from './dom.js';
import { drawHeader } from './header.js';
import { drawActivity, drawObjects } from './lists.js';
import { drawMasters, recordMasters } from './masters.js';
import { cluster, pollers, session, update, view } from './state.js';
import { drawTimeline } from './timeline.js';

// Keep the token out of the address bar and the browser's history, but across a reload.
function takeToken() {
  if (location.hash) sessionStorage.token = location.hash.slice(1);
  history.replaceState(null, '', '/');
}

function draw() {
  document.body.classList.toggle('past', Boolean(view.past));
  drawHeader();
  drawMasters();
  drawTimeline();
  drawObjects();
  drawActivity();
  drawDetails();
}

const refreshAll = () => pollers.forEach(poller => poller.refresh());
let lastHolder = null;

// Requests to the former holder may never be answered.
function followLease({ holder }) {
  if (lastHolder && holder !== lastHolder) refreshAll();
  lastHolder = holder;
}

for (const poller of pollers) poller.onchange = draw;
cluster.onchange = () => {
  if (!cluster.error) recordMasters(cluster.data);
  if (cluster.data?.lease) followLease(cluster.data.lease);
  drawHeader();
  drawMasters();
};
session.onchange = () => {
  render($('namespaces'), (session.data?.namespaces ?? []).map(name => element('option', '', name)));
  if (session.data && view.namespace === null) {
    $('namespace').value = session.data.namespace;
    update({ namespace: session.data.namespace });
  }
};

addEventListener('viewchange', draw);
addEventListener('hashchange', takeToken);
document.addEventListener('visibilitychange', () => {
  if (!document.hidden) refreshAll();
});
takeToken();
update({});
