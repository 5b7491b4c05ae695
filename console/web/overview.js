// The first page: health, capacity, IO and moves. A stale status never shows as healthy.

import { RARELY, usePoll } from "./api.js";
import { lagLinks } from "./mirrors.js";
import { protectionLinks } from "./policies.js";
import { volumeLink } from "./route.js";
import { figure, Table } from "./table.js";
import {
  Bar, bytes, Card, counted, diskName, Facts, GuideLink, html, Live, number, outageTone, outlook,
  rate, SEVERITY_TONES, Tag, time,
} from "./ui.js";

const HEADLINES = {
  served: ["good", "OK: all guests are served"],
  "at-risk": ["warn", "At risk"],
  "stalled": ["bad", "Stalled: some guests wait"],
};
/** The time without a sample that breaks a line, in ms. */
const GAP = 10000;

/** Text in which backticks surround commands. */
const withCode = (text) =>
  text.split("`").map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));

/** Problems of one kind share their remedy. */
const Problems = ({ problems }) => html`
  <ul class="problems">${[...Map.groupBy(problems, (p) => p.kind)].map(([kind, all]) => html`
    <li class="note ${SEVERITY_TONES[all[0].severity] ?? "busy"}">
      ${all.map((p) => html`<b>${p.text}</b>`)}
      <p>${withCode(all[0].remedy)} <${GuideLink} to=${all[0].guide}>More on ${kind}<//></p>
    </li>`)}</ul>`;

function Health({ data: s, stale }) {
  const [tone, headline] = stale ? ["", "Health unknown"] : HEADLINES[s.health];
  const mds = s.mds.filter((node) => node.role !== "removed");
  return html`
    <section class="card health ${tone}">
      <h1 aria-live="polite">${headline}</h1>
      ${s.problems.length > 0 && html`<${Problems} problems=${s.problems} />`}
      <${Facts} of=${{
        Volumes: number(s.volumes),
        Backups: s.volumes > 0 && protectionLinks(Object.entries(s.protection.volumes)),
        "Mirror lag": s.mirrors.length > 0 && lagLinks(s.mirrors),
        "Disks up": `${s.chunkservers_up} of ${s.chunkservers}`,
        "MDS nodes up": `${mds.filter((node) => node.up).length} of ${mds.length}`,
        "Degraded copysets": `${s.copysets_degraded} of ${s.copysets}`,
      }} />
    </section>`;
}

const OUTAGE_COLUMNS = [
  {
    name: "Volume", by: (v) => v.volume,
    cell: (v) => html`<a href=${volumeLink(v.volume_id)}>${v.volume}</a>`,
  },
  {
    name: "Effect", by: (v) => v.effect,
    cell: (v) => html`<${Tag} tone=${outageTone(v)}>${v.effect}<//>`,
  },
  { name: "Attached by", by: (v) => (v.client_gone ? `${v.attached_by} (gone)` : v.attached_by) },
  figure("Part", (v) => v.percent, (percent) => `${percent} %`),
];

function Outage() {
  const outage = usePoll("cluster/outage", RARELY);
  return html`
    <${Card} title="Affected volumes"><${Live} polls=${[outage]}>
      <${Table} items=${outage.data} id=${(v) => v.volume_id} columns=${OUTAGE_COLUMNS}
        none="No volume is affected." />
    <//><//>`;
}

function Capacity(status) {
  const { available_bytes: free, usable_capacity_bytes: usable, raw_capacity_bytes: raw } = status;
  const rawUsed = raw - status.raw_free_bytes;
  const label = `Raw, replicas included: ${bytes(rawUsed)} of ${bytes(raw)} used; `
    + `full volumes would take ${bytes(status.provisioned_bytes)}`;
  return html`
    <${Card} title="Capacity" aside="for volumes, after replication">
      <${Facts} big of=${{ Free: bytes(free), Used: bytes(usable - free), Usable: bytes(usable) }} />
      <${Bar} value=${usable - free} max=${usable} label=${label} />
    <//>`;
}

/** Draws `read_<field>` and `write_<field>` of the load that the server has recorded. */
function Chart({ title, load, field, format, base }) {
  const samples = load.map((s) => ({
    at: s.unix_ms, read: s[`read_${field}`], write: s[`write_${field}`],
  }));
  const now = samples.at(-1), { at } = now;
  const peak = 1.1 * Math.max(9, ...samples.flatMap((s) => [s.read, s.write]));
  const step = base ** Math.floor(Math.log(peak) / Math.log(base));
  const top = Math.ceil(peak / step) * step, span = Math.max(GAP, at - (samples[0]?.at ?? at));
  const line = (kind) => samples.map((s, i) => {
    const pen = i > 0 && s.at - samples[i - 1].at < GAP ? "L" : "M";
    return `${pen}${100 - (100 * (at - s.at)) / span} ${100 - (100 * s[kind]) / top}h0`;
  }).join("");
  const legend = html`<div class="buttons">${["read", "write"].map((kind) => html`
    <span class="legend ${kind}">${kind} <b>${format(now[kind])}</b></span>`)}</div>`;
  return html`
    <${Card} title=${title} aside=${legend}><div class="chart">
      ${format(top)}
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true">
        <path d="M0 0h100M0 50h100M0 100h100" />
        <path class="read" d=${line("read")} /><path class="write" d=${line("write")} />
      </svg>
      <footer><span>−${Math.round(span / 1000)} s</span>${time(at)}</footer>
    </div><//>`;
}

function Moves({ data }) {
  const { moves, waiting } = data, disks = usePoll("cluster/chunkservers", RARELY).data;
  const names = new Map(disks?.map((d) => [d.id, diskName(d)]));
  const way = (m) =>
    [m.from, m.to].filter(Boolean).map((id) => names.get(id) ?? `chunkserver ${id}`);
  return html`
    <${Card} title="Moves" aside=${waiting > 0 && `${counted(waiting, "replica")} waiting`}>
      ${moves.length + waiting > 0 ? html`<b>${outlook(data)}</b>`
        : html`<p class="empty">No replica is being moved or rebuilt.</p>`}
      ${data.stranded > 0 && html`<p class="note warn">No disk can take${" "}
        ${counted(data.stranded, "replica")}. Add a disk, or undrain one.</p>`}
      ${moves.map((m) => html`<${Bar} value=${m.copied_bytes} max=${m.bytes} label=${html`
        <span>Copyset ${m.copyset}, ${way(m).join(" → ")}, ${m.state}</span>
        <span>${bytes(m.copied_bytes)} of ${bytes(m.bytes)}</span>`} />`)}
    <//>`;
}

export function Overview() {
  const status = usePoll("cluster/status"), load = usePoll("cluster/load");
  const moves = usePoll("cluster/moves");
  const polls = [status, load, moves], health = status.data?.health;
  return html`
    ${status.status === 503 && html`<p class="note bad">
      <b>The MDS does not answer.</b> More than half of its nodes must run and reach each other.
      ${" "}Start those that are down. <${GuideLink} to="mds-nodes.md">More on MDS nodes<//></p>`}
    <${Live} polls=${polls}>
      <${Health} data=${status.data} stale=${status.stale} />
      <div class="columns">
        ${load.data?.length > 0 && html`
          <${Chart} title="IOPS" load=${load.data} field="iops" base=${10} format=${number} />
          <${Chart} title="Throughput" load=${load.data} field="bytes_per_second" base=${2}
            format=${rate} />`}
        <${Capacity} ...${status.data} />
        ${moves.data && html`<${Moves} data=${moves.data} />`}
      </div>
      ${health !== "served" && html`<${Outage} key=${health} />`}
    <//>`;
}
