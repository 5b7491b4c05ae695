// Volumes, snapshots and clones as a tree, and the details and actions of the selected row.
// Snapshots cost a call for each volume, so only the selected volume's are polled. Other open
// volumes load theirs when their number changes.

import { RARELY, usePoll, volumePath } from "./api.js";
import { lineage, visibleRows } from "./lineage.js";
import { volumeLink } from "./route.js";
import { matcher } from "./search.js";
import { SearchField } from "./table.js";
import { Tree } from "./tree.js";
import { bytes, Card, counted, date, Facts, html, number, Problem, Tag } from "./ui.js";
import { CreateVolume, ownerName, SnapshotActions } from "./volume-actions.js";
import { Health, VolumeDetail } from "./volume.js";

const { useEffect, useMemo, useState } = preactHooks;

const SnapshotDetail = ({ node: { key, snapshot: s, gone }, reveal }) => html`
  <${Card} title=${key} aside="snapshot">
    ${!s ? html`<p class="quiet">${gone ? "This snapshot is gone." : "Loading…"}</p>` : html`
      <${Facts} of=${{
        Size: bytes(s.size_bytes), Clones: number(s.clones), State: s.ready ? "ready" : "sealing",
        Created: date(s.created_unix_ms),
      }} />
      <div class="buttons"><${SnapshotActions} snapshot=${s} reveal=${reveal} /></div>`}
  <//>`;

function SnapshotLoader({ volume, keep }) {
  const { data, error } = usePoll(`${volumePath(volume.id)}/snapshots?limit=256`, RARELY);
  const loaded = { list: data, count: volume.snapshots };
  useEffect(() => data && keep((all) => ({ ...all, [volume.id]: loaded })), [data]);
  return html`<${Problem} text=${error} />`;
}

function drawRow({ volume, name, snapshot, gone, clones }) {
  const counts = [[name ? 0 : volume.snapshots, "snapshot"], [clones.length, "clone"]];
  const size = (name ? snapshot : volume)?.size_bytes;
  return html`
    <span class="name ${name ? "snapshot" : ""}">${name ? `@${name}` : volume.path}</span>
    ${!name && volume.health.word !== "detached" && html`<${Health} ...${volume.health} />`}
    ${!name && volume.owner && html`<${Tag}>${ownerName(volume.owner)}<//>`}
    ${gone && html`<${Tag}>gone<//>`}
    <small class="counts">${counts.filter(([n]) => n).map((c) => counted(...c)).join(", ")}</small>
    <small class="size">${size && bytes(size)}</small>`;
}

export function VolumeTree({ volumes, fields }) {
  const [snapshots, keep] = useState({}), [opened, setOpened] = useState(new Set());
  const [search, setSearch] = useState(""), [selected, select] = useState();
  const nodes = useMemo(() => lineage(volumes), [volumes]);
  const matches = useMemo(() => search.trim() && matcher(search, fields), [search]);
  const inputs = [nodes, snapshots, opened, matches];
  const rows = useMemo(() => visibleRows(...inputs), inputs);
  const index = rows.findIndex((row) => row.key === selected), node = rows[index]?.node;
  const toLoad = rows.filter((row) => row.open && !row.node.name).map((row) => row.node.volume)
    .filter((v) => v === node?.volume || snapshots[v.id]?.count !== v.snapshots);

  function toggle(key) {
    const keys = new Set(opened);
    setOpened(keys.delete(key) ? keys : keys.add(key));
  }
  /** Selects a row that may arrive only with the next poll. Opens `source` and all above it. */
  function reveal({ path: key }, source = key) {
    const keys = new Set(opened).add(source);
    for (let n = nodes.get(source.split("@")[0]); n; n = n.above) {
      keys.add(n.key).add(n.volume.parent);
    }
    setOpened(keys);
    setSearch("");
    select(key);
    document.querySelector("[role=tree]")?.focus();
  }
  const found = search.trim() && `${number(rows[0]?.siblings ?? 0)} of `;
  const aside = html`
    <div class="buttons">
      ${found}${counted(nodes.size, "volume")} · <a href="#volumes">Show as a table</a>
    </div>`;
  return html`
    <div class="columns volumes">
      <${Card} title="Volumes" aside=${aside}>
        <div class="buttons">
          <${SearchField} fields=${fields} text=${search} setText=${setSearch} />
          <${CreateVolume} reveal=${reveal} />
        </div>
        <${Tree} label="Volumes" draw=${drawRow} ...${{ rows, index, search, select, toggle }} />
      <//>
      <div class="stack">
        ${!node ? html`<p class="card empty">Select a volume or a snapshot.</p>`
          : node.name ? html`<${SnapshotDetail} node=${node} reveal=${reveal} />`
          : html`<${VolumeDetail} key=${node.volume.id} volume=${node.volume} reveal=${reveal}>
              <a href=${volumeLink(node.volume.id)}>Its page, with policies and backups</a>
            <//>`}
        ${toLoad.map((v) => html`<${SnapshotLoader} key=${v.id} volume=${v} keep=${keep} />`)}
      </div>
    </div>`;
}
