// The admin API: its JSON, the session of `starling dashboard`, and polling. Times are Unix seconds or RFC 3339, latencies seconds.
// The page holds no event stream: browsers open only six connections to a host, for all tabs together.

/** @typedef {{ node: string, reason: string }} Missing */
/** @typedef {{ error: string, hint?: string }} ErrorResponse */
/** @typedef {'failed' | 'abandoned' | 'timed_out' | 'refused' | 'over_quota'} Unsuccessful */
/** @typedef {Record<'rate' | Unsuccessful | 'retries' | 'bytes' | 'p50' | 'p95' | 'p99', number[]>} Series */
/**
 * @typedef {Record<'requests' | 'connections' | 'open' | Unsuccessful | 'retries' | 'rate' | 'bytes_per_second', number>
 *   & Record<'p50' | 'p95' | 'p99', number | null> & { errors: Record<string, number>, series: Series, protocol?: string }} Traffic
 */
/**
 * @typedef {Traffic & { source: string, destination: string, protocol: string, identity: string, encrypted: boolean, ingress: boolean,
 *   refused_by?: string, limited_by?: string, refusals: { count: number, since: number } | null }} Call
 */
/**
 * @typedef {{ node: string, address: string, state: 'ready' | 'standby' | 'degraded' | 'limit' | 'down', since: number | null, reason: string,
 *   in_flight: number, limit: number, version: string, instance: string, port: string, name: string }} Endpoint
 */
/** @typedef {Record<'name' | 'role', string> & Record<'share' | 'endpoints' | 'usable' | 'requests' | 'failed', number>} Backend */
/** @typedef {{ route: string, conditions: string, filters: string[], backends: Backend[] }} Rule */
/** @typedef {{ name: string, rate: number, refused: number, used: number | null, requests?: number, unlimited?: boolean }} LimitKey */
/**
 * @typedef {{ quota: string, name: string, requests: number, audited: boolean, resets_in: number | null, keys: LimitKey[], all_keys: number,
 *   nodes: { name: string, part: number | null }[] }} Limit
 */
/** @typedef {Traffic & { name: string, protocol: string, port: number, endpoints: Endpoint[], all_endpoints: number, usable_endpoints: number }} Service */
/**
 * @typedef {{ name: string, zone: string, state: string, since: number, address: string, version: string, load: number, certificate: number,
 *   reason: string, response: number | null, services: string[] }} Member
 */
/** @typedef {{ problem: { cause: string, hint: string } | null }} WithProblem */
/**
 * @typedef {WithProblem & { node: string, state: string, peers: string[], rtt: number | null }
 *   & Record<'imports' | 'exports', (WithProblem & { service: string })[]>} Gateway
 */
/** @typedef {WithProblem & { name: string, state: string, gateways: Gateway[] }} MeshLink */
/** @typedef {'ok' | 'degraded' | 'refused' | 'failing'} Severity */
/**
 * @typedef {{ severity: Severity, kind: string, service: string | null, subject: string, effect: string, since: number, cause: string,
 *   steps: { at: number, text: string, to: string }[], to: string }} Problem
 */
/**
 * The response of `GET /v1/mesh`; see node/observability/dashboard/src/page.rs.
 * @typedef {object} Page
 * @property {Record<'name' | 'node' | 'version' | 'namespace', string> & { missing: Missing[], captured: boolean | null }
 *   & { faults: { name: string, effect: string, until: number | null }[] }
 *   & Record<'now' | 'seconds' | 'members' | 'services' | 'calls' | 'failing_calls' | 'problems', number>} mesh
 * @property {{ start: number, step: number, points: number }} axis
 * @property {Problem[]} problems
 * @property {{ time: string, kind: string, text: string }[]} events
 * @property {Traffic} total
 * @property {Service[]} services
 * @property {Call[]} calls
 * @property {Member[]} members
 * @property {number} matches
 * @property {{ name: string, services: number, failing: number }[]} namespaces
 * @property {Record<string, number>} zones
 * @property {Record<'service' | 'node', string[]>} choices
 * @property {MeshLink[]} links
 * @property {Rule[]} rules
 * @property {Limit[]} limits
 */
/** @typedef {Record<'id' | 'time' | 'source' | 'service' | 'request' | 'result' | 'kind', string> & { latency: number }} TraceSummary */
/**
 * @typedef {Record<'kind' | 'service' | 'node' | 'name' | 'result', string> & { depth: number, start: number, duration: number,
 *   failed: boolean }} TraceRow
 */
/** @typedef {TraceSummary & { duration: number, rows: TraceRow[], corrections: { node: string, seconds: number }[] }} Trace */
/** @typedef {Record<'time' | 'node' | 'service' | 'kind' | 'level' | 'text', string> & { trace_id: string | null }} LogLine */
/** @typedef {{ missing?: Missing[], need_key?: number, problems?: ErrorResponse[] }} Coverage */
/**
 * @template T
 * @typedef {Coverage & { items: T[], nodes: string[], incomplete: boolean }} Found
 */
/** @typedef {Omit<Traffic, 'series'> & { name: string }} BreakdownRow */
/** @typedef {Coverage & { seconds: number, rows: BreakdownRow[] }} Breakdown */
/** @typedef {Coverage & { trace: Trace | null, lines: LogLine[] }} FoundTrace */
/**
 * @typedef {Record<'kind' | 'name' | 'signer' | 'effect', string>
 *   & { revision: number, at: number, conflicts: number, diff: string }} SignedDocument
 */
/** @typedef {Record<'source' | 'destination' | 'method' | 'path' | 'protocol', string> & { policy?: string }} DeniedRequest */
/** @typedef {Coverage & { documents: SignedDocument[], denied: DeniedRequest[] }} Policy */

/**
 * The latest response to a request that is repeated.
 * @template T
 * @typedef {object} Resource
 * @property {string} path
 * @property {number} interval In milliseconds.
 * @property {T} [data] Stays after a failure, and until the response for a changed path arrives.
 * @property {string} [dataPath] The path of `data`.
 * @property {number} [received] Time of `data` in Unix seconds, on the clock of the browser.
 * @property {ErrorResponse & { status: number }} [failure] Of the last request. The status is 0 without a response.
 * @property {{ path: string, at: number }} [finished] The last request, with its end as `performance.now()`.
 * @property {boolean} [isPending]
 */

/** Times between a response and the next request, and the time limit of a request, in milliseconds. */
const MESH_INTERVAL = 2000;
const SEARCH_INTERVAL = 5000;
const REQUEST_TIMEOUT = 15_000;
const TOKEN_KEY = 'starling.token';

/** @type {Map<string, Resource<any>>} */
const resources = new Map();
/** Names of the resources that the page shows. @type {Set<string>} */
const used = new Set();
/** For browsers that refuse `localStorage`. @type {Map<string, string>} */
const unsaved = new Map();

/** @param {string} key */
export function stored(key) {
  try {
    return unsaved.get(key) ?? localStorage.getItem(key);
  } catch {
    return null;
  }
}

/**
 * @param {string} key
 * @param {string} value
 */
export function store(key, value) {
  try {
    localStorage.setItem(key, value);
  } catch {
    unsaved.set(key, value);
  }
}

/**
 * @param {string} path
 * @param {string | null} [bearer]
 */
function request(path, bearer = stored(TOKEN_KEY), method = 'GET') {
  return fetch(path, { method, headers: bearer ? { authorization: `Bearer ${bearer}` } : {}, signal: AbortSignal.timeout(REQUEST_TIMEOUT) });
}

/** Exchanges the one-time secret in the address for a token, which further tabs share. */
export async function openSession() {
  const secret = location.hash.match(/^#secret=(\w+)/)?.[1];
  if (!secret) return;
  history.replaceState(null, '', '#/map');
  try {
    if (stored(TOKEN_KEY) && (await request('/v1/mesh')).ok) return;
    const response = await request('/v1/session', secret, 'POST');
    if (response.ok) store(TOKEN_KEY, (await response.json()).token);
  } catch {
    // The next poll fails too, and the page shows its error.
  }
  resources.clear();
}

/**
 * A query string without the empty parameters.
 * @param {Record<string, string | number | null | undefined>} parameters
 */
export function queryString(parameters) {
  const text = new URLSearchParams(Object.entries(parameters).flatMap(([name, value]) => (value ? [[name, String(value)]] : []))).toString();
  return text && `?${text}`;
}

/**
 * Declares that the page shows a resource. `poll` loads it.
 * @param {string} name Resources of one name replace each other without a gap.
 * @param {string} path
 * @returns {Resource<any>}
 */
export function use(name, path) {
  const resource = resources.get(name) ?? { path, interval: path.startsWith('/v1/mesh/') ? SEARCH_INTERVAL : MESH_INTERVAL };
  resource.path = path;
  resources.set(name, resource);
  used.add(name);
  return resource;
}

/** Forgets the resources that were not used since the last call. */
export function dropUnused() {
  [...resources.keys()].filter((name) => !used.has(name)).forEach((name) => resources.delete(name));
  used.clear();
}

/** Whether every resource has the response for its current path. */
export function isSettled() {
  return [...resources.values()].every((resource) => resource.finished?.path === resource.path);
}

/**
 * Sends the requests that are due, at most one at a time for each resource.
 * @param {boolean} isLive If false, only what has never been loaded is requested.
 * @param {() => void} onChange
 */
export function poll(isLive, onChange) {
  // New results of a search could push a selected line out of the list.
  const isSelecting = getSelection()?.isCollapsed === false;
  for (const resource of resources.values()) {
    const { finished, interval } = resource;
    const repeats = isLive && resource.failure?.status !== 404 && !(isSelecting && interval === SEARCH_INTERVAL);
    const isDue = finished?.path !== resource.path || (repeats && performance.now() - finished.at >= interval);
    if (isDue && !resource.isPending) load(resource).then(onChange);
  }
}

/** @param {Resource<unknown>} resource */
async function load(resource) {
  const { path } = resource;
  resource.isPending = true;
  try {
    const response = await request(path);
    if (response.ok) {
      Object.assign(resource, { data: await response.json(), dataPath: path, received: Date.now() / 1000, failure: undefined });
    } else {
      const body = await response.json().catch(() => ({}));
      resource.failure = { error: `status ${response.status}`, ...body, status: response.status };
    }
  } catch {
    resource.failure = { error: `${location.host} does not respond`, hint: 'check that the agent or `starling dashboard` still runs', status: 0 };
  }
  resource.isPending = false;
  resource.finished = { path, at: performance.now() };
}
