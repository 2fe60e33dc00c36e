// Places the services of the map in layers, callers before what they call, and routes the calls between them. Lengths are pixels.

/** @typedef {{ source: string, destination: string }} Edge */
/** @typedef {[number, number]} Point */
/**
 * A service, or a point at which a call passes a layer.
 * @typedef {object} Vertex
 * @property {string} name Empty for a point of a call.
 * @property {number} layer
 * @property {number} across Position within the layer.
 * @property {number} along Position in the direction of the calls.
 * @property {Vertex[]} callers
 * @property {Vertex[]} callees
 */
/** @typedef {{ layers: Vertex[][], chains: Map<Edge, Vertex[]> }} Graph */
/**
 * @typedef {object} Layout
 * @property {Map<string, Point>} centers
 * @property {{ path: string, middle: Point, segments: number }[]} curves In the order of the edges.
 * @property {number} width
 * @property {number} height
 * @property {number} nodeWidth
 * @property {number} nodeHeight
 * @property {boolean} isDense Nodes have one line.
 */

/** Below this width the map runs from top to bottom. */
const MIN_HORIZONTAL_WIDTH = 680;
const MIN_NODE_WIDTH = 104;
const MAX_NODE_WIDTH = 168;
const MIN_LAYER_WIDTH = 150;
/** Layers are at most this far apart. */
const MAX_LAYER_WIDTH = 340;
/** With more vertices in a layer, nodes take one line. */
const MAX_SPACIOUS_VERTICES = 9;
/** Room for a call that passes a layer, and between groups of services. */
const PASSAGE = 14;
const GROUP_GAP = 22;
const MARGIN = 8;
/** Distance of a call that closes a cycle from the straight line. */
const LOOP = 70;

/** @param {number[]} values */
function mean(values) {
  return values.reduce((sum, value) => sum + value, 0) / values.length;
}

/**
 * The services that are connected by calls, in the order of their first names.
 * @param {string[]} names
 * @param {Edge[]} edges
 */
function connectedGroups(names, edges) {
  const groups = new Map(names.map((name) => [name, [name]]));
  for (const { source, destination } of edges) {
    const merged = [...new Set([...(groups.get(source) ?? []), ...(groups.get(destination) ?? [])])].sort();
    merged.forEach((name) => groups.set(name, merged));
  }
  return [...new Set(groups.values())];
}

/**
 * The layer of each service. Calls that close a cycle do not count.
 * @param {string[]} names
 * @param {Edge[]} edges
 * @param {number} capacity Maximum number of services in a layer.
 */
function assignLayers(names, edges, capacity) {
  const callees = (/** @type {string} */ name) => edges.filter((edge) => edge.source === name).map((edge) => edge.destination);
  const roots = names.filter((name) => !edges.some((edge) => edge.destination === name));
  /** Callers before what they call. @type {string[]} */
  const order = [];
  const seen = new Set();
  const visit = (/** @type {string} */ name) => {
    if (seen.has(name)) return;
    seen.add(name);
    callees(name).forEach(visit);
    order.unshift(name);
  };
  [...roots, ...names].forEach(visit);
  const layers = Object.fromEntries(names.map((name) => [name, 0]));
  order.forEach((name, index) => {
    while (order.slice(0, index).filter((other) => layers[other] === layers[name]).length >= capacity) layers[name]++;
    for (const callee of callees(name).filter((other) => order.indexOf(other) > index)) layers[callee] = Math.max(layers[callee], layers[name] + 1);
  });
  for (const root of capacity === Infinity ? roots : []) layers[root] = Math.min(...callees(root).map((callee) => layers[callee])) - 1;
  return layers;
}

/**
 * Builds the layers of a group, each sorted so that few calls cross.
 * @param {string[]} names
 * @param {Edge[]} edges
 * @param {number} capacity
 * @returns {Graph}
 */
function buildGraph(names, edges, capacity) {
  /** @type {Vertex[][]} */
  const layers = [];
  const add = (/** @type {string} */ name, /** @type {number} */ layer) => {
    /** @type {Vertex} */
    const vertex = { name, layer, across: (layers[layer] ??= []).length, along: 0, callers: [], callees: [] };
    layers[layer].push(vertex);
    return vertex;
  };
  const vertices = Object.fromEntries(Object.entries(assignLayers(names, edges, capacity)).map(([name, layer]) => [name, add(name, layer)]));
  const chains = new Map(edges.map((edge) => {
    const [first, last] = [vertices[edge.source], vertices[edge.destination]];
    const passages = Array.from({ length: last.layer - first.layer - 1 }, (_, index) => add('', first.layer + index + 1));
    const chain = [first, ...passages, last];
    for (let index = 1; index < chain.length && first.layer < last.layer; index++) {
      chain[index - 1].callees.push(chain[index]);
      chain[index].callers.push(chain[index - 1]);
    }
    return [edge, chain];
  }));
  for (let sweep = 0; sweep < 15; sweep++) {
    for (const layer of sweep % 2 ? layers.toReversed() : layers) {
      for (const vertex of layer) {
        const neighbors = sweep % 2 ? vertex.callees : vertex.callers;
        if (neighbors.length > 0) vertex.across = mean(neighbors.map((neighbor) => neighbor.across));
      }
      layer.sort((a, b) => a.across - b.across).forEach((vertex, index) => (vertex.across = index));
    }
  }
  return { layers, chains };
}

/**
 * The ascending numbers that are nearest to the given ones (isotonic regression).
 * @param {number[]} values
 */
function nearestAscending(values) {
  /** @type {number[][]} */
  const blocks = [];
  for (const value of values) {
    let block = [value];
    while (blocks.length > 0 && mean(blocks[blocks.length - 1]) > mean(block)) block = block.concat(blocks.pop() ?? []);
    blocks.push(block);
  }
  return blocks.flatMap((block) => block.map(() => mean(block)));
}

/**
 * Moves each vertex near its neighbors, without overlap. Returns the extent of the fullest layer, which no other exceeds.
 * @param {Vertex[][]} layers
 * @param {number} nodeSize
 * @param {number} gap
 */
function spread(layers, nodeSize, gap) {
  const size = (/** @type {Vertex} */ vertex) => (vertex.name ? nodeSize : PASSAGE);
  const packed = layers.map((layer) => {
    let end = -gap;
    const offsets = layer.map((vertex) => (end += gap + size(vertex)) - size(vertex) / 2);
    return { layer, offsets, end };
  });
  const extent = Math.max(...packed.map(({ end }) => end));
  packed.forEach(({ layer, offsets, end }) => layer.forEach((vertex, index) => (vertex.across = offsets[index] + (extent - end) / 2)));
  for (let sweep = 0; sweep < 10; sweep++) {
    for (const { layer, offsets, end } of sweep % 2 ? packed.toReversed() : packed) {
      const wanted = layer.map((vertex) => mean([...vertex.callers, ...vertex.callees].map((neighbor) => neighbor.across)) || vertex.across);
      const shifts = nearestAscending(wanted.map((across, index) => across - offsets[index]));
      layer.forEach((vertex, index) => (vertex.across = offsets[index] + Math.max(0, Math.min(extent - end, shifts[index]))));
    }
  }
  return extent;
}

/**
 * The width of nodes with which each layer fits into one row.
 * @param {Graph[]} graphs
 * @param {number} available
 */
function fittingWidth(graphs, available) {
  return Math.min(MAX_NODE_WIDTH, ...graphs.flatMap((graph) => graph.layers).map((layer) => {
    const services = layer.filter((vertex) => vertex.name).length;
    return Math.floor((available - (layer.length - services) * PASSAGE - (layer.length - 1) * MARGIN) / services);
  }));
}

/**
 * The curve of a call. Calls leave and reach a node side by side.
 * @param {Vertex[]} chain
 * @param {Vertex[][]} chains All chains.
 * @param {Point} size Of a node, along and across.
 * @param {(along: number, across: number) => Point} toPoint
 */
function curve(chain, chains, [length, breadth], toPoint) {
  const port = (/** @type {number} */ end, /** @type {number} */ neighbor) => {
    const siblings = chains.filter((other) => other.at(end) === chain.at(end)).sort((a, b) => (a.at(neighbor)?.across ?? 0) - (b.at(neighbor)?.across ?? 0));
    return (siblings.indexOf(chain) - (siblings.length - 1) / 2) * Math.min(13, (breadth * 0.7) / siblings.length);
  };
  const [first, last] = [chain[0], chain[chain.length - 1]];
  const points = [
    [first.along + length / 2, first.across + port(0, 1)],
    ...chain.slice(1, -1).flatMap(({ along, across }) => [[along - length / 2, across], [along + length / 2, across]]),
    [last.along - length / 2 - 2, last.across + port(-1, -2)],
  ];
  const bulge = first.layer >= last.layer ? LOOP : 0;
  const segments = points.slice(1).map(([along, across], index) => {
    const [fromAlong, fromAcross] = points[index];
    const reach = bulge || (along - fromAlong) / 2;
    return `C${toPoint(fromAlong + reach, fromAcross + bulge)} ${toPoint(along - reach, across + bulge)} ${toPoint(along, across)}`;
  });
  const [from, to] = points;
  const middle = toPoint((from[0] + to[0]) / 2, (from[1] + to[1]) / 2 + bulge * 0.75);
  return { path: `M${toPoint(from[0], from[1])}${segments.join('')}`, middle, segments: chain.length - 1 };
}

/**
 * Separate groups stand one below the other, in the order of `names`. Services without calls follow in rows.
 * The result is wider than `available` if the nodes would otherwise be too narrow to read.
 * @param {string[]} names
 * @param {Edge[]} edges
 * @param {number} available Width.
 * @returns {Layout}
 */
export function layOut(names, edges, available) {
  const connected = new Set(edges.flatMap((edge) => [edge.source, edge.destination]));
  const groups = connectedGroups(names.filter((name) => connected.has(name)), edges);
  const build = (/** @type {number} */ capacity) => groups.map((group) => buildGraph(group, edges.filter((edge) => group.includes(edge.source)), capacity));
  const fits = (/** @type {Graph[]} */ candidate) => fittingWidth(candidate, available) >= MIN_NODE_WIDTH;
  // On a narrow screen, a full layer continues in the next row.
  const graphs = (available < MIN_HORIZONTAL_WIDTH && [Infinity, 4, 3, 2].map(build).find(fits)) || build(Infinity);
  const layers = graphs.flatMap((graph) => graph.layers);
  const depth = Math.max(1, ...graphs.map((graph) => graph.layers.length));
  const breadth = Math.max(1, ...layers.map((layer) => layer.length));
  const isVertical = available < Math.max(MIN_HORIZONTAL_WIDTH, depth * MIN_LAYER_WIDTH) && fits(graphs);
  const isDense = !isVertical && breadth > MAX_SPACIOUS_VERTICES;
  const width = isVertical ? available : Math.max(available, depth * MIN_LAYER_WIDTH);
  const nodeWidth = isVertical ? fittingWidth(graphs, available) : Math.round(Math.min(MAX_NODE_WIDTH, (width / depth) * 0.76));
  const nodeHeight = isDense ? 28 : 50;
  const pitch = isVertical ? nodeHeight + 44 : Math.min(MAX_LAYER_WIDTH, (width - nodeWidth) / Math.max(1, depth - 1));
  const gap = isVertical || isDense ? MARGIN : breadth > 4 ? 16 : 44;

  let top = MARGIN;
  for (const graph of graphs) {
    const extent = spread(graph.layers, isVertical ? nodeWidth : nodeHeight, gap);
    for (const vertex of graph.layers.flat()) {
      vertex.across += isVertical ? (width - extent) / 2 : top;
      vertex.along = vertex.layer * pitch + (isVertical ? top + nodeHeight / 2 : (width - (depth - 1) * pitch) / 2);
    }
    const hasLoop = [...graph.chains.values()].some((chain) => chain[0].layer >= chain[1].layer);
    top += (isVertical ? (graph.layers.length - 1) * pitch + nodeHeight : extent) + GROUP_GAP + (hasLoop ? LOOP / 2 : 0);
  }
  /** @type {(along: number, across: number) => Point} */
  const toPoint = (along, across) => (isVertical ? [Math.round(across), Math.round(along)] : [Math.round(along), Math.round(across)]);
  const centers = new Map(layers.flat().filter((vertex) => vertex.name).map((vertex) => [vertex.name, toPoint(vertex.along, vertex.across)]));
  const columns = Math.max(1, Math.floor((width + MARGIN) / (nodeWidth + MARGIN)));
  names.filter((name) => !connected.has(name)).forEach((name, index) => {
    centers.set(name, [(index % columns) * (nodeWidth + MARGIN) + nodeWidth / 2, top + Math.floor(index / columns) * (nodeHeight + MARGIN) + nodeHeight / 2]);
  });
  const chains = edges.flatMap((edge) => graphs.map((graph) => graph.chains.get(edge)).filter((chain) => chain !== undefined));
  const curves = chains.map((chain) => curve(chain, chains, isVertical ? [nodeHeight, nodeWidth] : [nodeWidth, nodeHeight], toPoint));
  const height = Math.max(top - GROUP_GAP, ...[...centers.values()].map(([, y]) => y + nodeHeight / 2)) + MARGIN;
  return { centers, curves, width, height, nodeWidth, nodeHeight, isDense };
}
