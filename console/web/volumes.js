// All volumes: as a table, or as a tree of snapshots and clones. The browser holds the whole list,
// so a search and an order cover all of them.

import { call, OFTEN, RARELY, usePoll } from "./api.js";
import { volumeLink } from "./route.js";
import { byName } from "./search.js";
import { figure, Table } from "./table.js";
import { bytes, Card, counted, html, Live, micros, rate, Tag } from "./ui.js";
import { BulkActions, CreateVolume, ownerName } from "./volume-actions.js";
import { VolumeTree } from "./volume-tree.js";
import { Health, health, hostOf, labelsOf, useOutage, VolumePage } from "./volume.js";

const { useMemo } = preactHooks;
/** With more volumes than this, the polls that cost something for each volume are rarer. */
const FEW_VOLUMES = 200;

const FIELDS = {
  name: (v) => v.path,
  label: (v) => [...labelsOf(v), ...Object.keys(v.labels)],
  vm: ({ owner }) => owner?.kind === "vm" && owner.name,
  // Kubernetes' claims are NAMESPACE/NAME.
  claim: ({ owner }) => owner?.kind === "claim" && [owner.name, owner.name.split("/").at(-1)],
  host: (v) => [hostOf(v), ...v.hosts],
  tenant: (v) => v.tenant,
  pool: (v) => v.pool,
  state: (v) => [v.health.word, v.attached && "attached", v.moving_to && "moving"],
  key: (v) => v.key,
  parent: (v) => [v.parent, v.parent.split("@")[0]],
  id: (v) => [v.id, v.disk_id],
  // Its user chooses an owner's id, so it may equal the id of another volume.
  owner: (v) => v.owner?.id,
};

const sum = (usage, field) => usage && (usage[`read_${field}`] + usage[`write_${field}`] || null);
const COLUMNS = [
  {
    name: "Volume", by: (v) => v.path, cell: (v) => html`
      <a href=${volumeLink(v.id)}>${v.path}</a> ${v.key && html`<${Tag}>encrypted<//>`}
      <small class="clipped" title=${labelsOf(v).join("\n")}>${labelsOf(v).join(", ")}</small>`,
  },
  { name: "State", by: (v) => v.health.rank, cell: (v) => html`<${Health} ...${v.health} />` },
  { name: "Owner", by: (v) => v.owner && ownerName(v.owner) },
  { name: "Host", by: hostOf },
  figure("Size", (v) => v.size_bytes, bytes),
  figure("Stored", (v) => v.usage?.stored_bytes, bytes),
  figure("Snapshots", (v) => v.snapshots || null),
  figure("IOPS", (v) => sum(v.usage, "iops")),
  figure("Throughput", (v) => sum(v.usage, "bytes_per_second"), rate),
  figure("Latency", (v) => v.usage?.mean_micros || null, micros),
];

function VolumeTable({ volumes, hasMany }) {
  const usage = usePoll("usage", hasMany ? 3 * OFTEN : OFTEN);
  const items = useMemo(() => {
    const byId = new Map(usage.data?.map((u) => [u.volume_id, u]));
    // Rows with equal values keep this order.
    return volumes.map((v) => ({ ...v, usage: byId.get(v.id) }))
      .sort((a, b) => byName(a.path, b.path));
  }, [volumes, usage.data]);
  const aside = html`
    <div class="buttons">
      ${counted(volumes.length, "volume")} · <a href="#volumes/tree">Show as a tree</a>
      <${CreateVolume} />
    </div>`;
  return html`
    <${Live} polls=${[{ data: items }, usage]}><${Card} title="Volumes" aside=${aside}>
      <${Table} items=${items} columns=${COLUMNS} fields=${FIELDS} order="Volume" none="No volumes."
        bulk=${(chosen) => html`<${BulkActions} volumes=${chosen} />`} />
    <//><//>`;
}

/** A volume that is renamed while the pages load may be on two of them. The later name counts. */
export async function readVolumes(path, options) {
  const all = await call(path, options);
  return [...new Map(all.map((v) => [v.id, v])).values()];
}

function AllVolumes({ View }) {
  const listing = usePoll("volumes?limit=256", RARELY, readVolumes);
  const hasMany = listing.data?.length > FEW_VOLUMES;
  const outage = useOutage(hasMany ? 2 * RARELY : 2 * OFTEN);
  const volumes = useMemo(() => listing.data?.map((v) => ({ ...v, health: health(v, outage.hit) })),
    [listing.data, outage.hit]);
  return html`
    <${Live} polls=${[listing, outage]}>
      <${View} fields=${FIELDS} ...${{ volumes, hasMany }} /><//>`;
}

export const Volumes = ({ id }) => (/^\d+$/.test(id) ? html`<${VolumePage} id=${+id} />`
  : html`<${AllVolumes} View=${id === "tree" ? VolumeTree : VolumeTable} />`);
