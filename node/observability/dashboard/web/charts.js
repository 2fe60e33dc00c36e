// The time axis that all charts share, the charts, and the figures of one moment.

import { h, widthOf } from './dom.js';
import { clock, minute, short, stepText, unixSeconds } from './format.js';
import { setState, state } from './state.js';

/** @import { Series, Severity, Traffic, Unsuccessful } from './api.js' */
/**
 * Rates are per second. `refused` includes quotas, and `unsuccessful` is the share of all calls that were not served.
 * @typedef {Record<Exclude<keyof Series, 'over_quota' | 'timed_out'>, number> & { unsuccessful: number, grade: Severity }} Figures
 */
/**
 * @typedef {object} Line
 * @property {'area' | 'bars' | 'p50' | 'p95' | 'p99' | 'outline'} style
 * @property {number[]} values
 * @property {boolean} [isShare] The full height is 100 %, whatever the scale of the other lines.
 */

/** Shares of failed calls from which traffic is degraded, and failing. */
const DEGRADED_SHARE = 0.001;
export const FAILING_SHARE = 0.01;
/** Period of all figures, and minimum length of the axis, in seconds. */
const MOMENT = 30;
const MIN_AXIS = 60;
/** Few failures must stay visible. In percent of the height. */
const MIN_BAR_HEIGHT = 6;
/** Estimated width of a character of a flag, in pixels. */
const CHARACTER_WIDTH = 6.4;

/** The worst problem that is not over. */
export function mainProblem() {
  return state.page.problems.find((problem) => problem.severity !== 'ok');
}

/** The first step of the main problem, which all charts mark. */
export function fault() {
  const problem = mainProblem();
  const step = problem?.steps[0];
  return problem && step && { at: step.at, text: stepText(problem, step.text), tone: problem.severity === 'degraded' ? 'warn' : 'bad' };
}

/** Start and end of the axis. In a mesh whose traffic has just begun, the axis begins with that traffic. */
export function timeRange() {
  const { axis, total, mesh } = state.page;
  const first = total.series.rate.findIndex((rate) => rate > 0);
  const traffic = first < 0 && total.rate > 0 ? mesh.now : axis.start + first * axis.step;
  return { start: Math.max(axis.start, Math.min(traffic, mesh.now - MIN_AXIS)), end: mesh.now };
}

/** The moment that the user has chosen; null for now. */
export function chosenTime() {
  return state.hoveredTime ?? state.pinnedTime;
}

/**
 * Position on the axis, in percent.
 * @param {number} time
 */
export function position(time, { start, end } = timeRange()) {
  return Math.round(Math.max(0, Math.min(1, (time - start) / (end - start))) * 10_000) / 100;
}

/**
 * The figures of the 30 s before the chosen moment, or before now.
 * @param {Traffic} traffic
 * @returns {Figures}
 */
export function figures(traffic) {
  const { axis, mesh } = state.page;
  const time = chosenTime();
  const end = Math.max(1, Math.min(axis.points, Math.ceil(((time ?? 0) - axis.start) / axis.step)));
  /** @type {(name: keyof Series, now: number | null, points?: number) => number} */
  const value = (name, now, points = Math.ceil(MOMENT / axis.step)) => {
    if (time === null) return now ?? 0;
    const values = traffic.series[name].slice(Math.max(0, end - points), end);
    return values.reduce((sum, one) => sum + one, 0) / values.length;
  };
  const rate = value('rate', traffic.rate);
  const perSecond = (/** @type {Unsuccessful} */ name) => value(name, traffic[name] / mesh.seconds);
  const failed = perSecond('failed');
  const abandoned = perSecond('abandoned');
  const refused = perSecond('refused') + perSecond('over_quota');
  // Clients that leave early do not make a service look bad.
  const failedShare = shareOf(failed + perSecond('timed_out'), rate);
  return {
    rate,
    failed,
    abandoned,
    refused,
    unsuccessful: shareOf(failed + abandoned + refused, rate),
    retries: value('retries', traffic.retries / mesh.seconds),
    bytes: value('bytes', traffic.bytes_per_second),
    // Each point has the percentiles of the 30 s that end with it.
    p50: value('p50', traffic.p50, 1),
    p95: value('p95', traffic.p95, 1),
    p99: value('p99', traffic.p99, 1),
    grade: failedShare >= FAILING_SHARE ? 'failing' : refused > 0 ? 'refused' : failedShare >= DEGRADED_SHARE ? 'degraded' : 'ok',
  };
}

/**
 * A connection can fail in a later period than that in which it began, so `part` may exceed `all`.
 * @param {number} part
 * @param {number} all
 */
function shareOf(part, all) {
  return part && part / Math.max(part, all);
}

/**
 * Whether the traffic has bytes and connections, and no requests.
 * @param {Traffic} traffic
 */
export function isStream(traffic) {
  return traffic.protocol === 'tcp' || traffic.protocol === 'udp';
}

/**
 * The share of calls that were not served, for each point.
 * @param {Series} series
 */
export function unsuccessfulShares({ rate, failed, abandoned, refused, over_quota: overQuota }) {
  return rate.map((all, index) => shareOf(failed[index] + abandoned[index] + refused[index] + overQuota[index], all));
}

/**
 * The volume of traffic as an area, and the share of unsuccessful calls as bars.
 * @param {Traffic} traffic
 * @returns {Line[]}
 */
export function trafficLines(traffic) {
  return [
    { style: 'area', values: isStream(traffic) ? traffic.series.bytes : traffic.series.rate },
    { style: 'bars', values: unsuccessfulShares(traffic.series), isShare: true },
  ];
}

/**
 * @param {Line[]} lines
 * @param {{ height: number, label?: string, format?: (value: number) => string, minScale?: number }} options
 *   Without a label it is a sparkline, whose figures stand beside it. `format` labels the top of the scale.
 */
export function plot(lines, { height, label, format, minScale = 0 }) {
  const peak = Math.max(minScale, ...lines.flatMap((line) => (line.isShare ? [] : line.values)));
  const paths = lines.map((line) => {
    const top = line.isShare ? 1 : peak * 1.12 || 1;
    return h(`path.${line.style}`, { d: outline(line, top) });
  });
  const grid = label && h('path.tick', { d: gridTimes().map((time) => `M${position(time)} 0V100`).join('') });
  return h('div.plot', { style: `height: ${height}px`, ...(label ? { role: 'img', 'aria-label': label } : { 'aria-hidden': true }) }, timePointer,
    marks(Boolean(label)),
    h('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': true }, grid, paths),
    format && h('div.peak', format(peak)));
}

/**
 * The SVG path of a line. A bucket in which the fault began is drawn after the fault: an effect must not appear before its cause.
 * @param {Line} line
 * @param {number} top
 */
function outline({ style, values }, top) {
  const { axis } = state.page;
  const range = timeRange();
  const faultTime = fault()?.at ?? 0;
  const points = values.map((value, index) => {
    const start = axis.start + index * axis.step;
    const end = start + axis.step;
    const isSplit = faultTime >= start && faultTime < end && !(style === 'bars' && values[index - 1]);
    return { value, end, isSplit, left: position(isSplit ? faultTime : start, range), right: position(end, range), y: (100 - (value / top) * 100).toFixed(1) };
  }).filter((point) => point.end > range.start);
  if (style === 'bars') {
    // As with lines, the last value stands for the bucket that is not complete yet.
    const open = points.slice(-1).map((last) => ({ ...last, left: last.right, right: 100 }));
    const bars = [...points, ...open].filter((point) => point.value > 0);
    return bars.map(({ left, right, y }) =>
      `M${left} 100V${Math.min(Number(y), 100 - MIN_BAR_HEIGHT)}H${right - Math.min(0.4, (right - left) / 4)}V100z`).join('');
  }
  // A bucket without requests has no latency.
  const hasGaps = style.startsWith('p');
  const path = points.map(({ value, left, right, y, isSplit }, index) => {
    if (hasGaps && !value) return '';
    const begins = index === 0 || (hasGaps && !points[index - 1].value);
    return `${begins ? `M${left} ${y}` : isSplit ? `H${left}` : ''}L${right} ${y}${index === points.length - 1 ? 'H100' : ''}`;
  }).join('');
  return style === 'area' && path ? `${path}V100H0z` : path;
}

/** @param {MouseEvent} event */
function timeAt(event) {
  const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
  const { start, end } = timeRange();
  return start + Math.max(0, Math.min(1, (event.clientX - box.left) / box.width)) * (end - start);
}

/** Attributes with which the pointer chooses a moment in an element that is as wide as the axis. */
export const timePointer = {
  onpointermove: (/** @type {PointerEvent} */ event) => setState({ hoveredTime: timeAt(event) }),
  onpointerleave: () => setState({ hoveredTime: null }),
  onclick: (/** @type {MouseEvent} */ event) => setState({ pinnedTime: timeAt(event) }),
};

/** The events on the axis, newest first, without the one that the fault marker already shows. */
function events() {
  const [{ start }, faultTime] = [timeRange(), fault()?.at ?? 0];
  const all = state.page.events.map((event) => ({ at: unixSeconds(event.time), text: short(event.text), tone: 'change' }));
  return all.filter((event) => event.at >= start && Math.abs(event.at - faultTime) > 2);
}

/** The fault, the time since it, the cursor, and optionally the other events. */
export function marks(includesEvents = true) {
  const [main, time] = [fault(), chosenTime()];
  const left = (/** @type {number} */ at) => ({ style: `left: ${position(at)}%` });
  return [
    main && h('div.since', { class: main.tone }, left(main.at)),
    includesEvents && events().map((event) => h('div.mark.change', left(event.at))),
    time !== null && h('div.cursor', { class: state.pinnedTime === time && 'pinned' }, left(time)),
  ];
}

/** The labels of the fault and of as many events as fit. */
export function flags() {
  const [width, main, { start }] = [widthOf('flags'), fault(), timeRange()];
  /** @type {[number, number][]} */
  const taken = [];
  const labels = [...(main ? [main] : []), ...events()].map((event) => {
    const text = `${event.at < start ? '← ' : ''}${minute(event.at)} ${event.text}`;
    const [x, length] = [(position(event.at) / 100) * width, 12 + text.length * CHARACTER_WIDTH];
    const pointsLeft = x + length > width && x > width / 2;
    const [from, to] = pointsLeft ? [x - length, x] : [x, x + length];
    if (taken.some((other) => other[0] < to + 8 && other[1] > from - 8)) return null;
    taken.push([from, to]);
    const style = pointsLeft ? `right: ${width - x}px; max-width: ${x}px` : `left: ${x}px; max-width: ${width - x}px`;
    return h('div.flag', { class: `${event.tone} ${pointsLeft ? 'left' : ''}`, style, title: `${clock(event.at)} ${event.text}` }, text);
  });
  return h('div.flags', { id: 'flags' }, labels);
}

function gridTimes() {
  const { start, end } = timeRange();
  const maxLabels = innerWidth < 640 ? 5 : 6;
  const step = [15, 30, 60, 120, 300, 600].find((seconds) => (end - start) / seconds <= maxLabels + 0.2) ?? 1200;
  const first = Math.ceil(start / step) * step;
  return Array.from({ length: Math.floor((end - first) / step) + 1 }, (_, index) => first + index * step);
}

/** The labels of the axis, and the time under the pointer. */
export function axisLabels() {
  const [times, chosen] = [gridTimes(), chosenTime()];
  const format = times.some((time) => time % 60 !== 0) ? clock : minute;
  const labelled = times.filter((time) => position(time) > 3 && position(time) < (innerWidth < 640 ? 84 : 94));
  return h('div.axis', { 'aria-hidden': true },
    labelled.map((time) => h('span', { style: `left: ${position(time)}%` }, format(time))),
    h('span.now', 'now'),
    chosen !== null && h('span.chosen', { style: `left: ${position(chosen)}%` }, clock(chosen)));
}
