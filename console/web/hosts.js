// The balance, the disks of each host, the MDS nodes and the clients. A disk is a chunkserver.

import { Action, Field } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { Bar, bytes, Card, counted, html, Live, outlook, parseBytes, Table, Tag } from "./ui.js";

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

function diskRow(d, version, planned = d.copysets) {
  const used = d.capacity_bytes - d.free_bytes, verb = d.out ? "Undrain" : "Drain";
  return [
    d.id,
    html`<b>${d.host}</b> · disk ${d.id}<small>${d.addr} · pool ${d.pool}</small>`,
    html`
      <${Tag} tone=${d.state === "up" ? "good" : "bad"}>${d.state}<//>
      ${d.full && html`<${Tag} tone="bad">full<//>`}${d.slow && html`<${Tag} tone="warn">slow<//>`}
      ${d.out && html`<${Tag} tone="warn">out (${d.out})<//>`}
      <small>${d.disk_error || d.slow}</small>`,
    html`<${Bar} value=${used} max=${d.capacity_bytes} tone=${d.full ? "bad" : "busy"}
      label="${bytes(used)} of ${bytes(d.capacity_bytes)}" />`,
    html`${d.copysets}${planned !== d.copysets && html`<small>${planned} planned</small>`}`,
    d.leaders,
    version,
    html`
      <${Action} needs="admin" label=${verb} danger=${!d.out}
        title="${verb} disk ${d.id} of ${d.host}" goesOn
        send=${() => ["PATCH", `cluster/chunkservers/${d.id}`, { out: !d.out }]}>
        <p>${d.out ? "The disk returns to service and gets its share of replicas."
          : `Other disks take over its ${counted(d.copysets, "replica")}, where there is room.
            Leave it running until it has none.`}</p>
      <//>`,
  ];
}

export function Hosts() {
  const disks = usePoll("cluster/chunkservers"), balance = usePoll("cluster/rebalance");
  const status = usePoll("cluster/status"), versions = usePoll("cluster/versions", RARELY);
  const { daemons = [], clients = [], finalised = true } = versions.data ?? {};
  const version = (kind, id) => daemons.find((d) => d.kind === kind && d.id === id)?.version || "–";
  const planned = (id) => balance.data?.disks.find((d) => d.chunkserver === id)?.replicas_then;
  const byHost = (a, b) => a.host.localeCompare(b.host, "en", { numeric: true });
  const all = disks.data?.toSorted(byHost) ?? [], hosts = new Set(all.map((d) => d.host));
  const nodes = (status.data?.mds ?? []).map((n) => [
    n.id, html`<b>MDS ${n.id}</b><small>${n.addr}</small>`,
    html`<${Tag} tone=${n.up ? "good" : "bad"}>${n.up ? "up" : "down"}<//>`,
    n.role, version("mds", n.id),
  ]);
  const builds = [...Map.groupBy(clients, (c) => c.version || "older")].map(([name, list]) =>
    [name, name, list.length, list.reduce((n, c) => n + c.volumes, 0)]);
  return html`
    <${Live} polls=${[disks, status, balance, versions]}>
      ${!finalised && html`<p class="note busy">An upgrade is in progress: ogee cluster upgrade</p>`}
      ${balance.data && html`<${Balance} data=${balance.data} disks=${all} />`}
      <${Card} title="Disks" aside="${counted(all.length, "disk")}, ${counted(hosts.size, "host")}">
        <${Table} head=${["Host", "State", "Used", "Replicas", "Leaders", "Version", ""]}
          rows=${all.map((d) => diskRow(d, version("chunkserver", d.id), planned(d.id)))} />
      <//>
      <div class="columns">
        <${Card} title="MDS nodes" aside=${status.data && `${status.data.mds_may_fail} may fail`}>
          <${Table} head=${["Node", "State", "Role", "Version"]} rows=${nodes} />
        <//>
        ${builds.length > 0 && html`<${Card} title="Clients">
          <${Table} head=${["Version", "Clients", "Volumes"]} rows=${builds} />
        <//>`}
      </div>
    <//>`;
}
