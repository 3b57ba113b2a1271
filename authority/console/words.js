// Numbers, times and names as text.

const NUMBERS = new Intl.NumberFormat('en');
const RELATIVE = new Intl.RelativeTimeFormat('en');
const COUNTRIES = new Intl.DisplayNames('en', { type: 'region' });
/** The regions of the default schema. */
const REGIONS = new Map([
  ['AFR', 'Africa'],
  ['APAC', 'Asia-Pacific'],
  ['EEUR', 'Eastern Europe'],
  ['ENAM', 'Eastern North America'],
  ['EU', 'European Union'],
  ['ME', 'Middle East'],
  ['OC', 'Oceania'],
  ['SAM', 'South America'],
  ['WEUR', 'Western Europe'],
  ['WNAM', 'Western North America'],
]);
const UNITS_BYTES = { GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10 };
const UNITS_MS = { year: 31_557_600_000, day: 86_400_000, hour: 3_600_000, minute: 60_000, second: 1000 };

export const number = (value) => NUMBERS.format(value);

export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

export const ms = (value) => `${number(Math.round(value))}\u00a0ms`;

/** Such as `1.5 MiB`. */
export function bytes(value) {
  const [unit, size] = Object.entries(UNITS_BYTES).find(([, each]) => value >= each) ?? ['B', 1];
  return `${number(Math.round((10 * value) / size) / 10)}\u00a0${unit}`;
}

/** A difference in milliseconds, with its sign. */
export function signedMs(value) {
  return Math.round(value) === 0 ? ms(0) : `${value > 0 ? '+' : '−'}${ms(Math.abs(value))}`;
}

export const country = (code) => (/^[A-Z]{2}$/.test(code) ? COUNTRIES.of(code) : code);

/** Such as `OC (Oceania)`. */
export const regionName = (code) => (REGIONS.has(code) ? `${code} (${REGIONS.get(code)})` : code);

/** A time as the command line prints it, from milliseconds since 1970 or RFC 3339. */
export const utc = (time, length = 16) => `${new Date(time).toISOString().slice(0, length).replace('T', ' ')} UTC`;

/** Such as `in 9 years` or `5 seconds ago`. */
export function relative(time) {
  const apart = new Date(time) - Date.now();
  const [unit, length] = Object.entries(UNITS_MS).find(([, each]) => Math.abs(apart) >= 2 * each) ?? ['second', 1000];
  return RELATIVE.format(Math.round(apart / length), unit);
}

/** The first names of a list. */
export function listed(names, most = 8) {
  return names.slice(0, most).join(', ') + (names.length > most ? ` and ${number(names.length - most)} more` : '');
}
