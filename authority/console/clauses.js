// Changes the text of a policy so that it includes or excludes one data center.
//
// Invariant: this file does not evaluate policies. It proposes texts, and the authority says who would hold the key.

import { checkPolicy } from './api.js';

/** The text with the opposite result for only this data center. `holders` are those of `text`. */
export async function toggled(text, id, holders) {
  const excludes = holders.includes(id);
  const wanted = excludes ? holders.filter((holder) => holder !== id) : [...holders, id];
  const shorter = withoutClause(text.trim(), id, excludes);
  if (shorter !== text.trim()) {
    const found = await checkPolicy(shorter).then(
      (check) => check.holders.data_centers,
      () => null,
    );
    if (found?.length === wanted.length && wanted.every((holder) => found.includes(holder))) return shorter;
  }
  return withClause(text.trim(), id, excludes);
}

function withClause(text, id, excludes) {
  if (!excludes) return text && `${text} or dc: ${id}`;
  if (!text) return `not dc: ${id}`;
  // `and` binds tighter than `or`.
  return `${/\bor\b/.test(text.replace(/\([^()]*\)/g, '')) ? `(${text})` : text} and not dc: ${id}`;
}

/** The text without the clause that an earlier click has added. An id has only letters, digits and `_`. */
function withoutClause(text, id, excludes) {
  const [joint, clause] = excludes ? ['or', `dc:\\s*${id}\\b`] : ['and', `not\\s+dc:\\s*${id}\\b`];
  const alone = excludes ? '' : `|^${clause}$`;
  // In `a or dc: fra and b`, the data center belongs to `b`.
  const end = excludes ? '(?!\\s+and\\b)' : '';
  const rest = text.replace(new RegExp(`\\s+${joint}\\s+${clause}${end}|^${clause}\\s+${joint}\\s+${alone}`), '');
  return rest === text ? text : rest.replace(/^\(([^()]*)\)$/, '$1');
}
