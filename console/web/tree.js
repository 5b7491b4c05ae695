// A tree with the keys of the ARIA tree pattern. Only the rows in view and the selected one are in
// the DOM. The focus stays on the tree itself, so scrolling never loses it.

import { html } from "./ui.js";

const { useLayoutEffect, useRef, useState } = preactHooks;
const ROW_PIXELS = 36, SPARE_ROWS = 8;

/** Shows rows of lineage.js. `index` is the selected one or -1; a new `search` scrolls to it. */
export function Tree({ label, rows, index, search, select, toggle, draw }) {
  const box = useRef(), current = rows[index];
  const [top, setTop] = useState(0);
  useLayoutEffect(() => {
    const { scrollTop, clientHeight } = box.current, y = index * ROW_PIXELS;
    box.current.scrollTop = Math.min(y, Math.max(scrollTop, y + ROW_PIXELS - clientHeight));
  }, [current?.key, search]);

  function onKeyDown(event) {
    const page = Math.floor(box.current.clientHeight / ROW_PIXELS);
    const move = (by) => select(rows[Math.max(0, Math.min(rows.length - 1, index + by))].key);
    const flip = () => current && toggle(current.key);
    const hasChild = rows[index + 1]?.up === current;
    const act = {
      ArrowDown: () => move(1),
      ArrowUp: () => move(-1),
      PageDown: () => move(page),
      PageUp: () => move(-page),
      Home: () => move(-Infinity),
      End: () => move(Infinity),
      ArrowRight: () => (current?.open === false ? flip() : hasChild && move(1)),
      ArrowLeft: () => (current?.open ? flip() : current?.up && select(current.up.key)),
      Enter: flip,
    }[event.key];
    if (!act || rows.length === 0 || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    act();
  }

  const count = Math.ceil(Math.max(screen.height, innerHeight) / ROW_PIXELS) + 2 * SPARE_ROWS;
  const first = Math.max(0, Math.min(top - SPARE_ROWS, rows.length - count));
  const shown = new Set([...Array.from({ length: count }, (_, i) => first + i), index]);
  const item = (row, i) => html`
    <div key=${row.key} id="row-${row.key}" role="treeitem" aria-selected=${i === index}
      aria-expanded=${row.open} aria-level=${row.level} aria-posinset=${row.position}
      aria-setsize=${row.siblings} onClick=${() => select(row.key)}
      style=${{ top: `${i * ROW_PIXELS}px`, height: `${ROW_PIXELS}px`, "--level": row.level - 1 }}>
      <span class="twist" onClick=${() => toggle(row.key)} />${draw(row.node)}
    </div>`;
  return html`
    <div ref=${box} role="tree" tabindex="0" aria-label=${label} onKeyDown=${onKeyDown}
      aria-activedescendant=${current && `row-${current.key}`}
      onScroll=${() => setTop(Math.floor(box.current.scrollTop / ROW_PIXELS))}>
      <div role="none" style=${{ height: `${rows.length * ROW_PIXELS}px` }}>
        ${[...shown].filter((i) => rows[i]).map((i) => item(rows[i], i))}
      </div>
    </div>`;
}
