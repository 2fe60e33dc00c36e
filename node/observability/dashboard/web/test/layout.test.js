import assert from 'node:assert/strict';
import { test } from 'node:test';

import { layOut } from '../layout.js';

test('nodes of random graphs with cycles lie inside the map and do not overlap', () => {
  let seed = 1;
  const random = (limit) => (seed = (seed * 16_807) % 2_147_483_647) % limit;
  for (const [services, calls] of [[1, 0], [1, 1], [3, 2], [3, 6], [8, 10], [12, 30], [30, 20], [60, 0], [60, 70], [60, 250]]) {
    for (const available of [358, 700, 1060]) {
      const names = Array.from({ length: services }, (_, index) => `s${index}`);
      const edges = Array.from({ length: calls }, () => ({ source: names[random(services)], destination: names[random(services)] }));
      const { centers, curves, width, height, nodeWidth, nodeHeight } = layOut(names, edges, available);
      const message = `${services} services, ${calls} calls, ${available} px`;
      assert.deepEqual([centers.size, curves.filter((curve) => !curve.path.includes('NaN')).length], [services, calls], message);
      [...centers.values()].forEach(([x, y], index, all) => {
        assert.ok(x + 1 >= nodeWidth / 2 && x - 1 <= width - nodeWidth / 2 && y >= nodeHeight / 2 && y <= height - nodeHeight / 2, message);
        assert.ok(all.slice(index + 1).every((other) => Math.abs(other[0] - x) >= nodeWidth || Math.abs(other[1] - y) >= nodeHeight), message);
      });
    }
  }
});
