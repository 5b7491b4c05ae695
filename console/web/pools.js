// The pools: how full they are, and how many failures they survive.

import { Action, Check, Field, Optional } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { forecast, History } from "./charts.js";
import { searchLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import { bytes, Card, counted, GuideLink, html, Live, Tag, Usage } from "./ui.js";

const PoolFields = ({ pool }) => html`
  <${Field} label="Replicas, each in another zone" name="replicas" type="number" min="1"
    defaultValue=${pool?.replicas ?? 3} />
  <${Check} name="fragile" label="Allow fewer than 3 replicas" />
  <${Optional} label="Copysets (their number can only rise)" name="copysets" type="number" min="1"
    placeholder="grows with the disks" defaultValue=${pool?.copysets_wanted || ""} />`;

/** What the user has changed in the `PoolFields`. */
function settings({ name, replicas, copysets, fragile }, old) {
  if (+replicas < Math.min(3, old?.replicas ?? 3) && !fragile) {
    throw new Error("with fewer than 3 replicas, one failed disk leaves a single copy, or none");
  }
  const changed = (text, was) => (+text === was ? undefined : +text);
  return {
    name, replicas: changed(replicas, old?.replicas),
    copysets: changed(copysets, old?.copysets_wanted),
  };
}

function state({ replicas, copysets_changing: changing, failures_survived: failures, zones_down }) {
  if (zones_down) return html`<${Tag} tone="warn">disks down in ${counted(zones_down, "zone")}<//>`;
  if (changing) return html`<${Tag} tone="busy">${counted(changing, "copyset")} to change<//>`;
  if (!failures) return html`<${Tag} tone="warn">no failure<//>`;
  if (replicas === 2) {
    return html`the loss of 1 zone, <${GuideLink} to="two-hosts.md">with an arbiter<//>`;
  }
  return `the loss of ${counted(failures, "zone")}`;
}

const ratio = (p) => p.logical_bytes / (p.stored_bytes || 1);

function compression(p) {
  const setting = p.compress_after_seconds ? "zstd" : "off";
  if (p.stored_bytes === p.logical_bytes) return setting;
  return html`${setting}, ${ratio(p).toFixed(2)}×
    <small>${bytes(p.logical_bytes)} in ${bytes(p.stored_bytes)}</small>`;
}

function Forecast({ pool }) {
  const history = usePoll(`history?range=hour&pool=${pool}`, 4 * RARELY).data;
  return history && html`<small>${forecast(history)}</small>`;
}

const used = (p) => p.raw_capacity_bytes - p.raw_free_bytes;
const COLUMNS = [
  {
    name: "Pool", by: (p) => p.name, cell: (p) => html`
      <a href="#pools/${p.name}"><b>${p.name}</b></a>
      <small><a href=${searchLink("volumes", "pool", p.name)}>its volumes</a></small>`,
  },
  { name: "Survives", by: (p) => p.failures_survived, cell: state },
  figure("Left for volumes", (p) => p.available_bytes, (left, p) =>
    html`${bytes(left)}<${Forecast} pool=${p.name} />`),
  {
    name: "Raw space used", by: (p) => used(p) / (p.raw_capacity_bytes || 1),
    cell: (p) => html`<${Usage} used=${used(p)} max=${p.raw_capacity_bytes} />`,
  },
  { name: "Compression", by: ratio, cell: compression },
  figure("Replicas", (p) => p.replicas),
  figure("Disks", (p) => p.chunkservers, (n, p) =>
    html`<a href=${searchLink("hosts", "pool", p.name)}>${n}</a>`),
  figure("Zones", (p) => p.zones),
  figure("Copysets", (p) => p.copysets),
  actions((p) => html`
    <${Action} needs="admin" label="Edit" title="Change pool ${p.name}" goesOn
      send=${(fields) => ["PATCH", `pools/${p.name}`, settings(fields, p)]}>
      <p>Guests keep running meanwhile.</p><${PoolFields} pool=${p} />
    <//>
    <${Action} needs="admin" label="Remove" title="Remove pool ${p.name}" danger
      send=${() => ["DELETE", `pools/${p.name}`]}>
      <p>It must have no volumes, not even in the trash.</p>
    <//>`),
];

export const NewPool = ({ name }) => html`
  <${Action} needs="admin" label="New pool" title="New pool" primary
    send=${(fields) => ["POST", "pools", settings(fields)]}>
    <p>It takes the disks that were <${GuideLink} to="pools.md">set up for its name<//>.</p>
    <${Field} label="Name" name="name" defaultValue=${name} /><${PoolFields} />
  <//>`;

/** `id` names the pool whose history is shown. By default that is the first one. */
export function Pools({ id }) {
  const pools = usePoll("pools"), chosen = id ?? pools.data?.[0]?.name;
  return html`
    <${Live} polls=${[pools]}><${Card} title="Pools" aside=${html`<${NewPool} />`}>
      <${Table} items=${pools.data} columns=${COLUMNS} order="Pool"
        none="There is no pool, so no volume can be created." />
    <//><//>
    ${chosen && html`<${History} title="History of pool ${chosen}" of=${[`pool=${chosen}`]} />`}`;
}
