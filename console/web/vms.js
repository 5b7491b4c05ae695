// Virtual machines. A VM is the volumes that one libvirt domain owns: its disks, and the state
// volume that holds its definition. The console acts on those; libvirt starts and stops the guest.

import { Action, Field, RepositoryChoice } from "./action.js";
import { call, OFTEN, RARELY, request, usePoll, volumePath } from "./api.js";
import { Repositories } from "./backups.js";
import { History } from "./charts.js";
import { protectionFacts, ProtectionState, protectionRank } from "./policies.js";
import { vmLink, volumeLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import {
  bytes, Card, Copyable, counted, date, Facts, GuideLink, html, Live, micros, Problem, rate, Tag,
} from "./ui.js";
import { Health, health, hostOf, useOutage } from "./volume.js";
import { readVolumes } from "./volumes.js";

const { useMemo } = preactHooks;
const isState = (volume) => "ogee-state-of" in volume.labels;
const byVolume = (list) => new Map(list?.map((it) => [it.volume_id, it]));
const total = (items, of) => items.reduce((sum, item) => sum + (of(item) ?? 0), 0);
const iops = ({ usage }) => usage && usage.read_iops + usage.write_iops;
const throughput = ({ usage }) => usage && usage.read_bytes_per_second + usage.write_bytes_per_second;

/** A VM is as healthy, and as well protected, as the worst of its volumes. */
function vmOf(volumes, restarts) {
  const disks = volumes.filter((v) => !isState(v)), state = volumes.find(isState);
  const worst = (items, rank) => items.toSorted((a, b) => rank(a) - rank(b))[0];
  const { health } = worst(disks, (v) => v.health.rank) ?? state;
  const word = { attached: "running", detached: "off" }[health.word] ?? health.word;
  return {
    ...(state ?? disks[0]).owner, volumes, disks, state, health: { ...health, word },
    host: hostOf(disks.find((v) => v.attached) ?? { attached_by: "" }),
    protection: worst(volumes.map((v) => v.protection).filter(Boolean), protectionRank),
    restart: restarts.get(state?.id),
  };
}

function useVms() {
  const listing = usePoll("volumes?limit=256", RARELY, readVolumes), outage = useOutage(RARELY);
  const usage = usePoll("usage", 3 * OFTEN).data, restarts = usePoll("vm-restarts", RARELY).data;
  const protection = usePoll("protection?limit=256", RARELY).data;
  const vms = useMemo(() => {
    const [usages, protections, restartOf] = [usage, protection, restarts].map(byVolume);
    const owned = listing.data?.filter((v) => v.owner?.kind === "vm").map((v) => ({
      ...v, health: health(v, outage.hit), usage: usages.get(v.id), protection: protections.get(v.id),
    }));
    return owned && [...Map.groupBy(owned, (v) => v.owner.id).values()]
      .map((volumes) => vmOf(volumes, restartOf));
  }, [listing.data, outage.hit, usage, protection, restarts]);
  return { vms, polls: [listing, outage] };
}

const Restart = ({ restart }) => (!restart ? "off" : restart.trouble
  ? html`<${Tag} tone="warn">not possible<//><small>${restart.trouble}</small>`
  : html`<${Tag} tone="good">on<//>`);

const FIELDS = {
  name: (vm) => vm.name, host: (vm) => vm.host, state: (vm) => vm.health.word,
  backup: (vm) => vm.protection?.state, id: (vm) => vm.id,
};
const COLUMNS = [
  { name: "VM", by: (vm) => vm.name, cell: (vm) => html`<a href=${vmLink(vm.id)}>${vm.name}</a>` },
  { name: "State", by: (vm) => vm.health.rank, cell: (vm) => html`<${Health} ...${vm.health} />` },
  { name: "Host", by: (vm) => vm.host },
  {
    name: "Backups", by: (vm) => vm.protection && protectionRank(vm.protection),
    cell: (vm) => vm.protection && html`<${ProtectionState} state=${vm.protection.state} />`,
  },
  { name: "Restart", by: (vm) => +!!vm.restart, cell: Restart },
  figure("Disks", (vm) => vm.disks.length),
  figure("Size", (vm) => total(vm.disks, (v) => v.size_bytes), bytes),
  figure("IOPS", (vm) => total(vm.disks, iops) || null),
  figure("Throughput", (vm) => total(vm.disks, throughput) || null, rate),
];

const DISK_COLUMNS = [
  { name: "Volume", by: (v) => v.path, cell: (v) => html`<a href=${volumeLink(v.id)}>${v.path}</a>` },
  { name: "State", cell: (v) => html`<${Health} ...${v.health} />` },
  { name: "Pool", by: (v) => v.pool },
  figure("Size", (v) => v.size_bytes, bytes),
  figure("Stored", (v) => v.usage?.stored_bytes, bytes),
  figure("IOPS", (v) => iops(v) || null),
  figure("Latency", (v) => v.usage?.mean_micros || null, micros),
];

/** Only this command gives the domain the definition, UEFI variables and TPM state of that time. */
const HowToStart = ({ vm }) => vm.state && html`
  <p>Afterwards, start it on its host with <${Copyable} text="ogee vm start ${vm.id}" /></p>`;

function requireOff(vm) {
  if (vm.disks.some((v) => v.attached)) throw new Error(`shut ${vm.name} down first`);
}

/**
 * The snapshots of the first volume whose group consists of exactly these volumes. A rollback takes
 * the whole group, which may include other VMs, or a disk that belongs to another VM by now.
 */
async function readCommonSnapshots(paths, options) {
  const lists = await Promise.all(paths.split(" ").map((path) => call(path, options)));
  return lists[0].filter((s) => (s.group_size || 1) === lists.length
    && lists.every((list) => list.some((other) => other.group === s.group)));
}

function Snapshots({ vm }) {
  const first = vm.disks[0] ?? vm.state;
  const paths = [...new Set([first, ...vm.volumes])]
    .map((v) => `${volumePath(v.id)}/snapshots?limit=256`);
  const snapshots = usePoll(paths.join(" "), RARELY, readCommonSnapshots);
  const columns = [
    {
      name: "Name", by: (s) => s.name, cell: (s) => html`
        <b>${s.name}</b> ${s.labels.frozen && html`<${Tag} tone="good">frozen<//>`}`,
    },
    figure("Created", (s) => s.id, (_, s) => date(s.created_unix_ms)),
    figure("Volumes", (s) => s.group_size || 1),
    actions((s) => html`
      <${Action} label="Roll back" title="Roll ${vm.name} back to ${s.name}" danger send=${() => {
        requireOff(vm);
        const body = { snapshot: `id:${s.id}`, whole_group: !!s.group };
        return ["POST", `${volumePath(first.id)}/rollback`, body];
      }}>
        <p><b>${vm.name} loses all that was written after ${date(s.created_unix_ms)}.</b></p>
        <${HowToStart} vm=${vm} />
      <//>`),
  ];
  return html`
    <${Card} title="Snapshots" aside="of all its volumes at one instant"><${Live} polls=${[snapshots]}>
      <${Table} items=${snapshots.data} columns=${columns} order="-Created" none="No snapshots." />
    <//><//>`;
}

/** The snapshots of a group are taken much closer together than this. */
const GROUP_MS = 3_600_000;

/** The id of the backup of `volume` that was made together with `backup`, if there is one. */
async function findInGroup(path, backup, volume, options) {
  if (volume.disk_id === backup.disk) return backup.backup;
  const query = new URLSearchParams({ volume: volume.disk_id, limit: 25 });
  for (;;) {
    const { items, next_cursor: next } = await request(`${path}/backups?${query}`, options);
    const found = items.find((it) => it.consistency_point === backup.consistency_point);
    if (found) return found.damaged ? undefined : found.backup;
    if (!next || items.at(-1)?.snapshot_unix_ms < backup.snapshot_unix_ms - GROUP_MS) return;
    query.set("cursor", next);
  }
}

/** Puts the backup of each volume into the form, but only if none is missing. */
function GroupBackups({ path, backup, volumes }) {
  const { data: ids, error } = usePoll(path, 4 * RARELY, (_, options) =>
    Promise.all(volumes.map((v) => findInGroup(path, backup, v, options))));
  if (!ids) return html`<p class="quiet">Looking for the backups…</p><${Problem} text=${error} />`;
  const missing = volumes.filter((_, i) => !ids[i]).map((v) => v.path);
  return missing.length > 0
    ? html`<p class="note bad">There is no usable backup of ${missing.join(", ")} from that time.
        You can restore the other volumes one by one, on their own pages.</p>`
    : html`<p>All of its volumes have a backup from that time.</p>
        ${volumes.map((v, i) => html`<input type="hidden" name=${v.id} value=${ids[i]} />`)}`;
}

const restoreAction = (vm) => ({ path, backup: b }) =>
  (vm.volumes.length > 1 && !b.consistency_point ? html`<small>only one of its volumes</small>` : html`
    <${Action} label="Restore" title="Restore ${vm.name} to ${date(b.snapshot_unix_ms)}" danger goesOn
      each=${vm.volumes} name=${(v) => v.path} then=${() => location.assign("#tasks")}
      send=${(backups, v) => {
        requireOff(vm);
        const backup = backups[v.id];
        if (!backup) throw new Error("nothing was restored, because not all backups were found");
        return ["POST", `${path}/restores`, { backup, volume: `id:${v.id}`, replace: true }];
      }}>
      <${GroupBackups} path=${path} backup=${b} volumes=${vm.volumes} />
      <p>The present content of its volumes goes to the trash. <b>Keep the VM off until the tasks
        for all of its volumes are done.</b></p>
      <${HowToStart} vm=${vm} />
    <//>`);

function VmPage({ vm }) {
  const ids = vm.volumes.map((v) => `id:${v.id}`), first = vm.disks[0] ?? vm.state;
  const Actions = useMemo(() => restoreAction(vm), [ids.join(), vm.health.word]);
  const buttons = html`
    <div class="buttons">
      <${Health} ...${vm.health} />
      <${Action} label="Snapshot" title="Snapshot ${vm.name}" primary send=${({ name }) =>
        ["POST", "snapshot-groups", { snapshots: ids.map((id) => `${id}@${name}`) }]}>
        <p>All of its volumes are taken at one instant, as in a power cut.</p>
        <${Field} label="Name of the snapshot" name="name" />
      <//>
      <${Action} label="Back up" title="Back up ${vm.name}" goesOn send=${({ repository }) =>
        ["POST", `repositories/${repository}/group-backups`, { volumes: ids }]}>
        <${RepositoryChoice} />
      <//>
    </div>`;
  return html`
    <${Card} title=${vm.name} aside=${buttons}>
      <${Facts} of=${{
        "Runs on": vm.host, UUID: vm.id,
        "Restart if its host fails": html`<${Restart} restart=${vm.restart} />`,
        "Could restart on": vm.restart?.fallbacks.join(", "),
        ...(vm.protection && protectionFacts(vm.protection)),
      }} />
      ${!vm.state && html`<p class="note warn">Its definition is not stored in Ogee, so snapshots and
        backups have only its disks. On its host, run <${Copyable} text="ogee vm import ${vm.id}" /></p>`}
      <${Table} items=${vm.disks} columns=${DISK_COLUMNS} order="Volume" none="It has no disks." />
    <//>
    <${History} of=${(vm.disks.length ? vm.disks : [first]).map((v) => `volume=id:${v.id}`)} />
    <${Snapshots} key=${ids.join()} vm=${vm} />
    <${Repositories} key=${vm.protection?.last_backup?.backup} volume=${first} Actions=${Actions} />`;
}

export function VMs({ id }) {
  const { vms, polls } = useVms(), vm = id && vms?.find((it) => it.id === decodeURIComponent(id));
  const none = html`No VM uses Ogee yet. On a hypervisor,${" "}
    <${GuideLink} to="libvirt.md">create one<//> or <${GuideLink} to="move-a-disk.md">move one in<//>.`;
  const list = html`
    ${id && html`<p class="note warn">There is no such VM. Its volumes may be in the trash.</p>`}
    <${Card} title="Virtual machines" aside=${vms && counted(vms.length, "VM")}>
      <${Table} items=${vms} columns=${COLUMNS} fields=${FIELDS} order="VM" none=${none} />
    <//>`;
  return html`<${Live} polls=${polls}>${vm ? html`<${VmPage} vm=${vm} />` : list}<//>`;
}
