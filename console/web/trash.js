// What was deleted: the trash, and snapshots that have outlived their volume.

import { Action, Field } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { bytes, Card, counted, date, html, Live, Table } from "./ui.js";
import { Clone, DeleteSnapshot } from "./volumes.js";

const SHOWN_MAX = 200;

function itemRow(item) {
  const name = [item.volume, item.snapshot].filter(Boolean).join("@");
  const path = `trash/${item.kind}/${item.id}`;
  const kind = item.rolled_back_to ? `before the rollback to ${item.rolled_back_to}` : item.kind;
  return [
    path, html`<b>${name}</b><small>${kind}</small>`,
    item.held_bytes === null ? "–" : bytes(item.held_bytes), date(item.until_unix_ms),
    html`
      <${Action} label="Restore" title="Restore ${name}"
        send=${(fields) => ["POST", `${path}/restore`, fields]}>
        <${Field} label="Name" name="name" defaultValue=${item.snapshot ?? item.volume} />
      <//>
      <${Action} needs="admin" label="Delete for good" title="Delete ${name} for good" danger
        send=${() => ["DELETE", path]}><p>This cannot be undone.</p><//>`,
  ];
}

function snapshotRow(s) {
  const name = `${s.deleted_volume}@${s.name}`;
  return [
    s.id, html`<b>${name}</b><small>${s.volume}@${s.name}</small>`, s.clones,
    date(s.created_unix_ms),
    html`<${Clone} name=${name} volume=${s.volume_id} snapshot=${s.id} />
      <${DeleteSnapshot} name=${name} snapshot=${s} />`,
  ];
}

export function Trash() {
  const trash = usePoll("trash", RARELY), snapshots = usePoll("snapshots?limit=256", 4 * RARELY);
  const items = trash.data ?? [], kept = snapshots.data?.filter((s) => s.deleted_volume) ?? [];
  const newest = (all) => all.slice(-SHOWN_MAX).reverse();
  return html`
    <${Live} polls=${[trash, snapshots]}>
      <${Card} title="Trash" aside=${counted(items.length, "item")}>
        ${items.length === 0 ? html`<p class="empty">The trash is empty.</p>` : html`
          <${Table} head=${["Name", "Holds", "Goes", ""]} rows=${newest(items).map(itemRow)} />`}
        ${items.length > SHOWN_MAX && "Older ones: ogee trash ls"}
      <//>
      ${kept.length > 0 && html`
        <${Card} title="Snapshots of deleted volumes" aside="They stay until you delete them.">
          <${Table} head=${["Name", "Clones", "Created", ""]}
            rows=${newest(kept).map(snapshotRow)} />
          ${kept.length > SHOWN_MAX && "Older ones: ogee snapshot ls"}
        <//>`}
    <//>`;
}
