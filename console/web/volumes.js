// Volumes, snapshots and clones: the tree, and the details and actions of the selected row.
// Snapshots cost a call for each volume, so only the selected volume's are polled. Other open
// volumes load theirs when their number changes.

import { Action, Field } from "./action.js";
import { call, RARELY, usePoll } from "./api.js";
import { lineage, visibleRows } from "./lineage.js";
import { Tree } from "./tree.js";
import {
  Bar, bytes, Card, counted, date, Facts, html, Live, micros, number, Problem, Tag, time,
} from "./ui.js";

const { useEffect, useMemo, useState } = preactHooks;

function Why({ volume }) {
  const [{ busy, why, at, error }, setState] = useState({});
  function ask() {
    if (busy) return;
    setState({ busy: true });
    call("why", { volume }).then(
      (why) => setState({ why, at: time(Date.now()) }),
      ({ message }) => setState({ error: message }));
  }
  const button = html`<button aria-disabled=${busy} onClick=${ask}>Why slow?</button>`;
  const hint = busy ? "Watching its IO…" : "Watches the volume's IO for three seconds.";
  return html`
    <${Card} title="Where the time goes" aside=${button}>
      <p aria-live="polite" class=${why ? "note busy" : "quiet"}>${why?.answer ?? hint}</p>
      <${Problem} text=${error} />
      ${why?.causes.map((c) => html`<${Bar} value=${c.percent} max="100"
        label=${html`<span>${c.text}</span><span>${c.percent} % · ${micros(c.micros)}</span>`} />`)}
      ${why?.mean_micros > 0 && html`<${Facts} of=${{
        IOPS: number(why.iops), Throughput: `${bytes(why.bytes_per_second)}/s`,
        "Per IO": micros(why.mean_micros), Measured: at,
      }} />`}
      ${why?.notes.map((note) => html`<p class="note warn">${note}</p>`)}
    <//>`;
}

function PoolField() {
  const { data, error } = usePoll("pools", RARELY);
  const options = useMemo(() => data?.map(({ name }) => html`
    <option key=${name} defaultSelected=${name === "default"}>${name}</option>`), [data]);
  return html`
    <label class="field">Pool<select name="pool" required>${options}</select></label>
    <${Problem} text=${data?.length === 0 ? "There is no pool yet: ogee pool create" : error} />`;
}

const Clone = ({ source, reveal }) => html`
  <${Action} route="clone" label="Clone" title="Clone ${source}"
    send=${({ volume }) => ({ source, volume })} then=${(made) => reveal(made.path, source)}>
    <${Field} label="Name of the clone" name="volume" />
  <//>`;

function VolumeDetail({ volume: v, reveal }) {
  const limit = ([kind, { rate }]) =>
    `${kind.replaceAll("_", " ")} ${kind.includes("iops") ? number(rate) : `${bytes(rate)}/s`}`;
  return html`
    <${Card} title=${v.path} aside="volume">
      <${Facts} of=${{
        Size: bytes(v.size_bytes), "Based on": v.parent, Owner: v.owner,
        Limits: Object.entries(v.limits).map(limit).join(", "),
        Created: date(v.created_unix_ms), "Attached by": v.attached ? v.attached_by : "no client",
      }} />
      ${v.client_gone && html`<p class="note warn">Its client is gone: dead, or cut off from the
        MDS. If no guest runs there: <code>ogee volume detach ${v.path}</code></p>`}
      <div class="buttons">
        <${Action} route="snapshot" label="Snapshot" title="Snapshot ${v.path}"
          send=${({ name }) => ({ snapshot: `${v.path}@${name}` })}
          then=${() => reveal(v.path, v.path)}>
          <${Field} label="Name of the snapshot" name="name" />
        <//>
        <${Clone} source=${v.path} reveal=${reveal} />
        <${Action} route="resize" label="Resize" title="Resize ${v.path}"
          send=${({ size }) => ({ volume: v.path, size })}>
          <p>It has ${bytes(v.size_bytes)} now. A volume can grow, but not shrink.</p>
          <${Field} label="New size" name="size" placeholder="e.g. 40G" />
        <//>
      </div>
    <//>
    <${Why} key=${v.id} volume=${v.path} />`;
}

const SnapshotDetail = ({ node: { key, volume, name, snapshot: s, gone }, reveal }) => html`
  <${Card} title=${key} aside="snapshot">
    ${!s ? html`<p class="quiet">${gone ? "This snapshot is gone." : "Loading…"}</p>` : html`
      <${Facts} of=${{
        Size: bytes(s.size_bytes), Clones: number(s.clones), State: s.ready ? "ready" : "sealing",
        Created: date(s.created_unix_ms),
      }} />
      <div class="buttons">
        <${Clone} source=${key} reveal=${reveal} />
        <${Action} route="rollback" label="Roll back" title="Roll ${volume.path} back to ${name}"
          danger send=${() => ({ snapshot: key })} then=${() => reveal(key)}>
          <p><b>${volume.path} loses all that was written after ${date(s.created_unix_ms)}.</b></p>
          <p>Its size will be ${bytes(s.size_bytes)}. Stop its VM first.</p>
        <//>
      </div>`}
  <//>`;

function SnapshotLoader({ volume, keep }) {
  const { data, error } = usePoll("snapshots", RARELY, { volume: volume.path });
  const loaded = { list: data, count: volume.snapshots };
  useEffect(() => data && keep((all) => ({ ...all, [volume.id]: loaded })), [data]);
  return html`<${Problem} text=${error} />`;
}

function drawRow({ volume, name, snapshot, gone, clones }) {
  const counts = [[name ? 0 : volume.snapshots, "snapshot"], [clones.length, "clone"]];
  const size = (name ? snapshot : volume)?.size_bytes;
  return html`
    <span class="name ${name ? "snapshot" : ""}">${name ? `@${name}` : volume.path}</span>
    ${!name && volume.attached && (volume.client_gone
      ? html`<${Tag} tone="warn">client gone<//>` : html`<${Tag} tone="good">attached<//>`)}
    ${gone && html`<${Tag}>gone<//>`}
    <small class="counts">${counts.filter(([n]) => n).map((c) => counted(...c)).join(", ")}</small>
    <small class="size">${size && bytes(size)}</small>`;
}

export function Volumes() {
  const volumes = usePoll("volumes", RARELY);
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
    <${Live} polls=${[volumes]}><div class="columns volumes">
      <${Card} title="Volumes" aside="${found}${counted(nodes.size, "volume")}">
        <div class="buttons">
          <input type="search" aria-label="Search volumes" placeholder="Search" value=${search}
            onInput=${(event) => setSearch(event.target.value)} />
          <${Action} route="create" label="Create" title="Create a volume" primary
            then=${(made) => reveal(made.path)}>
            <${Field} label="Name" name="volume" placeholder="e.g. team/vm1" />
            <${Field} label="Size" name="size" placeholder="e.g. 20G" />
            <${PoolField} />
          <//>
        </div>
        <${Tree} label="Volumes" draw=${drawRow} ...${{ rows, index, search, select, toggle }} />
      <//>
      <div class="stack">
        ${!node ? html`<p class="card empty">Select a volume or a snapshot.</p>`
          : node.name ? html`<${SnapshotDetail} node=${node} reveal=${reveal} />`
          : html`<${VolumeDetail} volume=${node.volume} reveal=${reveal} />`}
        ${toLoad.map((v) => html`<${SnapshotLoader} key=${v.id} volume=${v} keep=${keep} />`)}
      </div>
    </div><//>`;
}
