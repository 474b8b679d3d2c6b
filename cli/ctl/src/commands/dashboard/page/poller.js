// Polling the documents of `documents.rs`.

// Typing and dragging send no request until they pause for this long.
const DEBOUNCE_MS = 80;
// The least pause in a background tab, which shows only its title, and after a denial, which is audited.
const SLOW_MS = 30_000;
// The pause after a read, as a multiple of its duration, so that a large or busy cluster is asked less often.
const REST_FACTOR = 5;
const RETRY_MS = 2000;
// The changes that are kept, of users and of controllers each, so that the latter never push out the former.
const CHANGES_MAX = 3000;

async function get(path, query, signal) {
  const headers = { 'X-Xebec-Token': sessionStorage.token ?? '' };
  const response = await fetch(`/api/${path}?${new URLSearchParams(query)}`, { headers, signal }).catch(() => {
    throw new Error('`xebec dashboard` does not respond; start it again and open the URL that it prints');
  });
  const body = await response.json();
  if (response.ok) return body;
  throw Object.assign(new Error(body.error), { isForbidden: response.status === 403 });
}

// Keeps `data` and `error` current. `query()` returns the parameters, or nothing while the document is not needed.
export class Poller {
  data = null;
  error = null;
  // Whether `data` still answers the previous query.
  isStale = false;
  onchange = () => {};
  #key;
  #timer;
  #running;

  constructor(path, intervalMs, query) {
    Object.assign(this, { path, intervalMs, query });
  }

  // Starts over if the query has changed.
  sync() {
    const key = JSON.stringify(this.query() || null);
    if (key === this.#key) return;
    this.#key = key;
    this.isStale = true;
    this.refresh();
  }

  refresh() {
    this.#running?.abort();
    clearTimeout(this.#timer);
    this.#running = new AbortController();
    const query = this.query();
    if (query) this.#timer = setTimeout(() => this.#poll(query, this.#running.signal), DEBOUNCE_MS);
  }

  read(query, signal) {
    return get(this.path, query, signal);
  }

  // Returns the time until the next read after one that has succeeded.
  pause(elapsedMs) {
    return Math.min(SLOW_MS, Math.max(this.intervalMs, REST_FACTOR * elapsedMs));
  }

  async #poll(query, signal) {
    const started = performance.now();
    const { data, error } = await this.read(query, signal).then(data => ({ data }), error => ({ error }));
    if (signal.aborted) return;
    if (data || this.isStale) this.data = data;
    this.error = error;
    this.isStale = false;
    let pause = error ? RETRY_MS : this.pause(performance.now() - started);
    if (document.hidden || error?.isForbidden) pause = Math.max(pause, SLOW_MS);
    // The past does not change.
    if (error || !query.at) this.#timer = setTimeout(() => this.#poll(query, signal), pause);
    this.onchange();
  }
}

// Polls at a fixed interval: a slow response means that a master is down, which is when the page matters most.
export class SteadyPoller extends Poller {
  pause() {
    return this.intervalMs;
  }
}

// Accumulates the pages of the change feed, newest change first.
export class FeedPoller extends Poller {
  async read({ namespace, minutes }, signal) {
    const known = this.isStale ? null : this.data;
    const since = known?.revision ?? new Date(Date.now() - minutes * 60_000).toISOString();
    const page = await super.read({ namespace, since }, signal);
    const kept = { users: 0, controllers: 0 };
    const changes = [...page.changes.reverse(), ...(known?.changes ?? [])]
      .filter(change => ++kept[change.isRequest ? 'users' : 'controllers'] <= CHANGES_MAX);
    return { ...page, changes, truncated: known?.truncated ?? page.truncated };
  }

  pause(elapsedMs) {
    return this.data.more ? elapsedMs : this.intervalMs;
  }
}
