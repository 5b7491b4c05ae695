// The language of the search fields. Pure.
//
// An item must match every word. A plain word matches a part of any value. `field:value` must match
// a whole value, so that a bulk action on tenant:a never hits the tenant ab. There, * stands for
// any text. `key=value` is short for `label:key=value`. A leading minus turns a word around.

/** Compares names as people do: vm2 comes before vm10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** A field may give one value, a list, or nothing. */
const values = (field, item) => [field(item)].flat().filter(Boolean).map(String);

function wordMatcher(word, fields) {
  if (/^-./.test(word)) {
    // A misspelt exception must not select just what it was meant to spare.
    const [, name] = word.match(/^-(\w+):/) ?? [];
    const isMistake = name ? !Object.hasOwn(fields, name) || word === `-${name}:`
      : word.includes("=") && !fields.label;
    if (isMistake) return () => false;
    const matches = wordMatcher(word.slice(1), fields);
    return (item) => !matches(item);
  }
  const isLabel = fields.label && /^[^:]+=/.test(word);
  const [, name, wanted] = (isLabel ? `label:${word}` : word).match(/^(\w+):(.*)$/) ?? [];
  if (Object.hasOwn(fields, name)) {
    const pattern = new RegExp(`^${wanted.replace(/[^\w*]/g, "\\$&").replace(/\*+/g, ".*")}$`);
    return (item) => values(fields[name], item).some((value) => pattern.test(value));
  }
  // Almost any digit is part of some id, so an id matches only by a long beginning. And who types
  // the name of a template does not mean all its clones.
  const { id, owner, parent, ...others } = fields, text = word.toLowerCase();
  const ids = (item) => [id, owner].flatMap((field) => (field ? values(field, item) : []));
  const isId = (value) =>
    text.length >= 8 && value.startsWith(text) && !/^\d/.test(value.slice(text.length));
  return (item) => ids(item).some(isId) || Object.values(others).some((field) =>
    values(field, item).some((value) => value.toLowerCase().includes(text)));
}

/** A filter for the items that `text` asks for. `fields` maps names to functions of an item. */
export function matcher(text, fields) {
  const words = text.match(/(?:"[^"]*"?|[^\s"])+/g) ?? [];
  const tests = words.map((word) => wordMatcher(word.replaceAll('"', ""), fields));
  return (item) => tests.every((matches) => matches(item));
}
