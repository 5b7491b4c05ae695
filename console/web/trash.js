// What was deleted: the trash, and snapshots that have outlived their volume.

import { Action, Field, subject } from "./action.js";
import { call, RARELY, usePoll } from "./api.js";
import { actions, figure, Table } from "./table.js";
import { bytes, Card, counted, date, html, Live } from "./ui.js";
import { affectedTenants, Clone, DeleteSnapshots, snapshotName } from "./volume-actions.js";

const name = (item) => [item.volumeName, item.snapshot].filter(Boolean).join("@");
const path = (item) => `trash/${item.kind}/${item.id}`;
const kind = (item) =>
  (item.rolled_back_to ? `before the rollback to ${item.rolled_back_to}` : item.kind);

/** The API calls the volume of a snapshot `id:N` if it is in the trash too. Adds its name. */
async function readTrash(path, options) {
  const items = await call(path, options), volumes = items.filter((item) => item.kind === "volume");
  const names = new Map(volumes.map((v) => [`id:${v.id}`, v.volume]));
  return items.map((item) => ({ ...item, volumeName: names.get(item.volume) ?? item.volume }));
}

/** Refuses items of the same name: chance would decide whose data comes back under it. */
function restore(items) {
  const groups = Map.groupBy(items, (item) => `${item.volume}@${item.snapshot ?? ""}`);
  const same = [...groups.values()].find((group) => group.length > 1);
  return (fields, item) => {
    if (same) throw new Error(`${same.length} of these are called ${name(same[0])}; tick only one`);
    return ["POST", `${path(item)}/restore`, fields];
  };
}

const buttons = (items) => html`
  <${Action} label="Restore" title="Restore ${subject(items, name, "item")}"
    each=${items} name=${name} send=${restore(items)}>
    ${items.length === 1 && html`
      <${Field} label="Name" name="name" defaultValue=${items[0].snapshot ?? items[0].volume} />`}
  <//>
  <${Action} needs="admin" label="Delete permanently" danger each=${items} name=${name}
    title="Delete ${subject(items, name, "item")} permanently"
    send=${(_, item) => ["DELETE", path(item)]}>
    <p>This cannot be undone.</p>${affectedTenants(items)}
  <//>`;

const FIELDS = { name, kind: (item) => item.kind, tenant: (item) => item.tenant };
const COLUMNS = [
  {
    name: "Name", by: name,
    cell: (item) => html`
      <b>${name(item)}</b>
      <small>${kind(item)}${item.kind === "volume" ? ` id:${item.id}`
        : item.volume !== item.volumeName && ` of ${item.volume}`}</small>`,
  },
  { name: "Tenant", by: (item) => item.tenant },
  figure("Holds", (item) => item.held_bytes, bytes),
  figure("Deleted", (item) => item.deleted_unix_ms, date),
  figure("Expires", (item) => item.until_unix_ms, date),
  actions((item) => buttons([item])),
];

const remove = (snapshots) => html`<${DeleteSnapshots} snapshots=${snapshots} />`;
const SNAPSHOT_COLUMNS = [
  {
    name: "Name", by: snapshotName,
    cell: (s) => html`<b>${snapshotName(s)}</b><small>${s.volume}@${s.name}</small>`,
  },
  figure("Clones", (s) => s.clones),
  figure("Created", (s) => s.created_unix_ms, date),
  actions((s) => html`
    <${Clone} name=${snapshotName(s)} volume=${s.volume_id} snapshot=${s.id} />${remove([s])}`),
];

export function Trash() {
  const trash = usePoll("trash", RARELY, readTrash);
  const snapshots = usePoll("snapshots?limit=256", 4 * RARELY);
  const kept = snapshots.data?.filter((s) => s.deleted_volume) ?? [];
  return html`
    <${Live} polls=${[trash, snapshots]}>
      <${Card} title="Trash" aside=${counted(trash.data?.length ?? 0, "item")}>
        <${Table} items=${trash.data} id=${path} columns=${COLUMNS} order="-Deleted" bulk=${buttons}
          fields=${FIELDS} none="The trash is empty." />
      <//>
      ${kept.length > 0 && html`
        <${Card} title="Snapshots of deleted volumes" aside="They stay until you delete them.">
          <${Table} items=${kept} columns=${SNAPSHOT_COLUMNS} order="-Created" bulk=${remove} />
        <//>`}
    <//>`;
}
