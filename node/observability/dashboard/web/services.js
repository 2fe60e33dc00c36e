// The views Services and Members, and the view of one service.

import { breakdownPanel } from './breakdown.js';
import { axisLabels, chosenTime, figures, isStream, marks, plot, position, timePointer, unsuccessfulShares } from './charts.js';
import { h } from './dom.js';
import { NONE, clock, count, duration, latency, minute, number, percent, short, throughput } from './format.js';
import { refusalTable } from './policy.js';
import { logTable, searchLogs, searchTraces, traceTable } from './searches.js';
import { link, serviceLink, state } from './state.js';
import { callTable, glyph, linkRow, note, panel, searchResult, table, tone, trafficCells, trafficColumns, urgency } from './widgets.js';

/** @import { Backend, Endpoint, Limit, LimitKey, Member, Page, Rule, Service } from './api.js' */
/** @import { Child } from './dom.js' */

/** Maximum number of traces and of log lines in the view of a service. */
const MAX_RECENT = 6;
/** Maximum number of host names in a row. */
const MAX_HOST_NAMES = 4;
/** Maximum number of callers or values of one limit. */
const MAX_LIMIT_KEYS = 10;
/** A reason stands before its bar if the bar begins later than this, in percent of the axis. */
const MAX_LABELLED_START = 75;

/**
 * The worst problem of a service that is not over.
 * @param {string} name
 */
export function problemOf(name) {
  return state.page.problems.find((problem) => problem.service === name && problem.severity !== 'ok');
}

/**
 * A service can need attention without failed calls: it is slow, or has lost an endpoint. Refused calls are a problem of the caller.
 * @param {Service} service
 */
export function serviceGrade(service) {
  const [{ grade }, problem] = [figures(service), problemOf(service.name)];
  const isAffected = problem && problem.severity !== 'refused' && problem.since <= (chosenTime() ?? Infinity);
  if (isAffected && grade !== 'failing') return problem.severity;
  return grade === 'refused' ? 'ok' : grade;
}

/**
 * The reason without the name of the host, which stands beside it.
 * @param {Endpoint} endpoint
 */
export function endpointState({ node, name, reason, state: health }) {
  const host = [name, node].map((subject) => `host ${subject} `).find((prefix) => reason.startsWith(prefix)) ?? '';
  return short(reason.slice(host.length).replace(`its program on host ${name} `, 'program ')) || health;
}

/** @param {Endpoint} endpoint */
export function isFaulty(endpoint) {
  return endpoint.state !== 'ready' && endpoint.state !== 'standby';
}

/**
 * @param {Page} page
 * @param {string} filter
 */
export function servicesView(page, filter) {
  const rank = (/** @type {Service} */ service) => page.problems.findIndex((problem) => problem === problemOf(service.name)) + 1 || 1000;
  const services = page.services.toSorted((a, b) => rank(a) - rank(b) || urgency(b) - urgency(a) || a.name.localeCompare(b.name));
  const rows = services.map((service) => {
    const grade = serviceGrade(service);
    const hosts = [...new Set(service.endpoints.map((endpoint) => endpoint.node))];
    const hasMoreHosts = hosts.length > MAX_HOST_NAMES || service.all_endpoints > service.endpoints.length;
    const title = [grade !== 'ok' && [glyph(grade, grade), ' '], h('span.strong', short(service.name)), h('span.muted', ` ${service.protocol}`)];
    return linkRow(serviceLink(service.name), title, trafficCells(service),
      h('td.unbroken', h('span.optional', service.endpoints.map((endpoint) => [glyph(endpoint.state), ' '])),
        h('span.muted', `${service.usable_endpoints} of ${service.all_endpoints}`)),
      h('td.optional.muted', hosts.slice(0, MAX_HOST_NAMES).join(', '), hasMoreHosts && ', …'));
  });
  const summary = `${page.matches.toLocaleString('en')}${page.matches > rows.length ? `, the first ${rows.length} shown` : ''}, worst first`;
  const reason = filter ? `No service of ${page.mesh.services} has “${filter}” in its name.` : 'No agent has a [[service]] in its configuration.';
  return panel('Services', h('span.muted', summary),
    rows.length > 0 ? table(['Service', ...trafficColumns(), 'Endpoints', 'Hosts.optional'], rows) : note(reason));
}

/**
 * @param {Page} page
 * @param {string} name
 */
export function serviceView(page, name) {
  const [service] = page.services;
  const [incoming, outgoing] = [page.calls.filter((call) => call.destination === name), page.calls.filter((call) => call.source === name)];
  const callsPanel = panel('Calls', null, outgoing.length > 0 ? callTable(outgoing, 'Service') : note('It has called no service in this time range.'));
  if (!service) {
    const reason = note(`No member offers a service “${name}”. `, h('a.link', { href: link('services') }, 'All services'));
    return h('div.columns', panel(name, null, reason), routesPanel(page.rules), quotasPanel(page.limits), outgoing.length > 0 && callsPanel);
  }
  const [grade, problem, refused] = [serviceGrade(service), problemOf(name), page.calls.filter((call) => call.refusals)];
  const lanes = service.endpoints.map((endpoint) => endpointLane(endpoint, !isStream(service)));
  const failures = searchResult(searchTraces({ service: name }), 'traces', ({ items }) =>
    (items.length > 0 ? traceTable(items.slice(0, MAX_RECENT), (id) => link('traces', { service: name, id })) : note('None in the last hour.')));
  const lines = searchResult(searchLogs({ service: name, limit: MAX_RECENT }), 'log lines', ({ items }) =>
    (items.length > 0 ? logTable(items.toReversed(), { isBrief: true }) : note('No lines in the last hour.')));
  return h('div.columns',
    h('section.panel',
      h('header', glyph(grade, grade), h('h2.title', short(name)),
        h('span.muted', [name, service.protocol, service.port && `port ${service.port}`].filter(Boolean).join(', ')),
        problem && problem !== page.problems[0] && h('span', tone(problem.severity), short(`${problem.subject} ${problem.effect}: ${problem.cause}`)),
        h('a.link.end', { href: link('map', { q: page.mesh.namespace ? '' : name, sel: name }) }, 'Show on the map')),
      h('div.body.charts', trafficCharts(service), lanes, h('div.row', h('div'), axisLabels(), h('div'))),
      service.all_endpoints > service.endpoints.length && note(`${service.endpoints.length} of ${service.all_endpoints} endpoints, faulty ones first.`)),
    (!isStream(service) || service.requests > 0) && breakdownPanel(name),
    routesPanel(page.rules),
    quotasPanel(page.limits),
    h('div.columns.halves',
      panel('Called by', null, incoming.length > 0 ? callTable(incoming, 'Caller') : note('Nothing has called it in this time range.')),
      callsPanel,
      panel('Slow and failed requests', h('a.link.end', { href: link('traces', { service: name }) }, 'All traces'), failures),
      panel('Log', h('a.link.end', { href: link('logs', { service: name }) }, 'All lines'), lines),
      panel('Refused by policy', null, { class: 'full' }, refused.length > 0 ? refusalTable(refused) : note('Nothing in this time range.'))));
}

/** @param {Rule[]} rules */
function routesPanel(rules) {
  const columns = ['Backend', 'Endpoints.optional', 'Share.number', 'Measured.number', 'Requests.number.optional', 'Failed.number'];
  const rows = rules.map(({ route, conditions, filters, backends }) => {
    const total = backends.reduce((sum, { role, requests }) => sum + (role === 'mirror' ? 0 : requests), 0);
    const title = [h('span.strong', [conditions, ...filters].join(' → ')), ` (${route})`];
    return [h('tr.group', h('td', { colspan: columns.length }, title)), backends.map((backend) => backendRow(backend, total))];
  });
  return rules.length > 0 && panel('Routes', h('span.muted', 'Requests of all callers since the last change of each route'), table(columns, rows));
}

/**
 * @param {Backend} backend
 * @param {number} total Requests of its rule.
 */
function backendRow({ name, role, share, endpoints, usable, requests, failed }, total) {
  const grade = usable > 0 ? (usable < endpoints ? 'degraded' : 'ready') : 'down';
  return h('tr',
    h('td', (share > 0 || usable > 0) && [glyph(grade, grade), ' '], h('span.strong', short(name)), role !== 'backend' && h('span.muted', ` ${role}`)),
    h('td.optional.muted', `${usable} of ${endpoints}`),
    h('td.number.unbroken', h('span.meter.optional', h('i', { style: `width: ${share * 100}%` })), percent(share)),
    h('td.number', total > 0 ? percent(requests / total) : NONE),
    h('td.number.optional', requests.toLocaleString('en')),
    h('td.number', failed > 0 && tone('failing'), requests > 0 ? percent(failed / requests) : NONE));
}

/** @param {Limit[]} limits */
function quotasPanel(limits) {
  const columns = ['Caller or value', 'Of the limit.number', 'Used.number.optional', 'Now.number.optional', 'Refused.number'];
  const rows = limits.map((limit) => {
    const [keys, reduced] = [limit.keys.slice(0, MAX_LIMIT_KEYS), limit.nodes.filter(({ part }) => part !== null && part < 1)];
    const details = [
      limit.quota,
      limit.audited && 'audit: refuses nothing',
      limit.resets_in !== null && `resets in ${duration(limit.resets_in)}`,
      limit.all_keys > keys.length && `the ${keys.length} busiest of ${limit.all_keys.toLocaleString('en')}`,
      keys.length === 0 && 'no requests',
      reduced.length > 0 && `${count(reduced.length, 'host')} cut off, with a part of the limit`,
    ];
    const title = [h('span.strong', limit.name), ` (${details.filter(Boolean).join('; ')})`];
    return [h('tr.group', h('td', { colspan: columns.length }, title)), keys.map((key) => limitRow(key, limit))];
  });
  return limits.length > 0 && panel('Quotas', h('span.muted', 'All hosts together'), table(columns, rows));
}

/**
 * @param {LimitKey} key
 * @param {Limit} limit
 */
function limitRow({ name, rate, refused, used, requests: own, unlimited }, limit) {
  const requests = own ?? limit.requests;
  const share = requests > 0 ? Math.min(1, (used ?? rate) / requests) : 1;
  return h('tr',
    h('td', h('span.strong', short(name))),
    h('td.number.unbroken', unlimited ? 'exempt' : [h('span.meter.optional', h('i', { style: `width: ${share * 100}%` })), percent(share)]),
    h('td.number.optional', used === null ? NONE : used.toLocaleString('en')),
    h('td.number.optional', `${number(rate)}/s`),
    h('td.number', refused > 0 && tone('refused'), refused > 0 ? `${number(refused)}/s` : NONE));
}

/**
 * @param {Child} label
 * @param {Child} chart
 * @param {...Child} value
 */
function chartRow(label, chart, ...value) {
  return h('div.row', h('div.label', label), chart, h('div.value', value));
}

/** @param {Service} service */
function trafficCharts(service) {
  const [{ series }, now] = [service, figures(service)];
  if (!now.rate && !service.open && ![...series.rate, ...series.bytes].some(Boolean)) return h('p.lead.muted', 'No calls in this time range.');
  /** @type {(values: number[], label: string, format: (value: number) => string) => Child} */
  const area = (values, label, format) => plot([{ style: 'area', values }, { style: 'outline', values }], { height: 56, label, format, minScale: 1 });
  const calls = isStream(service) ? 'Connections' : 'Requests';
  const times = isStream(service) ? 'Response time' : 'Latency';
  const results = /** @type {const} */ (['failed', 'abandoned', 'refused']);
  const percentiles = /** @type {const} */ (['p99', 'p95', 'p50']);
  const key = (/** @type {typeof percentiles[number]} */ name) => h('div.small.key',
    h('svg', { viewBox: '0 0 18 6', 'aria-hidden': true }, h(`path.${name}`, { d: 'M0 3H18' })), `${name} `, h('span.strong', latency(now[name])));
  const errors = chosenTime() === null ? Object.entries(service.errors).sort((a, b) => b[1] - a[1]) : [];
  return [
    chartRow(calls, area(series.rate, `${calls} per second`, (rate) => `${number(rate)}/s`),
      h('b', number(now.rate)), h('span.muted', '/s'), isStream(service) && h('div.small.muted', `${service.open} open`)),
    chartRow(['Not served', now.failed + now.refused > 0 && errors.length > 0 && h('div.small.muted', errors[0][0])],
      plot([{ style: 'bars', values: unsuccessfulShares(series) }], { height: 56, label: 'Share of calls not served', format: percent, minScale: 0.01 }),
      h('b', tone(now.grade), percent(now.unsuccessful)), h('div.small.muted', results.filter((result) => now[result] > 0).join(', '))),
    isStream(service) && chartRow('Bytes', area(series.bytes, 'Bytes per second', throughput), h('b', throughput(now.bytes))),
    service.protocol !== 'udp' && chartRow(times,
      plot(percentiles.map((style) => ({ style, values: series[style] })), { height: 84, label: `${times} p50, p95, p99`, format: latency, minScale: 0.01 }),
      percentiles.map(key)),
  ];
}

/**
 * @param {Endpoint} endpoint
 * @param {boolean} hasRequests Connections are counted only if they have a limit.
 */
function endpointLane(endpoint, hasRequests) {
  const isReady = !isFaulty(endpoint);
  const detail = [endpoint.instance, endpoint.port && `port ${endpoint.port}`].filter(Boolean).join(', ');
  const start = isReady ? 100 : position(endpoint.since ?? state.page.mesh.now);
  const reason = isReady ? '' : endpointState(endpoint) + (endpoint.since ? `, since ${clock(endpoint.since)}` : '');
  const isLate = start > MAX_LABELLED_START;
  const load = endpoint.limit ? `${endpoint.in_flight} of ${endpoint.limit}` : hasRequests && `${endpoint.in_flight} open`;
  return chartRow(
    [glyph(endpoint.state, endpoint.state), ' ',
      h('a.link', { href: link('members', { q: endpoint.node }), title: endpoint.address }, `host ${endpoint.node}`),
      endpoint.version && [' ', h('span.chip', { title: 'version' }, endpoint.version)],
      detail && h('span.endpoint-name.small.muted', detail),
      h('span.narrow-only.muted', ` ${reason}`)],
    h('div.lane', timePointer, marks(),
      start > 0 && h('i.before', { style: `width: calc(${start}% - 1px)` }, isLate && reason),
      !isReady && h('i', { class: endpoint.state, style: `left: ${start}%; right: 0`, title: reason }, !isLate && reason)),
    h('span.small.muted', { title: 'requests in flight, and the concurrency limit' }, ['down', 'standby'].includes(endpoint.state) ? endpoint.state : load));
}

/**
 * @param {Page} page
 * @param {string} filter
 */
export function membersView({ members, matches, mesh, zones: hosts }, filter) {
  const columns = ['Host', 'State', 'Version', 'Services.optional', 'Load', 'Response.number.optional', 'Certificate ends.number'];
  const zones = [...new Set(members.map((member) => member.zone))];
  const rows = zones.map((zone) => [
    zones.join() && h('tr.group', { key: zone }, h('td', { colspan: columns.length }, `${zone ? `Zone ${zone}` : 'No zone'}, ${count(hosts[zone], 'host')}`)),
    members.filter((member) => member.zone === zone).map(memberRow),
  ]);
  const summary = filter ? `${matches} of ${mesh.members} match` : `${mesh.members - mesh.missing.length} of ${mesh.members} responded`;
  const header = [
    h('span.muted', summary, matches > members.length && '; those that need attention, and 10 more for each zone'),
    filter && h('a.link.end', { href: link('members') }, 'Show all'),
  ];
  const reason = `None of ${count(mesh.members, 'member')} has “${filter}” as name, zone, version or state.`;
  return panel('Members', header, members.length > 0 ? table(columns, rows) : note(reason));
}

/** @param {Member} member */
function memberRow(member) {
  const { now, version } = state.page.mesh;
  const [isDown, isGone] = [member.state === 'down', ['down', 'left'].includes(member.state)];
  const order = member.version ? member.version.localeCompare(version, 'en', { numeric: true }) : 0;
  const [left, load] = [member.certificate - now, Math.round(member.load * 100)];
  const title = [h('span.strong', member.name), h('span.muted.mono.optional', ` ${member.address}`)];
  return linkRow(link('logs', { node: member.name }), title,
    h('td', glyph(isDown ? 'down' : member.reason ? 'degraded' : 'ready'), ' ',
      h('span', { class: isDown && 'bad' }, member.state, isGone && ` since ${minute(member.since)}`), member.reason && h('span.muted', `: ${member.reason}`)),
    h('td', { class: order < 0 && 'warn' }, member.version, order !== 0 && (order < 0 ? ' (older)' : ' (newer)')),
    h('td.optional', member.services.map((name) => [h('a.chip', { href: serviceLink(name) }, short(name)), ' '])),
    h('td.unbroken', isGone ? NONE : [h('span.meter.optional', h('i', { style: `width: ${load}%` })), `${load} %`]),
    h('td.number.optional', latency(member.response)),
    h('td.number', member.reason.includes('certificate') && tone('degraded'), !member.certificate ? NONE : left > 0 ? `in ${duration(left)}` : 'expired'));
}
