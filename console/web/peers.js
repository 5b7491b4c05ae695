// The settings of mirroring: peers, what this site keeps of their volumes, and what they may pull.

import { Action, Check, Choice, Field, Optional } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { changedFilter, FilterFields, NEW_FILTER, pairs, selection } from "./policies.js";
import { searchLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import {
  Card, duration, exactBytes, html, Live, parseBytes, parsePairs, rate, Tag,
} from "./ui.js";

const NO_PEER = "There is no peer. Pair with one: ogee mirror peer invite NAME";
const NEW_POLICY = { filter: NEW_FILTER, interval_seconds: 60 };

function PeerActions({ name, standby }) {
  const patch = (changes) => ["PATCH", `standby/${name}`, changes];
  const edit = ({ keep, bandwidth, pool, folder }) => patch({
    keep: parsePairs(keep, Number), bandwidth: parseBytes(bandwidth || "0"), pool, folder,
  });
  const toggle = standby.paused ? "Resume" : "Pause";
  return html`
    <${Action} needs="admin" label="Edit" title="Volumes from ${name}" send=${edit}>
      <${Field} label="Rounds to keep" name="keep" defaultValue=${pairs(standby.keep)} />
      <${Optional} label="Bytes per second" name="bandwidth" placeholder="no limit"
        defaultValue=${standby.bandwidth ? exactBytes(standby.bandwidth) : ""} />
      <${Optional} label="Pool" name="pool" placeholder="by name" defaultValue=${standby.pool} />
      <${Optional} label="Folder" name="folder" placeholder="none" defaultValue=${standby.folder} />
    <//>
    <${Action} needs="admin" label=${toggle} title="${toggle} the rounds from ${name}"
      send=${() => patch({ paused: !standby.paused })} />
    <${Action} needs="admin" label="Revoke" title="Lock ${name} out" danger
      send=${() => ["POST", `peers/${name}/revoke`]}>
      <p>Nothing is mirrored in either direction until you pair again.</p>
    <//>`;
}

const PEER_COLUMNS = [
  {
    name: "Peer", by: (p) => p.name,
    cell: (p) => html`<b>${p.name}</b><small>${p.addresses.join(", ")}</small>`,
  },
  {
    name: "State", by: (p) => p.state, cell: (p) => html`
      <${Tag} tone=${p.state === "paired" && !p.error ? "good" : "warn"}>${p.state}<//>${" "}
      ${p.standby?.paused && html`<${Tag} tone="warn">paused<//>`}<small>${p.error}</small>`,
  },
  { name: "Rounds kept here", cell: (p) => pairs(p.standby?.keep) },
  figure("Bandwidth", (p) => p.standby?.bandwidth || null, rate),
  actions((p) => p.standby && html`<${PeerActions} ...${p} />`),
];

const PolicyFields = ({ policy, children }) => html`
  <div class="fields">
    ${children}${policy.filter && html`<${FilterFields} filter=${policy.filter} />`}
    <${Field} label="Seconds between rounds" name="interval" type="number" min="10" max="86400"
      defaultValue=${policy.interval_seconds} />
  </div>
  <${Check} name="together" defaultChecked=${policy.together}
    label="Take all at one instant, and not only the disks of each VM" />`;

const changed = (old, fields) => ({
  name: fields.name, peer: fields.peer, ...old, filter: changedFilter(old.filter, fields),
  interval_seconds: +fields.interval, together: !!fields.together,
});

const POLICY_COLUMNS = [
  {
    name: "Policy", by: (p) => p.name, cell: (p) => html`
      <b><a href=${searchLink("mirrors", "policy", p.name)}>${p.name}</a></b>
      <small>${selection({ spec: p, volume_paths: p.volumes.map((id) => `id:${id}`) })}</small>`,
  },
  { name: "Peer", by: (p) => p.peer },
  figure("Every", (p) => p.interval_seconds, duration),
  figure("Volumes", (p) => p.selected),
  actions((p) => html`
    <${Action} needs="admin" label="Edit" title="Edit ${p.name}"
      send=${(fields) => ["PUT", `mirror-policies/${p.name}`, changed(p, fields)]}>
      <${PolicyFields} policy=${p} />
    <//>
    <${Action} needs="admin" label="Remove" title="Remove ${p.name}" danger
      send=${() => ["DELETE", `mirror-policies/${p.name}`]}>
      <p>This ends its mirrors. ${p.peer} keeps what it has.</p>
    <//>`),
];

export function MirrorSettings() {
  const peers = usePoll("peers", RARELY), standby = usePoll("standby", RARELY);
  const policies = usePoll("mirror-policies", RARELY);
  const withSettings = (p) => ({ ...p, standby: standby.data?.find((s) => s.peer === p.name) });
  const create = html`
    <${Action} needs="admin" label="New policy" title="New mirror policy" primary
      send=${(fields) => ["POST", "mirror-policies", changed(NEW_POLICY, fields)]}>
      <p>The peer gets all data of these volumes.</p>
      <${PolicyFields} policy=${NEW_POLICY}>
        <${Field} label="Name" name="name" />
        <${Choice} label="Peer" name="peer" path="peers" none=${NO_PEER} />
      <//>
    <//>`;
  return html`
    <${Live} polls=${[peers, standby, policies]}>
      <${Card} title="Mirror policies" aside=${create}>
        <${Table} items=${policies.data} id=${(p) => p.name} columns=${POLICY_COLUMNS}
          order="Policy" none="This site has no mirror policy." />
      <//>
      <${Card} title="Peers">
        <${Table} items=${peers.data?.map(withSettings)} columns=${PEER_COLUMNS} order="Peer"
          none=${NO_PEER} />
      <//>
    <//>`;
}
