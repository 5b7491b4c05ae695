// The buttons that change volumes and snapshots. All requests name their target by id.
// `reveal(volume, source)` shows a volume that an action has made or changed.

import {
  Action, Check, Field, Menu, Optional, PoolChoice, RepositoryChoice, subject,
} from "./action.js";
import { volumePath } from "./api.js";
import { MoveAction } from "./move.js";
import { ExportAction } from "./nvme.js";
import { volumeLink } from "./route.js";
import { bytes, counted, date, exactBytes, html, parseBytes, parsePairs, split } from "./ui.js";

const TRASH =
  "What you delete goes to the trash, if the cluster keeps one. Clones keep their data.";

const openPage = (volume) => location.assign(volumeLink(volume.id));
const pathOf = (volume) => volume.path;
export const snapshotName = (s) => `${s.deleted_volume ?? s.volume}@${s.name}`;
export const ownerName = ({ kind, name }) =>
  `${{ vm: "VM", mapping: "mapping on" }[kind] ?? kind} ${name}`;

export const CreateVolume = ({ reveal = openPage }) => html`
  <${Action} label="Create" title="Create a volume" primary then=${reveal}
    send=${({ volume, size, pool }) =>
      ["POST", "volumes", { path: volume, size_bytes: parseBytes(size), pool }]}>
    <${Field} label="Name" name="volume" placeholder="e.g. team/vm1" />
    <${Field} label="Size" name="size" placeholder="e.g. 20G" />
    <${PoolChoice} />
  <//>`;

/** `volume` and `snapshot` are ids. */
export const Clone = ({ name, volume, snapshot, reveal = openPage }) => html`
  <${Action} label="Clone" title="Clone ${name}" then=${(made) => reveal(made, name)}
    send=${(fields) => ["POST", "clones", {
      volume: `id:${volume}`, snapshot: snapshot && `id:${snapshot}`, clone: fields.volume,
      pool: fields.pool,
    }]}>
    <${Field} label="Name of the clone" name="volume" />
    <${Optional} label="Another pool (optional)" name="pool" />
  <//>`;

export const DeleteSnapshots = ({ snapshots }) => html`
  <${Action} label="Delete" title="Delete ${subject(snapshots, snapshotName, "snapshot")}" danger
    each=${snapshots} name=${snapshotName}
    send=${(_, s) => ["DELETE", `${volumePath(s.volume_id)}/snapshots/id:${s.id}`]}>
    <p>${TRASH}</p><//>`;

export const SnapshotActions = ({ snapshot: s, reveal }) => html`
  <${Clone} name=${snapshotName(s)} volume=${s.volume_id} snapshot=${s.id} reveal=${reveal} />
  <${Menu}>
    ${!s.nvme_export && html`
      <${ExportAction} name=${snapshotName(s)} volume=${s.volume_id} snapshot=${s.id} />`}
    <hr />
    <${Action} label="Roll back" title="Roll ${s.volume} back to ${s.name}" danger send=${({ all }) =>
      ["POST", `${volumePath(s.volume_id)}/rollback`,
        { snapshot: `id:${s.id}`, whole_group: !!all }]}>
      <p><b>${s.volume} loses all that was written after ${date(s.created_unix_ms)}.</b></p>
      <p>Its size will be ${bytes(s.size_bytes)}. Stop its VM first.</p>
      ${s.group && html`<${Check} name="all" label="Roll back all ${s.group_size} of its group" />`}
    <//>
    <${DeleteSnapshots} snapshots=${[s]} />
  <//>`;

const OnEach = ({ volumes, verb, ...action }) => html`
  <${Action} each=${volumes} name=${pathOf} ...${action}
    title="${verb ?? action.label} ${subject(volumes, pathOf, "volume")}" />`;

/** Sends only what was edited, because a new rate also ends its burst. */
function SetLimits({ volumes }) {
  const { iops, bytes } = volumes[0].limits;
  const shown = volumes.length > 1 ? {}
    : { iops: `${iops?.rate ?? 0}`, bytes: exactBytes(bytes?.rate ?? 0) };
  function send(fields, v) {
    const edited = (kind, parse) =>
      (fields[kind] && fields[kind] !== shown[kind] ? { rate: parse(fields[kind]) } : undefined);
    const limits = { iops: edited("iops", Number), bytes: edited("bytes", parseBytes) };
    return ["PATCH", `${volumePath(v.id)}/limits`, limits];
  }
  return html`
    <${OnEach} volumes=${volumes} label="Set limits" verb="Limit" send=${send}>
      <p>0 means no limit. An empty field changes nothing.</p>
      <${Optional} label="IOs per second" name="iops" type="number" min="0"
        defaultValue=${shown.iops} />
      <${Optional} label="Bytes per second, e.g. 100M" name="bytes" defaultValue=${shown.bytes} />
    <//>`;
}

function affects(names, noun) {
  const all = [...new Set(names.filter(Boolean))];
  return all.length > 0 && html`
    <p><b>This affects ${all.length > 3 ? counted(all.length, noun) : all.join(", ")}.</b></p>`;
}

export const affectedTenants = (items) =>
  affects(items.map(({ tenant }) => tenant && `tenant ${tenant}`), "tenant");

function Delete({ volumes }) {
  const snapshots = volumes.reduce((n, v) => n + v.snapshots, 0);
  return html`
    <${OnEach} volumes=${volumes} label="Delete" danger
      send=${({ all }, v) => ["DELETE", `${volumePath(v.id)}?with_snapshots=${!!all}`]}>
      <p>${TRASH}</p>
      ${affectedTenants(volumes)}
      ${affects(volumes.map((v) => v.owner && ownerName(v.owner)), "owner")}
      ${snapshots > 0 && html`
        <${Check} name="all" label="Delete ${counted(snapshots, "snapshot")} too" />`}
    <//>`;
}

const Snapshot = ({ volumes, reveal, primary }) => html`
  <${OnEach} volumes=${volumes} label="Snapshot" primary=${primary}
    then=${() => reveal?.(volumes[0])}
    send=${(fields, v) => ["POST", `${volumePath(v.id)}/snapshots`, fields]}>
    ${volumes.length > 1 && html`<p>They are taken one after another, not at one instant.</p>`}
    <${Field} label="Name of the snapshot" name="name" />
  <//>`;

const BackUp = ({ volumes }) => html`
  <${OnEach} volumes=${volumes} label="Back up" goesOn send=${({ repository }, v) =>
    ["POST", `repositories/${repository}/backups`, { volume: `id:${v.id}` }]}>
    <${RepositoryChoice} />
  <//>`;

const Label = ({ volumes }) => html`
  <${OnEach} volumes=${volumes} label="Label" send=${({ set, unset }, v) =>
    ["PATCH", `${volumePath(v.id)}/labels`, { set: parsePairs(set), remove: split(unset) }]}>
    <p>Labels may decide which policies cover a volume.</p>
    <${Optional} label="Labels to set" name="set" placeholder="e.g. tier=gold, team=web" />
    <${Optional} label="Keys to remove" name="unset" />
  <//>`;

/** What can be done to any number of volumes. */
export const BulkActions = ({ volumes }) => [Snapshot, BackUp, Label, SetLimits, Delete]
  .map((Button) => html`<${Button} volumes=${volumes} />`);

export const VolumeActions = ({ volume: v, reveal }) => html`
  <${Snapshot} volumes=${[v]} reveal=${reveal} primary />
  <${Menu}>
    <${BackUp} volumes=${[v]} />
    <${Clone} name=${v.path} volume=${v.id} reveal=${reveal} />
    <${Action} label="Resize" title="Resize ${v.path}"
      send=${({ size }) =>
        ["POST", `${volumePath(v.id)}/resize`, { size_bytes: parseBytes(size) }]}>
      <p>It has ${bytes(v.size_bytes)} now. A volume can grow, but not shrink.</p>
      <${Field} label="New size" name="size" placeholder="e.g. 40G" />
    <//>
    <${Action} label="Rename" title="Rename ${v.path}" then=${reveal}
      send=${(fields) => ["POST", `${volumePath(v.id)}/rename`, fields]}>
      <${Field} label="New name" name="path" defaultValue=${v.path} />
    <//>
    <${MoveAction} volume=${v} />
    ${!v.attached && html`<${ExportAction} name=${v.path} volume=${v.id} />`}
    ${v.parent && html`
      <${Action} label="Flatten" title="Flatten ${v.path}" goesOn
        send=${() => ["POST", `${volumePath(v.id)}/flatten`]}>
        <p>It copies what it shares with ${v.parent}. Its guest keeps running.</p>
      <//>`}
    <${Label} volumes=${[v]} /><${SetLimits} volumes=${[v]} />
    <hr /><${Delete} volumes=${[v]} />
  <//>`;
