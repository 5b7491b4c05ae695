// Volumes, snapshots and clones: the tree, and the details and actions of the selected row.
// Snapshots cost a call for each volume, so only the selected volume's are polled. Other open
// volumes load theirs when their number changes.

import { Action, Check, Field, PoolChoice } from "./action.js";
import { OFTEN, RARELY, usePoll, volumePath } from "./api.js";
import { BackupActions } from "./backups.js";
import { useProtection } from "./policies.js";
import { lineage, visibleRows } from "./lineage.js";
import { Tree } from "./tree.js";
import {
  Bar, bytes, Card, counted, date, Facts, html, Live, micros, number, outageTone, parseBytes,
  Problem, Tag, time,
} from "./ui.js";

const { useEffect, useMemo, useState } = preactHooks;

function Why({ volume }) {
  // The server watches for three seconds before it answers.
  const { data: why, at, error } = usePoll(`${volumePath(volume)}/io`, 3 * OFTEN);
  return html`
    <${Card} title="Where the time goes">
      <p class=${why ? "note busy" : "quiet"}>${why?.answer ?? "Watching its IO…"}</p>
      <${Problem} text=${error} />
      ${why?.causes.map((c) => html`<${Bar} value=${c.percent} max="100"
        label=${html`<span>${c.text}</span><span>${c.percent} % · ${micros(c.micros)}</span>`} />`)}
      ${why?.mean_micros > 0 && html`<${Facts} of=${{
        IOPS: number(why.iops), Throughput: `${bytes(why.bytes_per_second)}/s`,
        "Per IO": micros(why.mean_micros), Measured: time(at),
      }} />`}
      ${why?.notes.map((note) => html`<p class="note warn">${note}</p>`)}
    <//>`;
}

/** `volume` and `snapshot` are ids. */
export const Clone = ({ name, volume, snapshot, reveal }) => html`
  <${Action} label="Clone" title="Clone ${name}" then=${(made) => reveal?.(made.path, name)}
    send=${(fields) => ["POST", "clones", {
      volume: `id:${volume}`, snapshot: snapshot && `id:${snapshot}`, clone: fields.volume,
    }]}>
    <${Field} label="Name of the clone" name="volume" />
  <//>`;

const TRASH = "It goes to the trash, if the cluster keeps one. Its clones keep their data.";

export const DeleteSnapshot = ({ name, snapshot: s }) => html`
  <${Action} label="Delete" title="Delete ${name}" danger
    send=${() => ["DELETE", `${volumePath(s.volume_id)}/snapshots/id:${s.id}`]}><p>${TRASH}</p><//>`;

/** Sends only what was changed, because a new rate also ends its burst. */
function SetLimits({ volume: { id, path, limits } }) {
  const now = (kind) => limits[kind]?.rate ?? 0;
  const send = (fields) => ["PATCH", `${volumePath(id)}/limits`, Object.fromEntries(
    [["iops", +fields.iops], ["bytes", parseBytes(fields.bytes)]]
      .filter(([kind, rate]) => rate !== now(kind)).map(([kind, rate]) => [kind, { rate }]))];
  return html`
    <${Action} label="Set limits" title="Limit ${path}" send=${send}>
      <p>0 means no limit.</p>
      <${Field} label="IOs per second" name="iops" type="number" min="0"
        defaultValue=${now("iops")} />
      <${Field} label="Bytes per second, e.g. 100M" name="bytes" defaultValue=${now("bytes")} />
    <//>`;
}

const ownerName = ({ kind, name }) =>
  `${{ vm: "VM", mapping: "mapping on" }[kind] ?? kind} ${name}`;

/** Green only if the list of volumes that are `hit` is current, and does not have this one. */
function health(volume, hit) {
  const trouble = hit?.get(volume.path);
  if (trouble) return html`<${Tag} tone=${outageTone(trouble)}>${trouble.effect}<//>`;
  if (volume.client_gone) return html`<${Tag} tone="warn">client gone<//>`;
  if (volume.migration) return html`<${Tag}>migrating<//>`;
  return volume.attached && html`<${Tag} tone=${hit && "good"}>attached<//>`;
}

function VolumeDetail({ volume: v, hit, reveal }) {
  const path = volumePath(v.id), { data: space } = usePoll(`${path}/space`, RARELY);
  const protection = useProtection(v.id);
  const remove = ({ all }) => ["DELETE", `${path}?with_snapshots=${!!all}`];
  const limit = ([kind, { rate }]) =>
    `${kind.replaceAll("_", " ")} ${kind.includes("iops") ? number(rate) : `${bytes(rate)}/s`}`;
  return html`
    <${Card} title=${v.path} aside=${health(v, hit) || "volume"}>
      <${Facts} of=${{
        Size: bytes(v.size_bytes), "Based on": v.parent, Tenant: v.tenant, Pool: v.pool,
        "On the disks": space?.disks_counted > 0
          && `${bytes(space.volume_bytes)}, snapshots ${bytes(space.snapshot_bytes)}`,
        Labels: Object.entries(v.labels).map((pair) => pair.join("=")).join(", "),
        Limits: Object.entries(v.limits).map(limit).join(", "),
        Created: date(v.created_unix_ms), "Attached by": v.attached ? v.attached_by : "no client",
        Owner: v.owner && `${ownerName(v.owner)} (${v.owner.id})`, "Migrating to": v.migration?.to,
        "Assigned to": v.hosts.join(", "), "Disk id": v.disk_id,
        Origin: v.origin ? `disk ${v.origin.disk_id}, backup ${v.origin.backup}` : "", ...protection,
      }} />
      ${v.client_gone && html`<p class="note warn">Its client is gone: dead, or cut off from the
        cluster. If no guest runs there: <code>ogee volume detach id:${v.id}</code></p>`}
      <div class="buttons">
        <${Action} label="Snapshot" title="Snapshot ${v.path}"
          send=${(fields) => ["POST", `${path}/snapshots`, fields]}
          then=${() => reveal(v.path, v.path)}>
          <${Field} label="Name of the snapshot" name="name" />
        <//>
        <${Clone} name=${v.path} volume=${v.id} reveal=${reveal} />
        <${Action} label="Resize" title="Resize ${v.path}"
          send=${({ size }) => ["POST", `${path}/resize`, { size_bytes: parseBytes(size) }]}>
          <p>It has ${bytes(v.size_bytes)} now. A volume can grow, but not shrink.</p>
          <${Field} label="New size" name="size" placeholder="e.g. 40G" />
        <//>
        <${SetLimits} volume=${v} /><${BackupActions} volume=${v} />
        ${v.parent && html`
          <${Action} label="Flatten" title="Flatten ${v.path}" goesOn
            send=${() => ["POST", `${path}/flatten`]}>
            <p>It copies what it shares with ${v.parent}. Its guest keeps running.</p>
          <//>`}
        <${Action} label="Delete" title="Delete ${v.path}" danger send=${remove}>
          <p>${TRASH} ${v.tenant && html`<b>It belongs to ${v.tenant}.</b>`}</p>
          ${v.owner && html`<p><b>It is a disk of ${ownerName(v.owner)}.</b></p>`}
          ${v.snapshots > 0 && html`
            <${Check} name="all" label="Delete its ${counted(v.snapshots, "snapshot")} too" />`}
        <//>
      </div>
    <//>
    ${v.attached && html`<${Why} volume=${v.id} />`}`;
}

const SnapshotDetail = ({ node: { key, volume, name, snapshot: s, gone }, reveal }) => html`
  <${Card} title=${key} aside="snapshot">
    ${!s ? html`<p class="quiet">${gone ? "This snapshot is gone." : "Loading…"}</p>` : html`
      <${Facts} of=${{
        Size: bytes(s.size_bytes), Clones: number(s.clones), State: s.ready ? "ready" : "sealing",
        Created: date(s.created_unix_ms),
      }} />
      <div class="buttons">
        <${Clone} name=${key} volume=${volume.id} snapshot=${s.id} reveal=${reveal} />
        <${Action} label="Roll back" title="Roll ${volume.path} back to ${name}"
          danger then=${() => reveal(key)} send=${({ all }) => [
            "POST", `${volumePath(volume.id)}/rollback`,
            { snapshot: `id:${s.id}`, whole_group: !!all },
          ]}>
          <p><b>${volume.path} loses all that was written after ${date(s.created_unix_ms)}.</b></p>
          <p>Its size will be ${bytes(s.size_bytes)}. Stop its VM first.</p>
          ${s.group && html`
            <${Check} name="all" label="Roll back all ${s.group_size} of its group" />`}
        <//>
        <${DeleteSnapshot} name=${key} snapshot=${s} />
      </div>`}
  <//>`;

function SnapshotLoader({ volume, keep }) {
  const { data, error } = usePoll(`${volumePath(volume.id)}/snapshots?limit=256`, RARELY);
  const loaded = { list: data, count: volume.snapshots };
  useEffect(() => data && keep((all) => ({ ...all, [volume.id]: loaded })), [data]);
  return html`<${Problem} text=${error} />`;
}

function drawRow({ volume, name, snapshot, gone, clones }, hit) {
  const counts = [[name ? 0 : volume.snapshots, "snapshot"], [clones.length, "clone"]];
  const size = (name ? snapshot : volume)?.size_bytes;
  return html`
    <span class="name ${name ? "snapshot" : ""}">${name ? `@${name}` : volume.path}</span>
    ${!name && health(volume, hit)}
    ${!name && volume.owner && html`<${Tag}>${ownerName(volume.owner)}<//>`}
    ${gone && html`<${Tag}>gone<//>`}
    <small class="counts">${counts.filter(([n]) => n).map((c) => counted(...c)).join(", ")}</small>
    <small class="size">${size && bytes(size)}</small>`;
}

export function Volumes() {
  const volumes = usePoll("volumes?limit=256", RARELY);
  // During an outage this asks for the layout of every volume, so many volumes get a longer pause.
  const outage = usePoll("cluster/outage", volumes.data?.length > 200 ? 2 * RARELY : 2 * OFTEN);
  const hit = outage.data && !outage.stale
    ? new Map(outage.data.map((v) => [v.volume, v])) : undefined;
  const [snapshots, keep] = useState({}), [opened, setOpened] = useState(new Set());
  const [search, setSearch] = useState(""), [selected, select] = useState();
  const nodes = useMemo(() => lineage(volumes.data ?? []), [volumes.data]);
  const inputs = [nodes, snapshots, opened, search];
  const rows = useMemo(() => visibleRows(...inputs), inputs);
  const index = rows.findIndex((row) => row.key === selected), node = rows[index]?.node;
  const toLoad = rows.filter((row) => row.open && !row.node.name).map((row) => row.node.volume)
    .filter((v) => v === node?.volume || snapshots[v.id]?.count !== v.snapshots);

  function toggle(key) {
    const keys = new Set(opened);
    setOpened(keys.delete(key) ? keys : keys.add(key));
  }
  /** Selects a row that may arrive only with the next poll. Opens `source` and all above it. */
  function reveal(key, source = key) {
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
  return html`
    <${Live} polls=${[volumes, outage]}><div class="columns volumes">
      <${Card} title="Volumes" aside="${found}${counted(nodes.size, "volume")}">
        <div class="buttons">
          <input type="search" aria-label="Search volumes" placeholder="Name, owner or disk id"
            value=${search} onInput=${(event) => setSearch(event.target.value)} />
          <${Action} label="Create" title="Create a volume" primary
            then=${(made) => reveal(made.path)} send=${({ volume, size, pool }) =>
              ["POST", "volumes", { path: volume, size_bytes: parseBytes(size), pool }]}>
            <${Field} label="Name" name="volume" placeholder="e.g. team/vm1" />
            <${Field} label="Size" name="size" placeholder="e.g. 20G" />
            <${PoolChoice} />
          <//>
        </div>
        <${Tree} label="Volumes" draw=${(node) => drawRow(node, hit)}
          ...${{ rows, index, search, select, toggle }} />
      <//>
      <div class="stack">
        ${!node ? html`<p class="card empty">Select a volume or a snapshot.</p>`
          : node.name ? html`<${SnapshotDetail} node=${node} reveal=${reveal} />`
          : html`<${VolumeDetail} key=${node.volume.id} volume=${node.volume}
              ...${{ hit, reveal }} />`}
        ${toLoad.map((v) => html`<${SnapshotLoader} key=${v.id} volume=${v} keep=${keep} />`)}
      </div>
    </div><//>`;
}
