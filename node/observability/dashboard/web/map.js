// The view Map: which service calls which, and where calls fail.

import { chosenTime, figures, isStream, plot, trafficLines } from './charts.js';
import { h, widthOf } from './dom.js';
import { callerName, clock, count, latency, minute, number, percent, sentence, short } from './format.js';
import { layOut } from './layout.js';
import { endpointState, isFaulty, problemOf, serviceGrade } from './services.js';
import { go, link, linkWith, route, serviceLink, setState, state } from './state.js';
import { SEVERITIES, callId, callTable, callTitle, glyph, missingNames, note, outcome, panel, tone, volume } from './widgets.js';

/** @import { Call, Gateway, MeshLink, Page, Service } from './api.js' */
/** @import { Child } from './dom.js' */
/** @import { Layout } from './layout.js' */

/** The limit of node/observability/dashboard/src/page.rs. */
const MAX_DRAWN = 60;
/** With more calls, nothing moves. */
const MAX_ANIMATED_CALLS = 80;
/** Time in which a dot moves from one layer to the next, in seconds. */
const DOT_SECONDS = 2.6;
/** Narrower nodes show one figure instead of two. In pixels. */
const MIN_FULL_NODE_WIDTH = 132;
/** @type {Record<string, [number, number] | undefined>} */
const ARROWS = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };

/** @type {{ key: string, layout: Layout } | undefined} */
let cached;

/**
 * @param {Page} page
 * @param {string} filter The search text of `page`.
 */
export function mapView(page, filter) {
  const isDrawn = page.mesh.calls > 0 && page.matches > 0 && page.matches <= MAX_DRAWN && (page.calls.length > 0 || filter !== '');
  const matches = filter.startsWith('.') ? `in namespace ${filter.slice(1)}` : 'with direct neighbors';
  const all = count(page.mesh.services, 'service');
  const summary = filter ? `${page.services.length || page.matches} of ${all}, ${matches}` : all;
  const header = [
    h('span.muted', summary, isDrawn && !filter && ', callers first; latency is p99'),
    filter && h('a.link.end', { href: link('map') }, 'Clear filter'),
  ];
  return h('div.columns.map-view',
    panel('Map', header, isDrawn ? [h('div.stage', { id: 'stage' }, graph(page, filter)), legend()] : undrawn(page, filter)),
    h('section.panel.side', { 'aria-label': 'Details' }, details(page) ?? [problemList(page), linkList(page.links)]),
    page.calls.length > 0 && panel('Calls', h('span.end', 'worst first'), callTable(page.calls, 'Call', (call) => linkWith({ sel: callId(call) }))));
}

/**
 * Filters for a map with too many services, or the reason why it is empty.
 * @param {Page} page
 * @param {string} filter
 */
function undrawn(page, filter) {
  const { mesh } = page;
  if (filter && page.matches === 0) {
    return h('div.reasons', h('h3', filter === 'failing' ? 'No service fails now' : `No service matches “${filter}”`),
      h('p.muted', 'A filter is part of a name, ', h('code', '.NAMESPACE'), ', ', h('code', 'host:NAME'), ' or ', h('code', 'failing'), '.'),
      h('div.actions', h('a.button', { href: link('map') }, 'Clear the filter')));
  }
  /** @type {(q: string, title: string, text: string, fails: boolean) => Child} */
  const tile = (q, title, text, fails) =>
    h('a.tile.item', { key: q, href: link('map', { q }) }, h('b', fails && [glyph('failing'), ' '], title), h('small', text));
  if (mesh.calls > 0 && page.matches > MAX_DRAWN) {
    return h('div.body',
      h('p.lead', h('span.strong', `${count(Math.min(page.matches, mesh.services), 'service')} match; up to ${MAX_DRAWN} are drawn. `),
        'Type a name, or start here:'),
      h('div.tiles',
        mesh.failing_calls > 0 && tile('failing', 'Failing now', `${count(mesh.failing_calls, 'call')}, with both ends`, true),
        page.namespaces.map(({ name, services, failing }) =>
          tile(`.${name}`, name, count(services, 'service') + (failing ? `, ${failing} failing` : ''), failing > 0))));
  }
  /** @type {(isFine: boolean, text: string, hint?: Child) => Child} */
  const check = (isFine, text, hint) =>
    h('li', isFine ? glyph('ok', 'in order') : glyph('degraded', 'needs attention'), h('div', text, !isFine && hint && h('p', hint)));
  const example = page.services.find((service) => !isStream(service))?.name ?? 'SERVICE';
  const responding = `${mesh.members - mesh.missing.length} of ${count(mesh.members, 'member')} responded`;
  return h('div.reasons', h('h3', 'The map is empty: no calls in this time range'), h('p.muted', 'This node checked:'), h('ul',
    check(mesh.missing.length === 0, responding, `Missing: ${missingNames(mesh.missing)}`),
    check(mesh.services > 0, `${count(mesh.services, 'service')} registered`, ['Add a ', h('code', '[[service]]'), ' to the configuration of an agent.']),
    mesh.captured !== null && check(mesh.captured,
      mesh.captured ? `Service names resolve on host ${mesh.node}` : `Service names do not resolve on host ${mesh.node}, so its programs cannot call them`,
      h('code', 'sudo starling capture install')),
    mesh.calls > 0
      ? check(false, 'The last hour has older calls', h('button.button', { onclick: () => setState({ range: 3600 }) }, 'Show 1 h'))
      : check(false, 'No program has called a service through the mesh in the last hour', h('code', `curl http://${example}.mesh/`))),
  h('p.muted', 'Calls bypass the mesh unless they use the capture, the proxy or a listener. ', h('code', 'starling check'), ' tests this host.'));
}

/**
 * @param {Page} page
 * @param {string} filter
 */
function graph(page, filter) {
  const width = widthOf('stage');
  if (!width) return null;
  const services = new Map(page.services.map((service) => [service.name, service]));
  const calls = page.calls.toSorted((a, b) => callId(a).localeCompare(callId(b)));
  const severity = (/** @type {string} */ name) => SEVERITIES.indexOf(problemOf(name)?.severity ?? 'ok');
  const names = [...new Set([...services.keys(), ...calls.flatMap((call) => [call.source, call.destination])])];
  names.sort((a, b) => severity(b) - severity(a) || a.localeCompare(b));
  const key = JSON.stringify([width, names, calls.map(callId)]);
  if (cached?.key !== key) cached = { key, layout: layOut(names, calls, width) };
  const { layout } = cached;

  const selected = route().parameters.sel ?? '';
  const focused = names.includes(state.highlighted) ? state.highlighted : '';
  const isRelated = (/** @type {Call} */ call) => !focused || call.source === focused || call.destination === focused;
  const related = new Set([focused, ...calls.filter(isRelated).flatMap((call) => [call.source, call.destination])]);
  const tabStop = focused || (names.includes(selected) ? selected : names[0]);
  const maxRate = Math.max(1, ...calls.map((call) => figures(call).rate));
  const moves = calls.length <= MAX_ANIMATED_CALLS && !state.isPaused && !matchMedia('(prefers-reduced-motion: reduce)').matches;
  const edges = calls.map((call, index) => {
    const isChosen = [state.highlighted, selected].includes(callId(call));
    const differs = outcome(call) !== outcome(services.get(call.destination) ?? call);
    return edge(call, layout.curves[index], { maxRate, moves, isChosen, differs, isDimmed: !isRelated(call), phase: index * 0.29 });
  });
  const nodes = [...layout.centers].map(([name, [x, y]]) => {
    const service = services.get(name);
    const grade = service ? serviceGrade(service) : 'ok';
    const outgoing = calls.filter((call) => call.source === name);
    const meshLink = page.links.find((one) => name.includes('.') && name.endsWith(`-at-${one.name}`));
    const localTitle = service ? short(name, filter.startsWith('.') ? filter.slice(1) : undefined) : callerName(outgoing[0] ?? { source: name });
    const title = meshLink && !layout.isDense ? short(name.slice(0, name.lastIndexOf('-at-')), 'default') : localTitle;
    const [highlight, release] = [() => setState({ highlighted: name }), () => setState({ highlighted: '' })];
    return h('a.node', {
      key: name,
      class: [grade, !service && 'outside', meshLink && 'foreign', layout.isDense && 'dense', focused && !related.has(name) && 'dim'].filter(Boolean).join(' '),
      style: `left: ${x - layout.nodeWidth / 2}px; top: ${y - layout.nodeHeight / 2}px; width: ${layout.nodeWidth}px; height: ${layout.nodeHeight}px`,
      href: service && selected === name ? serviceLink(name) : linkWith({ sel: name }),
      title: name,
      tabindex: name === tabStop ? 0 : -1,
      'aria-current': selected === name || null,
      onpointerenter: highlight,
      onfocus: highlight,
      onpointerleave: release,
      onblur: release,
    }, service ? serviceNode(service, title, layout) : callerNode(title, outgoing),
    meshLink && h('span.mesh-link', linkGlyph(meshLink), ` link ${meshLink.name}`, meshLink.state !== 'up' && `: ${meshLink.state}`));
  });
  const label = `Graph of ${count(names.length, 'service')}. Arrow keys move, Enter opens. The table Calls has the same data.`;
  return h('div.map', { style: `width: ${layout.width}px; height: ${layout.height}px`, role: 'group', 'aria-label': label, onkeydown: moveFocus },
    h('svg', { 'aria-hidden': true }, edges.map((one) => one.line)), edges.map((one) => one.label), nodes);
}

/**
 * @param {Service} service
 * @param {string} title
 * @param {Layout} layout
 */
function serviceNode(service, title, { nodeWidth, isDense }) {
  const [{ rate, bytes, p99, grade: callGrade }, grade] = [figures(service), serviceGrade(service)];
  const faulty = service.endpoints.filter((endpoint) => isFaulty(endpoint) && (endpoint.since ?? 0) <= (chosenTime() ?? Infinity));
  const isCalled = rate > 0 || bytes > 0 || service.open > 0;
  const isSlow = callGrade === 'ok' && problemOf(service.name)?.effect.includes('slow');
  const usual = isStream(service) && !isSlow ? `${service.open} open` : latency(p99);
  const isWide = callGrade !== 'ok' && outcome(service).endsWith('abandoned');
  const hasOneFigure = isDense || isWide || (nodeWidth < MIN_FULL_NODE_WIDTH && (callGrade !== 'ok' || isStream(service)));
  return [
    h('b', grade !== 'ok' && glyph(grade, grade), h('span.name', title),
      h('em', faulty.slice(0, 3).map((endpoint) => glyph(endpoint.state, `endpoint on host ${endpoint.name}: ${endpoint.state}`)))),
    h('small', isCalled
      ? [!hasOneFigure && h('span', volume(service)), h('span', tone(isSlow ? grade : callGrade), callGrade === 'ok' ? usual : outcome(service, ' fail'))]
      : 'not called'),
  ];
}

/**
 * A caller that is not a registered service.
 * @param {string} title
 * @param {Call[]} calls
 */
function callerNode(title, calls) {
  const rate = calls.reduce((sum, call) => sum + figures(call).rate, 0);
  const kind = calls.some((call) => call.ingress) ? 'ingress' : 'client';
  return [h('b', h('span.name', title)), calls.length > 0 && h('small', h('span', `${number(rate)}/s`), h('span', kind))];
}

/**
 * @param {Call} call
 * @param {Layout['curves'][number]} curve
 * @param {Record<'moves' | 'isChosen' | 'differs' | 'isDimmed', boolean> & Record<'maxRate' | 'phase', number>} options
 */
function edge(call, { path, middle: [x, y], segments }, { maxRate, moves, isChosen, differs, isDimmed, phase }) {
  const { rate, bytes, refused, grade, p99 } = figures(call);
  const [key, isBlocked, dim] = [callId(call), refused > rate / 2, isDimmed ? 'dim' : ''];
  const seconds = DOT_SECONDS * segments;
  const motion = (/** @type {number} */ offset) =>
    h('animateMotion', { path, dur: `${seconds}s`, begin: `${-(phase + offset) * seconds}s`, repeatCount: 'indefinite' });
  const dots = !moves || isBlocked || !(rate || bytes) ? [] : [0, 0.5, 0.25].slice(0, rate > 100 ? 3 : rate > 10 ? 2 : 1);
  const line = h('g', { key, class: dim },
    h('path.edge', {
      d: path,
      class: `${grade} ${isBlocked || !call.encrypted ? 'dashed' : ''} ${isChosen ? 'chosen' : ''}`,
      'stroke-width': (1.5 + (isBlocked ? 0 : 5 * Math.sqrt(rate / maxRate))).toFixed(1),
    }),
    dots.map((offset) => h('circle.dot', { r: 2.3 }, motion(offset))),
    dots.length > 0 && grade === 'failing' && h('rect.dot.failed', { x: -3.5, y: -3.5, width: 7, height: 7 }, motion(0.75)),
    h('path.hit', {
      d: path,
      onpointerenter: () => setState({ highlighted: key }),
      onpointerleave: () => setState({ highlighted: '' }),
      onclick: () => go(linkWith({ sel: key })),
    }));
  const content = [
    grade === 'refused' && glyph('refused'),
    !call.encrypted && glyph('plaintext'),
    isChosen && `${volume(call)}, ${outcome(call, ' fail')}${p99 ? `, p99 ${latency(p99)}` : ''}`,
    // Only a figure that the called node does not show.
    !isChosen && differs && ['failing', 'degraded'].includes(grade) && outcome(call),
  ].filter(Boolean);
  const attributes = { key, class: `${grade} ${dim} ${isChosen ? 'chosen' : ''}`, style: `left: ${x}px; top: ${y}px`, 'aria-hidden': true };
  return { line, label: content.length > 0 && h('div.edge-label', attributes, content) };
}

/**
 * Moves the focus to the nearest node in the direction of an arrow key.
 * @param {KeyboardEvent & { target: HTMLElement, currentTarget: HTMLElement }} event
 */
function moveFocus(event) {
  const direction = ARROWS[event.key];
  if (!direction || event.altKey) return;
  event.preventDefault();
  const candidates = [...event.currentTarget.querySelectorAll('a')].map((node) => {
    const [x, y] = [node.offsetLeft - event.target.offsetLeft, node.offsetTop - event.target.offsetTop];
    const ahead = x * direction[0] + y * direction[1];
    return { node, ahead, distance: ahead + 2 * Math.abs(x * direction[1] + y * direction[0]) };
  });
  candidates.filter(({ ahead }) => ahead > 4).sort((a, b) => a.distance - b.distance)[0]?.node.focus();
}

function legend() {
  const line = (/** @type {number} */ width, style = '') =>
    h('svg', { viewBox: '0 0 30 10', 'aria-hidden': true }, h('path.edge', { class: style, d: 'M0 5H30', 'stroke-width': width }));
  return h('div.legend',
    h('span', line(2), line(6), 'requests/s'),
    h('span', line(4, 'degraded'), `${percent(0.001)} fail`),
    h('span', line(4, 'failing'), '1 % fail'),
    h('span', line(2.5, 'dashed'), glyph('plaintext'), ' not encrypted'),
    h('span', line(2.5, 'refused dashed'), glyph('refused'), ' refused'),
    h('span', glyph('limit'), ' endpoint at its limit'),
    h('span', glyph('down'), ' endpoint down'));
}

/**
 * The selected service or call.
 * @param {Page} page
 */
function details(page) {
  const selected = route().parameters.sel;
  const service = page.services.find((one) => one.name === selected);
  // A caller that is not a service has no figures but those of its calls.
  const call = service ? undefined : page.calls.find((one) => callId(one) === selected || one.source === selected);
  const traffic = service ?? call;
  if (!traffic) return null;
  const name = service?.name ?? call?.destination ?? '';
  const [problem, now] = [problemOf(name), figures(traffic)];
  const facts = [
    ['Rate', volume(traffic)],
    ['Failed', outcome(traffic)],
    ...(isStream(traffic)
      ? [['New connections', `${number(now.rate)}/s`], ['Open connections', traffic.open]]
      : [['p50', latency(now.p50)], ['p95', latency(now.p95)], ['p99', latency(now.p99)]]),
    ['Retries', `${number(now.retries)}/s`],
    ...(call ? [['Encrypted', call.encrypted ? 'mutual TLS 1.3' : 'only between nodes'], ['Identity', call.identity]] : []),
  ];
  return [
    h('header', h('h2', call ? callTitle(call) : short(name)), h('a.link.end', { href: linkWith({ sel: '' }) }, 'Close ', h('kbd', 'Esc'))),
    h('div.body',
      call?.refusals && now.refused > 0 && call.refused >= call.over_quota
        ? h('p.lead', h('a.bad.strong', { href: link('policy') }, `Refused by policy${call.refused_by ? `: ${call.refused_by}` : ''}`))
        : problem && h('p.lead',
          h('span', tone(problem.severity), short(`${problem.subject} ${problem.effect} since ${minute(problem.since)}`)), `: ${short(problem.cause)}.`),
      plot(trafficLines(traffic), { height: 52, label: 'Traffic and share of failures' }),
      h('dl.facts', facts.map(([term, value]) => [h('dt', term), h('dd', value)])),
      service && h('ul.endpoints', service.endpoints.map((endpoint) =>
        h('li', glyph(endpoint.state), ` host ${endpoint.name} `, h('span.muted', endpointState(endpoint))))),
      h('div.actions',
        h('a.button.main', { href: serviceLink(name) }, `Open ${short(name)}`),
        h('a.button', { href: link('traces', { service: name }) }, 'Traces'),
        h('a.button', { href: link('logs', { service: name }) }, 'Logs'))),
  ];
}

/** @param {MeshLink} meshLink */
function linkGlyph({ state: health }) {
  return glyph(health === 'up' ? 'ok' : ['down', 'invalid'].includes(health) ? 'down' : 'degraded');
}

/** @param {MeshLink[]} links */
function linkList(links) {
  /** @type {(services: Gateway['imports'], noun: string) => Child} */
  const ready = (services, noun) => services.length > 0 && `; ${services.filter((one) => !one.problem).length} of ${count(services.length, noun)} ready`;
  const gatewayLine = (/** @type {Gateway} */ { node, peers, rtt, problem, imports, exports }) => h('p', node,
    peers.length > 0 ? [` ↔ ${peers.join(', ')}; ${latency(rtt)}`, ready(imports, 'import'), ready(exports, 'export')] : `: ${problem?.cause}`);
  const items = links.map((one) => h('li', { key: one.name }, linkGlyph(one),
    h('div.line', h('a.strong', { href: link('map', { q: `-at-${one.name}` }) }, one.name), h('span.muted', one.state)),
    one.gateways.length > 0 ? one.gateways.map(gatewayLine) : h('p', one.problem?.cause)));
  return items.length > 0 && [h('header.divided', h('h2', 'Linked meshes')), h('ul.problems', items)];
}

/** @param {Page} page */
function problemList({ problems, mesh }) {
  const items = problems.map((problem) => h('li', { key: `${problem.subject} ${problem.to} ${problem.severity === 'ok' && problem.since}` },
    glyph(problem.severity, problem.severity),
    h('div.line', h('a.strong', { href: problem.to }, short(`${problem.subject} ${problem.effect}`)),
      h('time.muted', { title: `since ${clock(problem.since)}` }, minute(problem.since))),
    h('p', sentence(short(problem.cause)))));
  return [
    h('header', h('h2', 'Needs attention'), mesh.problems > problems.length && h('span.end', `the worst ${problems.length} of ${mesh.problems}`)),
    items.length > 0 ? h('ol.problems', items) : note('Nothing.'),
  ];
}
