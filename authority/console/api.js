// Calls to the authority's HTTP interface. Addresses are relative, because the console may be served under a prefix.

/** Time limit of one call. */
const CALL_MS_MAX = 60_000;
/** Pages that are read for one list. */
const PAGES_MAX = 50;

/** A refused or failed call, with the fields of the API's problem: `code`, `detail`, `hint`, `pointer`, `span`. */
export class Problem extends Error {
  constructor(fields) {
    super(fields.detail);
    Object.assign(this, fields);
  }
}

/** Makes a call. Resolves to the answer's JSON, or throws a `Problem`. */
export async function api(method, address, body) {
  let answer, json;
  try {
    answer = await fetch(`..${address}`, {
      method,
      headers: { 'X-Cinnabar-Console': '1', ...(body && { 'Content-Type': 'application/json' }) },
      body: body && JSON.stringify(body),
      signal: AbortSignal.timeout(CALL_MS_MAX),
    });
    json = await answer.json();
  } catch {
    const hint =
      method === 'GET' ? 'Check the connection.' : 'A change may have been made. Check before you repeat it.';
    throw new Problem({ detail: 'The authority does not answer.', hint });
  }
  if (answer.ok) return json;
  if (answer.status === 401 && address !== '/v1/session') dispatchEvent(new Event('unauthenticated'));
  throw new Problem(json);
}

export const get = (address) => api('GET', address);

/** The items of a list whose pages are linked by `next`. The array has `isPartial` if pages are left unread. */
export async function getAll(address, field) {
  let page = await get(address);
  let items = page[field];
  for (let n = 1; page.next && n < PAGES_MAX; n++) {
    page = await get(address + path`?after=${page.next}`);
    items = items.concat(page[field]);
  }
  return Object.assign(items, { isPartial: Boolean(page.next) });
}

/** Template tag for addresses. A value cannot leave its segment, even if it comes from an untrusted link. */
export function path(parts, ...values) {
  const segment = (value) => {
    if (/^\.*$/.test(value)) throw new Problem({ detail: `\`${value}\` is not a valid name.` });
    return encodeURIComponent(value);
  };
  return String.raw({ raw: parts }, ...values.map(segment));
}

/** The effect of a policy, with its routes and losses. This call is the only evaluator of policies. */
export const checkPolicy = (policy) => api('POST', '/v1/policies:check', { policy, details: true });

/** The text to send for a policy that the API has shown. */
export const policyText = (shown) => (shown === 'everywhere' ? '' : shown);
