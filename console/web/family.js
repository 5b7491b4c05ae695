// A picture of where a volume comes from: its parent, its snapshots in time, and their clones.

import { RARELY, usePoll } from "./api.js";
import { searchLink, volumeLink } from "./route.js";
import { Card, counted, date, html } from "./ui.js";

/** Older snapshots are left out, unless they have clones. */
const RECENT_SNAPSHOTS = 6;
const CLONES_SHOWN = 4;

/** `parent` is the name by which the clones know their source. */
function Clones({ parent, clones }) {
  const more = clones.length - CLONES_SHOWN;
  return clones.length > 0 && html`
    <ul class="branches" aria-label="Clones of ${parent}">
      ${clones.slice(0, CLONES_SHOWN).map((v) =>
        html`<li><a href=${volumeLink(v.id)}>${v.path}</a></li>`)}
      ${more > 0 && html`
        <li><a href=${searchLink("volumes", "parent", parent)}>${counted(more, "further clone")}</a></li>`}
    </ul>`;
}

export function Family({ volume: v, snapshots }) {
  // Only the listing of all volumes knows the clones of a live volume.
  const all = usePoll("volumes?limit=256", 8 * RARELY).data ?? [];
  const clones = Map.groupBy(all.filter((it) => it.parent_volume_id === v.id), (it) => it.parent);
  const node = (parent, label, note, kind) => html`
    <li class=${kind}>${label}<small>${note}</small>
      <${Clones} parent=${parent} clones=${clones.get(parent) ?? []} /></li>`;
  const ordered = snapshots.toSorted((a, b) => a.id - b.id);
  const shown = ordered.filter((s, i) => s.clones > 0 || i >= ordered.length - RECENT_SNAPSHOTS);
  if (!v.parent && shown.length + clones.size === 0) return null;
  const left = ordered.length - shown.length;
  return html`
    <${Card} title="Snapshots and clones" aside=${left > 0 && `without ${counted(left, "older snapshot")}`}>
      <ol class="timeline" tabindex="0" aria-label="Oldest first">
        ${v.parent && node("", html`<a href=${volumeLink(v.parent_volume_id)}>${v.parent}</a>`,
          "its source", "source")}
        ${shown.map((s) => node(`${v.path}@${s.name}`, html`<b>@${s.name}</b>`, date(s.created_unix_ms)))}
        ${node(v.path, html`<b>${v.path}</b>`, "now", "now")}
      </ol>
    <//>`;
}
