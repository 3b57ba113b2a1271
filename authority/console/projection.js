// The Equal Earth projection (Šavrič, Patterson and Jenny, 2018), in the units of world.svg.

/** Width of the equator. */
export const WORLD_WIDTH = 2000;

const [A1, A2, A3, A4] = [1.340264, -0.081106, 0.000893, 0.003796];
const M = Math.sqrt(3) / 2;
const SCALE = (WORLD_WIDTH / 2) * ((M * A1) / Math.PI);

/** Position of a point on the map. The origin is at 0° N 0° E, and y grows southwards. */
export function project({ latitude, longitude }) {
  const t = Math.asin(M * Math.sin((latitude * Math.PI) / 180));
  const slope = A1 + 3 * A2 * t ** 2 + 7 * A3 * t ** 6 + 9 * A4 * t ** 8;
  return {
    x: (SCALE * ((longitude * Math.PI) / 180) * Math.cos(t)) / (M * slope),
    y: -SCALE * (A1 * t + A2 * t ** 3 + A3 * t ** 7 + A4 * t ** 9),
  };
}
