// The table of all pages. It searches and sorts a whole list, and draws one page of it.
//
// Invariant: a bulk action gets only items that have matched the search ever since their tick.

import { useMay } from "./action.js";
import { remember, route } from "./route.js";
import { byName, matcher } from "./search.js";
import { html, number } from "./ui.js";

const { useEffect, useLayoutEffect, useMemo, useRef, useState } = preactHooks;
const PAGE_ROWS = 50;

/** A column of numbers. `format` draws what `by` gives, unless that is unknown. */
export const figure = (name, by, format = number) => ({
  name, by, isFigure: true, cell: (item) => (by(item) == null ? "–" : format(by(item), item)),
});

/** The last column, for buttons. */
export const actions = (cell) => ({ name: "", cell });

/** `sort` is a column's name, after a minus for descending order. Unknown values come last. */
function sorted(items, columns, sort) {
  const by = columns.find(({ name }) => name === sort.replace(/^-/, ""))?.by;
  if (!by) return items;
  const sign = sort.startsWith("-") ? -1 : 1, isUnknown = (value) => value == null || value === "";
  const compare = ({ value: a }, { value: b }) => (isUnknown(a) || isUnknown(b)
    ? isUnknown(a) - isUnknown(b) : sign * (typeof a === "string" ? byName(a, b) : a - b));
  return items.map((item) => ({ item, value: by(item) })).sort(compare).map(({ item }) => item);
}

function Heading({ column: { name, by, isFigure }, sort, setSort }) {
  const order = by && { [name]: "ascending", [`-${name}`]: "descending" }[sort];
  const descends = order ? order === "ascending" : isFigure;
  return html`
    <th class=${isFigure && "figure"} aria-sort=${order}>${!by ? name || html`<span class="unseen">Actions</span>` : html`
      <button onClick=${() => setSort(descends ? `-${name}` : name)}>${name}</button>`}</th>`;
}

export function SearchField({ fields, text, setText }) {
  const input = useRef();
  // A link may lead to a table that is far down its page.
  useEffect(() => void (text && input.current.scrollIntoView({ block: "center" })), []);
  return html`
    <input ref=${input} type="search" aria-label="Search" autocapitalize="off" spellcheck=${false}
      placeholder="Search, or filter with ${Object.keys(fields).map((name) => `${name}:`).join("  ")}"
      value=${text} onInput=${(event) => setText(event.target.value)} />`;
}

function Pager({ first, count, turn }) {
  const last = Math.min(count, first + PAGE_ROWS);
  return html`
    <div class="buttons end">
      <span class="quiet">${number(first + 1)}–${number(last)} of ${number(count)}</span>
      <button disabled=${first === 0} onClick=${() => turn(first - PAGE_ROWS)}>Previous</button>
      <button disabled=${last === count} onClick=${() => turn(last)}>Next</button>
    </div>`;
}

/**
 * A column has a `name`, `by(item)` if it can be sorted, and `cell(item)` if it shows more than
 * that value. `none` stands for an empty list. `fields` (search.js) add a search field; only one
 * table of a page may have them, because its search and order go into the address. `bulk(items)`
 * gives the buttons for the ticked items. On a phone each cell shows its own heading.
 */
export function Table({
  items = [], columns, id = (item) => item.id, order = "", none, fields, bulk,
}) {
  const [{ q, sort }, setView] = useState(() =>
    ({ q: "", sort: order, ...(fields && Object.fromEntries(route().query)) }));
  const [wanted, turn] = useState(0), [ticked, setTicked] = useState(new Set());
  const inOrder = useMemo(() => sorted(items, columns, sort), [items, sort]);
  const found = useMemo(() => inOrder.filter(matcher(q, fields)), [inOrder, q]);
  const hasTicks = useMay("operator") && bulk;
  // What has left the list loses its tick. It may come back, for example out of the trash.
  useLayoutEffect(() => {
    const kept = found.map(id).filter((key) => ticked.has(key));
    if (kept.length < ticked.size) setTicked(new Set(kept));
  }, [found]);
  if (items.length === 0) return html`<p class="empty">${none}</p>`;

  const first = Math.min(wanted, Math.max(0, Math.ceil(found.length / PAGE_ROWS) - 1) * PAGE_ROWS);
  const shown = found.slice(first, first + PAGE_ROWS);
  const isTicked = (item) => ticked.has(id(item)), chosen = found.filter(isTicked);
  function show(view) {
    setView(view);
    turn(0);
    if (view.q !== q) setTicked(new Set());
    if (fields) remember({ q: view.q, sort: view.sort !== order && view.sort });
  }
  function tick(some, isOn) {
    const ids = new Set(ticked);
    for (const item of some) ids[isOn ? "add" : "delete"](id(item));
    setTicked(ids);
  }
  const box = (some, label) => html`
    <input type="checkbox" aria-label="Select ${label}" checked=${some.every(isTicked)}
      onChange=${(event) => tick(some, event.target.checked)} />`;
  const pager = found.length > PAGE_ROWS
    && html`<${Pager} first=${first} count=${found.length} turn=${turn} />`;
  return html`
    <div class="buttons">
      ${fields && html`
        <${SearchField} fields=${fields} text=${q} setText=${(q) => show({ q, sort })} />`}
      ${pager || (q && html`<span class="quiet">${found.length} found</span>`) || null}
    </div>
    ${found.length === 0 ? html`<p class="empty">Nothing matches.</p>` : html`
      <table>
        <thead><tr>
          ${hasTicks && html`<th class="tick">${box(shown, "this page")}</th>`}
          ${columns.map((column) => html`
            <${Heading} column=${column} sort=${sort} setSort=${(sort) => show({ q, sort })} />`)}
        </tr></thead>
        <tbody>${shown.map((item) => html`
          <tr key=${id(item)}>
            ${hasTicks && html`<td class="tick">${box([item], columns[0].by(item))}</td>`}
            ${columns.map(({ name, by, cell = by, isFigure }, i) => html`
              <td data-head=${name} class=${i === 0 ? "first" : isFigure && "figure"}>
                ${cell(item)}</td>`)}
          </tr>`)}
        </tbody>
      </table>`}
    ${chosen.length > 0 && html`
      <div class="buttons bulk" role="group" aria-label="Selection">
        <b>${number(chosen.length)} selected</b>
        ${chosen.length < found.length && html`
          <button onClick=${() => tick(found, true)}>Select all ${number(found.length)}</button>`}
        <button onClick=${() => setTicked(new Set())}>Clear</button>
        <div class="buttons end">${bulk(chosen)}</div>
      </div>`}`;
}
