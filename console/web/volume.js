// The page of one volume: what it is, where the time of its IO goes, its history, its snapshots
// and its backups.

import { OFTEN, RARELY, usePoll, volumePath } from "./api.js";
import { Repositories } from "./backups.js";
import { History } from "./charts.js";
import { Family } from "./family.js";
import { MirrorFact } from "./mirrors.js";
import { MoveFact } from "./move.js";
import { exportLink } from "./nvme.js";
import { protectionFacts } from "./policies.js";
import { searchLink, vmLink, volumeLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import {
  Bar, bytes, Card, date, Facts, html, keyName, limitsText, Live, micros, number, outageTone,
  Problem, rate, Tag, time,
} from "./ui.js";
import { DeleteSnapshots, ownerName, SnapshotActions, VolumeActions } from "./volume-actions.js";

const { useMemo } = preactHooks;

export const labelsOf = ({ labels }) => Object.entries(labels).map((pair) => pair.join("="));

/** A client describes itself as HOST PROGRAM PID. */
export const hostOf = (volume) => volume.attached_by.split(" ")[0];

/**
 * A poll whose `hit` has the volumes in trouble, by id, unless it is stale. During an outage the
 * server asks for the layout of every volume.
 */
export function useOutage(pause) {
  const poll = usePoll("cluster/outage", pause), current = poll.stale ? undefined : poll.data;
  const hit = useMemo(() => current && new Map(current.map((v) => [v.volume_id, v])), [current]);
  return { ...poll, hit };
}

/** Green only if `hit` is current, and lacks this volume. The worst has the lowest `rank`. */
export function health(volume, hit) {
  const trouble = hit?.get(volume.id), tone = trouble && outageTone(trouble);
  if (trouble) return { rank: tone === "bad" ? 0 : 1, tone, word: trouble.effect };
  if (volume.nvme_export) return { rank: 4, word: "exported" };
  if (volume.client_gone) return { rank: 2, tone: "warn", word: "client gone" };
  if (volume.migration) return { rank: 3, word: "migrating" };
  const role = volume.mirror_role;
  if (role && role !== "primary") return { rank: 6, word: role };
  return volume.attached ? { rank: 4, tone: hit && "good", word: "attached" }
    : { rank: 5, word: "detached" };
}

export const Health = ({ tone, word }) => html`<${Tag} tone=${tone}>${word}<//>`;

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
        IOPS: number(why.iops), Throughput: rate(why.bytes_per_second),
        "Per IO": micros(why.mean_micros), Measured: time(at),
      }} />`}
      ${why?.notes.map((note) => html`<p class="note warn">${note}</p>`)}
    <//>`;
}

/** A link to all volumes that have this value too. */
const alike = (field, value, text = value) =>
  value && html`<a href=${searchLink("volumes", field, value)}>${text}</a>`;

const facts = (v, space) => ({
  Size: bytes(v.size_bytes),
  "On the disks": space?.disks_counted > 0
    && `${bytes(space.volume_bytes)}, snapshots ${bytes(space.snapshot_bytes)}`,
  "Based on": v.parent && html`<a href=${volumeLink(v.parent_volume_id)}>${v.parent}</a>`,
  Flattened: v.flatten_total > 0 && `${Math.floor((100 * v.flatten_done) / v.flatten_total)} %`,
  Tenant: alike("tenant", v.tenant), Pool: alike("pool", v.pool),
  "Moving to": v.move_task && html`<${MoveFact} key=${v.move_task} volume=${v} />`,
  Mirror: v.mirror_role && html`<${MirrorFact} key=${v.id} volume=${v} />`,
  Exported: v.nvme_export && html`<a href=${exportLink(v.nvme_export)}>over NVMe/TCP</a>`,
  "Encrypted with": v.key && alike("key", v.key, keyName(v)),
  Labels: labelsOf(v).length > 0
    && labelsOf(v).map((label, i) => [i > 0 && ", ", alike("label", label)]),
  Limits: limitsText(v.limits), "Its tenant's ceiling": limitsText(v.ceiling),
  Created: date(v.created_unix_ms), "Attached by": alike("host", hostOf(v), v.attached_by),
  Owner: v.owner?.kind === "vm" ? html`<a href=${vmLink(v.owner.id)}>${ownerName(v.owner)}</a>`
    : v.owner && alike("owner", v.owner.id, `${ownerName(v.owner)} (${v.owner.id})`),
  "Migrating to": v.migration?.to, "Assigned to": v.hosts.join(", "), "Disk id": v.disk_id,
  "Restored from": v.origin?.backup
    && html`<a href="#backups?q=${v.origin.disk_id}">backup ${v.origin.backup}</a>`,
});

/** The `volume` has its `health`. The children come after its facts. */
export function VolumeDetail({ volume: v, protection, reveal, children }) {
  const { data: space } = usePoll(`${volumePath(v.id)}/space`, RARELY);
  return html`
    <${Card} title=${v.path} aside=${html`<div class="buttons">
      <${Health} ...${v.health} /><${VolumeActions} volume=${v} reveal=${reveal} /></div>`}>
      <${Facts} of=${{ ...facts(v, space), ...(protection && protectionFacts(protection)) }} />
      ${children}
      ${v.client_gone && !v.nvme_export && html`
        <p class="note warn">Its client is gone: dead, or cut off${" "}
        from the cluster. If no guest runs there: <code>ogee volume detach id:${v.id}</code></p>`}
    <//>
    ${v.attached && html`<${Why} volume=${v.id} />`}`;
}

const SNAPSHOT_COLUMNS = [
  {
    name: "Name", by: (s) => s.name, cell: (s) => html`
      <b>${s.name}</b> ${s.shared && html`<${Tag}>shared<//>`}
      ${s.nvme_export && html`<a href=${exportLink(s.nvme_export)}>exported</a>`}
      ${!s.ready && html`<${Tag} tone="busy">sealing<//>`}<small>${labelsOf(s).join(", ")}</small>`,
  },
  figure("Created", (s) => s.id, (_, s) => date(s.created_unix_ms)),
  figure("Size", (s) => s.size_bytes, bytes),
  figure("Clones", (s) => s.clones || null, (n, s) =>
    alike("parent", `${s.volume}@${s.name}`, number(n))),
  actions((s) => html`<${SnapshotActions} snapshot=${s} />`),
];

function Snapshots({ volume }) {
  const snapshots = usePoll(`${volumePath(volume.id)}/snapshots?limit=256`, RARELY);
  return html`
    ${snapshots.data && html`<${Family} volume=${volume} snapshots=${snapshots.data} />`}
    <${Card} title="Snapshots"><${Live} polls=${[snapshots]}>
      <${Table} items=${snapshots.data} columns=${SNAPSHOT_COLUMNS} order="-Created"
        none="No snapshots."
        bulk=${(chosen) => html`<${DeleteSnapshots} snapshots=${chosen} />`} />
    <//><//>`;
}

export function VolumePage({ id }) {
  const volume = usePoll(volumePath(id)), outage = useOutage(2 * RARELY), v = volume.data;
  const protection = usePoll(`protection?volume=id:${id}`).data?.find((p) => p.volume_id === id);
  if (volume.status === 404) {
    return html`<p class="card empty"><span>There is no such volume. Look for it in${" "}
      <a href="#trash">the trash</a> or among <a href="#backups">the backups</a>.</span></p>`;
  }
  // A new backup changes the key, and so loads the lists again.
  return html`
    <${Live} polls=${[volume, outage]}>${v && html`
      <${VolumeDetail} volume=${{ ...v, health: health(v, outage.hit) }} protection=${protection} />
      <${History} of=${[`volume=id:${id}`]} />
      <${Snapshots} volume=${v} />
      <${Repositories} key=${protection?.last_backup?.backup} volume=${v} />`}
    <//>`;
}
