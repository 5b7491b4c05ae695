// The first page: health, the next step of a new cluster, history, capacity and moves.

import { Session, useMay } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { AddRepository } from "./backups.js";
import { History } from "./charts.js";
import { ImportActions } from "./images.js";
import { lagLinks } from "./mirrors.js";
import { AddTarget } from "./notifications.js";
import { protectionLinks } from "./policies.js";
import { NewPool } from "./pools.js";
import { AffectedVolumes, healthOf, Problems, Status } from "./problems.js";
import {
  Bar, bytes, Card, Copyable, counted, diskName, Facts, GuideLink, html, Live, number, outlook,
} from "./ui.js";

const { useContext } = preactHooks;

function Health({ status }) {
  const { tone, headline } = healthOf(status), s = status.data;
  const mds = s.mds.filter((node) => node.role !== "removed");
  return html`
    <section class="card health ${tone}">
      <h2 aria-live="polite">${headline}</h2>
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

/** The first thing that a new cluster still lacks, if anything. */
function NextStep({ status }) {
  const [pools, repositories, policies, targets] =
    ["pools", "repositories", "policies", "notifications"].map((path) => usePoll(path, RARELY).data);
  const lacks = (list) => list?.length === 0;
  const step = [
    [status.chunkservers === 0, "Add a disk. On each storage host, run this for an empty drive:",
      html`<${Copyable} text="ogee disk add DEVICE" />`],
    [lacks(pools), "Create a pool, which spreads volumes over the disks.",
      html`<${NewPool} name="default" />`],
    [status.volumes === 0, "Import a cloud image, from which you can clone the disks of VMs.",
      html`<${ImportActions} />`],
    [lacks(repositories), "Add a repository for backups.", html`<${AddRepository} />`],
    [lacks(policies), "Create a policy that backs your volumes up every night.",
      html`<a href="#policies">Go to the policies</a>`],
    [lacks(targets), "Have the cluster tell you about problems, by mail or webhook.",
      html`<${AddTarget} />`],
  ].find(([isNext]) => isNext);
  return step && html`
    <${Card} title="Next step"><div class="buttons"><p>${step[1]}</p>${step[2]}</div><//>`;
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
  const status = useContext(Status), moves = usePoll("cluster/moves");
  const { tenant } = useContext(Session), isAdmin = useMay("admin"), health = status.data?.health;
  const nextStep = isAdmin && html`<${NextStep} status=${status.data} />`;
  const isEmpty = status.data?.volumes === 0;
  return html`
    ${status.status === 503 && html`<p class="note bad">
      <b>The MDS does not answer.</b> More than half of its nodes must run and reach each other.
      ${" "}Start those that are down. <${GuideLink} to="mds-nodes.md">More on MDS nodes<//></p>`}
    <${Live} polls=${[status, moves]}>
      ${isEmpty && nextStep}
      <${Health} status=${status} />
      ${health !== "served" && html`<${AffectedVolumes} key=${health} />`}
      ${!isEmpty && nextStep}
      <div class="columns">
        <${Capacity} ...${status.data} />
        ${moves.data && html`<${Moves} data=${moves.data} />`}
      </div>
    <//>
    ${!tenant && html`<${History} />`}`;
}
