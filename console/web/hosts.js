// The storage hosts, their disks with the drives below, the balance, the MDS nodes and the clients.
// A disk is a chunkserver.

import { Action, Check, Field } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { History } from "./charts.js";
import { Status } from "./problems.js";
import { route, searchLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import {
  bytes, Card, counted, diskName, duration, html, Live, outlook, parseBytes, Tag, Usage,
} from "./ui.js";

const steer = (changes) => ["PATCH", "cluster/rebalance", changes];

function Balance({ data: b, disks }) {
  const stranded = usePoll("cluster/moves").data?.stranded;
  const moving = b.moves + b.running > 0, limit = b.limit_bytes_per_second;
  const left = disks.reduce((n, d) => n + (d.out ? d.copysets : 0), 0);
  const verb = b.paused ? "Resume" : "Pause";
  const buttons = html`
    <div class="buttons">
      ${b.paused && html`<${Tag} tone="warn">paused<//>`}
      <${Action} needs="admin" label=${verb} title="${verb} balancing"
        send=${() => steer({ paused: !b.paused })}>
        <p>${b.paused ? `The plan has ${counted(b.moves, "move")} with ${bytes(b.bytes)}.`
          : "Running moves finish, and lost replicas are still rebuilt."}</p>
      <//>
      <${Action} needs="admin" label="Set limit" title="Limit the moves"
        send=${({ limit }) => steer({ limit_bytes_per_second: parseBytes(limit) })}>
        <p>The limit holds for balancing and draining, not for rebuilds. 0 removes it.</p>
        <${Field} label="Bytes per second" name="limit" placeholder="e.g. 50M" />
      <//>
    </div>`;
  return html`
    <${Card} title="Balance" aside=${buttons}><p>
      ${moving && `${counted(b.moves, "move")} planned, ${b.running} running; ${outlook(b)}. `}
      ${left > 0 && `Disks that are out still have ${counted(left, "replica")}. `}
      ${b.waits && "Waiting until every disk has been up for a while. "}
      ${!moving && !left && !b.waits && "Balanced. "}
      ${limit ? `Limit: ${bytes(limit)}/s.` : "No limit."}
    </p>${stranded > 0 && html`<p class="note warn">
      ${`This cannot finish: no disk can take ${counted(stranded, "replica")}.`}
      ${" "}Add a disk, or undrain one.</p>`}<//>`;
}

/** Drains the host or disk at `path`, or undoes that if it is `out`. */
function Drain({ name, path, out }) {
  const verb = out ? "Undrain" : "Drain";
  return html`
    <${Action} needs="admin" label=${verb} danger=${!out} title="${verb} ${name}" goesOn
      send=${() => ["PATCH", path, { out: !out }]}>
      <p>${out ? "It returns to service and gets its share of replicas."
        : "Other disks take over its replicas. Leave it running until it has none."}</p>
      ${out === true && html`<p>Failing and flapping disks stay out. Undrain those one by one.</p>`}
      ${["failing", "flapping"].includes(out) && html`
        <p><b>Ogee took it out because it was ${out}. Repair the cause first.</b></p>`}
    <//>`;
}

/** The checks before a maintenance, and what it means to override each. */
const STOP_CHECKS = Object.entries({
  redundancy: "the cluster has too few replicas or MDS nodes to spare any host",
  replicas: "other replicas are down or behind",
  mds: "other MDS nodes are down or behind",
  space: "a disk is full",
  clients: "a client waits or does not report",
  nvme: "an NVMe host has no other path",
});
const skipped = (fields) => STOP_CHECKS.map(([check]) => check).filter((check) => fields[check]);

function hostActions({ name, maintenance_seconds_left: left, ...h }) {
  const path = `cluster/hosts/${encodeURIComponent(name)}`, hasBegun = left != null;
  return html`
    <${Action} needs="admin" label=${hasBegun ? "Extend" : "Start maintenance"} goesOn
      title="Maintenance of ${name}" send=${({ minutes, ...fields }) =>
        ["PUT", `${path}/maintenance`, { seconds: 60 * minutes, skip: skipped(fields) }]}>
      <p>Ogee checks that the cluster can spare this host, and moves its leaders away.</p>
      <p>Its replicas are not rebuilt elsewhere until the time is over.</p>
      ${h.attached_volumes > 0 && html`
        <p><b>It has ${counted(h.attached_volumes, "volume")} attached. Move those guests.</b></p>`}
      <${Field} label="Minutes from now" name="minutes" type="number" min="1"
        defaultValue=${60 + Math.ceil((left ?? 0) / 60)} />
      ${!hasBegun && html`
        <details><summary>Skip a check, although IO may pause</summary>
          ${STOP_CHECKS.map(([check, what]) => html`
            <${Check} key=${check} name=${check} label="${check}: ${what}" />`)}
        </details>`}
    <//>
    ${hasBegun && html`
      <${Action} needs="admin" label="End maintenance" title="End the maintenance of ${name}"
        send=${() => ["DELETE", `${path}/maintenance`]} />`}
    ${h.chunkservers.length > 0 && html`
      <${Drain} name="all disks of ${name}" path=${path}
        out=${h.chunkservers_out === h.chunkservers.length} />`}`;
}

const disksDown = (h) => h.chunkservers.length - h.chunkservers_up;

function hostState(h) {
  const left = h.maintenance_seconds_left, down = disksDown(h), all = h.chunkservers.length;
  return html`
    ${all > 0 && html`
      <${Tag} tone=${down ? "bad" : "good"}>${all - down} of ${counted(all, "disk")} up<//>`}
    ${h.chunkservers_out > 0 && html`<${Tag} tone="warn">${h.chunkservers_out} out<//>`}
    ${left != null && html`
      <${Tag} tone="busy">maintenance<//>
      <small>${h.leaders || h.leads_mds ? "it still leads" : "its leaders have moved"};
        ${` ${duration(left)} left`}</small>`}`;
}

const HOST_COLUMNS = [
  {
    name: "Host", by: (h) => h.name, cell: (h) => html`
      <a href="#hosts/history?host=${encodeURIComponent(h.name)}"><b>${h.name}</b></a>
      <small>${h.ips.join(", ")}</small>`,
  },
  { name: "State", by: (h) => -disksDown(h), cell: hostState },
  { name: "Zone", by: (h) => h.zones.join(", ") },
  figure("Leaders", (h) => h.leaders),
  figure("Attached volumes", (h) => h.attached_volumes, (n, h) =>
    html`<a href=${searchLink("volumes", "host", h.name)}>${n}</a>`),
  actions(hostActions),
];

/** Pairs of a tone and a word. */
const diskTags = (d) => [
  [d.state === "up" ? "good" : "bad", d.state],
  d.full && ["bad", "full"],
  d.drives.some((drive) => drive.health === "failed") && ["bad", "SMART failed"],
  d.bad_pages > 0 && ["warn", counted(d.bad_pages, "bad page")],
  d.slow && ["warn", "slow"],
  d.out && ["warn", `out (${d.out})`],
].filter(Boolean);

function drive({ device, model, serial, health, wear_percent: wear, media_errors: errors }) {
  const smart = [
    health && `SMART ${health}`, wear != null && `${wear} % worn`,
    errors && counted(errors, "media error"),
  ];
  return html`
    <div>${device} ${model}</div>${serial && html`<small>serial <b>${serial}</b></small>`}
    <small>${smart.filter(Boolean).join(", ")}</small>`;
}

const DISK_FIELDS = {
  host: (d) => d.host, path: (d) => d.path, pool: (d) => d.pool, zone: (d) => d.zone,
  state: (d) => [d.out && "out", ...diskTags(d).map(([, word]) => word)],
  drive: (d) =>
    [d.device, ...d.drives.flatMap(({ device, model, serial }) => [device, model, serial])],
  id: (d) => d.id,
};
const used = (d) => (d.free_bytes == null ? null : d.capacity_bytes - d.free_bytes);
const DISK_COLUMNS = [
  {
    name: "Disk", by: diskName, cell: (d) => html`
      <a href="#hosts/history?disk=${d.id}"><b>${diskName(d)}</b></a>
      <small>chunkserver ${d.id} · ${d.addr} · pool ${d.pool}</small>`,
  },
  {
    name: "State",
    by: (d) => Math.min(...diskTags(d).map(([tone]) => ["bad", "warn", "good"].indexOf(tone))),
    cell: (d) => html`
      ${diskTags(d).map(([tone, word]) => html`<${Tag} tone=${tone}>${word}<//>`)}
      <small>${d.disk_error || d.slow}</small>
      ${d.state !== "up" && html`<small>${d.unit}</small>`}`,
  },
  {
    name: "Drive", by: (d) => d.drives[0]?.model || d.device,
    cell: (d) =>
      (d.drives.length ? d.drives.map(drive) : html`${d.device}<small>${d.file_system}</small>`),
  },
  figure("Used", (d) => used(d) && used(d) / d.capacity_bytes, (_, d) =>
    html`<${Usage} used=${used(d)} max=${d.capacity_bytes} isFull=${d.full} />`),
  figure("Replicas", (d) => d.copysets, (n, { planned = n }) =>
    html`${n}${planned !== n && html`<small>${planned} planned</small>`}`),
  figure("Leaders", (d) => d.leaders),
  figure("IOPS", (d) => (d.state === "up" ? d.read_iops + d.write_iops : null)),
  { name: "Version", by: (d) => d.version },
  actions((d) => html`
    <${Drain} name=${diskName(d)} path="cluster/chunkservers/${d.id}" out=${d.out} />`),
];

const MDS_COLUMNS = [
  { name: "Node", by: (n) => n.id, cell: (n) => html`<b>MDS ${n.id}</b><small>${n.addr}</small>` },
  {
    name: "State", by: (n) => +n.up,
    cell: (n) => html`<${Tag} tone=${n.up ? "good" : "bad"}>${n.up ? "up" : "down"}<//>`,
  },
  { name: "Role", by: (n) => n.role },
  { name: "Version", by: (n) => n.version },
];

const CLIENT_COLUMNS = [
  { name: "Version", by: ([version]) => version },
  figure("Clients", ([, clients]) => clients.length),
  figure("Volumes", ([, clients]) => clients.reduce((n, c) => n + c.volumes, 0)),
];

/** The page of the host or the disk that the address names. */
function HostHistory() {
  const { query } = route(), disks = usePoll("cluster/chunkservers");
  const host = query.get("host"), disk = +query.get("disk");
  const own = disks.data?.filter((d) => (host ? d.host === host : d.id === disk));
  const name = host ?? (own?.[0] ? diskName(own[0]) : `chunkserver ${disk}`);
  return html`
    <${History} title="History of ${name}"
      of=${[host ? `host=${encodeURIComponent(host)}` : `disk=${disk}`]} />
    <${Live} polls=${[disks]}><${Card} title="Disks">
      <${Table} items=${own} columns=${DISK_COLUMNS.filter(({ name }) => name !== "Version")}
        none="It has no disk." />
    <//><//>`;
}

export const Hosts = ({ id }) => html`<${id === "history" ? HostHistory : AllHosts} />`;

function AllHosts() {
  const hosts = usePoll("cluster/hosts"), disks = usePoll("cluster/chunkservers");
  const balance = usePoll("cluster/rebalance"), status = preactHooks.useContext(Status);
  const versions = usePoll("cluster/versions", RARELY);
  const { daemons = [], clients = [], finalised = true } = versions.data ?? {};
  const version = (kind, id) => daemons.find((d) => d.kind === kind && d.id === id)?.version;
  const planned = (id) => balance.data?.disks.find((d) => d.chunkserver === id)?.replicas_then;
  const all = (disks.data ?? [])
    .map((d) => ({ ...d, version: version("chunkserver", d.id), planned: planned(d.id) }));
  const nodes = status.data?.mds.map((n) => ({ ...n, version: version("mds", n.id) }));
  const builds = [...Map.groupBy(clients, (c) => c.version || "older")];
  return html`
    <${Live} polls=${[disks, hosts, status, balance, versions]}>
      ${!finalised && html`
        <p class="note busy">An upgrade is in progress: ogee cluster upgrade</p>`}
      <${Card} title="Storage hosts" aside=${hosts.data && counted(hosts.data.length, "host")}>
        <${Table} items=${hosts.data} id=${(h) => h.name} columns=${HOST_COLUMNS} order="Host" />
      <//>
      <${Card} title="Disks" aside=${counted(all.length, "disk")}>
        <${Table} items=${all} columns=${DISK_COLUMNS} fields=${DISK_FIELDS} order="Disk"
          none="The cluster has no disk." />
      <//>
      ${balance.data && html`<${Balance} data=${balance.data} disks=${all} />`}
      <div class="columns">
        <${Card} title="MDS nodes" aside=${status.data && `${status.data.mds_may_fail} may fail`}>
          <${Table} items=${nodes} columns=${MDS_COLUMNS} />
        <//>
        ${builds.length > 0 && html`<${Card} title="Clients">
          <${Table} items=${builds} id=${([version]) => version} columns=${CLIENT_COLUMNS} />
        <//>`}
      </div>
    <//>`;
}
