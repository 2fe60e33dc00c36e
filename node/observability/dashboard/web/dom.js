// Describes elements, and changes the document only where it differs from the description.
// Elements that stay keep their focus, text selection, scroll position and hover. All text becomes text nodes.

/** @typedef {string | number | boolean | null | undefined | ((event: any) => unknown)} AttributeValue */
/** @typedef {Record<string, AttributeValue>} Attributes `key` identifies an element among its siblings. */
/** @typedef {Description | string | number | false | null | undefined | Children} Child */
/** @typedef {{ [index: number]: Child, length: number }} Children */

const SVG_TAGS = new Set(['svg', 'g', 'path', 'circle', 'rect', 'animateMotion']);
/** Control characters except tab and line feed, and the characters that change the direction of text. */
const INVISIBLE = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu;

export class Description {
  /** @type {Attributes} */
  attributes = {};
  /** @type {(Description | string)[]} */
  children = [];

  /** @param {string} selector */
  constructor(selector) {
    this.selector = selector;
  }

  /** @param {Child | Attributes} part */
  add(part) {
    if (Array.isArray(part)) part.forEach((child) => this.add(child));
    else if (part instanceof Description) this.children.push(part);
    else if (typeof part === 'string' || typeof part === 'number') this.children.push(visible(String(part)));
    else Object.assign(this.attributes, part);
  }
}

/**
 * Describes an element.
 * @param {string} selector Tag and fixed classes, such as `td.number`.
 * @param {...(Child | Attributes)} parts
 */
export function h(selector, ...parts) {
  const description = new Description(selector);
  parts.forEach((part) => description.add(part));
  const classes = [...selector.split('.').slice(1), description.attributes.class].filter(Boolean);
  description.attributes.class = classes.join(' ') || null;
  return description;
}

/**
 * Replaces control characters with their symbols, such as ␛.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(INVISIBLE, (character) => {
    const code = character.charCodeAt(0);
    return code < 0x20 ? String.fromCharCode(0x2400 + code) : `\\u{${code.toString(16)}}`;
  });
}

/** @type {WeakMap<Node, { key: string, attributes: Attributes }>} */
const rendered = new WeakMap();

/**
 * Makes the children of an element equal to their descriptions.
 * @param {Element} parent
 * @param {(Description | string)[]} children
 */
export function patch(parent, children) {
  const unused = new Map([...parent.childNodes].map((node) => [rendered.get(node)?.key, node]));
  /** @type {Map<string, number>} */
  const counts = new Map();
  const nodes = children.map((child) => {
    const kind = typeof child === 'string' ? '' : `${child.selector} ${child.attributes.key ?? ''}`;
    counts.set(kind, (counts.get(kind) ?? 0) + 1);
    const key = `${counts.get(kind)} ${kind}`;
    const node = unused.get(key) ?? create(child);
    unused.delete(key);
    update(node, child, key);
    return node;
  });
  unused.forEach((node) => node.remove());
  if (nodes.every((node, index) => parent.childNodes[index] === node)) return;

  // A move would take the focus or the selection from this node, so the others move around it.
  const selection = getSelection();
  const inUse = selection?.isCollapsed === false ? selection.anchorNode : document.activeElement;
  const fixed = nodes.find((node) => node.contains(inUse));
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next || node === fixed) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {Description | string} child */
function create(child) {
  if (typeof child === 'string') return document.createTextNode(child);
  const [tag] = child.selector.split('.');
  return SVG_TAGS.has(tag) ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
}

/**
 * @param {Node} node
 * @param {Description | string} child
 * @param {string} key
 */
function update(node, child, key) {
  const before = rendered.get(node)?.attributes ?? {};
  rendered.set(node, { key, attributes: typeof child === 'string' ? {} : child.attributes });
  if (typeof child === 'string') {
    if (node.nodeValue !== child) node.nodeValue = child;
    return;
  }
  const element = /** @type {HTMLElement} */ (node);
  // Children first: the value of a select needs its options.
  patch(element, child.children);
  for (const name of Object.keys({ ...before, ...child.attributes })) {
    if (name !== 'key' && before[name] !== child.attributes[name]) setAttribute(element, name, child.attributes[name]);
  }
}

/**
 * @param {HTMLElement} element
 * @param {string} name
 * @param {AttributeValue} value
 */
function setAttribute(element, name, value) {
  if (name.startsWith('on') || name === 'value') Reflect.set(element, name, value ?? null);
  else if (value === null || value === undefined) element.removeAttribute(name);
  // The content security policy forbids the attribute, but not the property.
  else if (name === 'style') element.style.cssText = String(value);
  // Some links come from the API. None leaves the page.
  else if (name === 'href') element.setAttribute(name, String(value).startsWith('#/') ? String(value) : '#/');
  else element.setAttribute(name, visible(String(value)));
}

/** @type {Map<string, number>} */
const widths = new Map();

/**
 * The width of an element in pixels after the last update; 0 before its first.
 * @param {string} id
 */
export function widthOf(id) {
  if (!widths.has(id)) widths.set(id, 0);
  return widths.get(id) ?? 0;
}

/** Measures the elements of `widthOf`. Returns whether a width has changed. */
export function measure() {
  const before = [...widths.values()].join();
  widths.forEach((width, id) => widths.set(id, document.getElementById(id)?.clientWidth ?? width));
  return before !== [...widths.values()].join();
}
