// The peers of this cluster, and what it keeps of their volumes.

import { Action, Field, Optional } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { pairs } from "./policies.js";
import { actions, figure, Table } from "./table.js";
import { Card, exactBytes, html, Live, parseBytes, parsePairs, rate, Tag } from "./ui.js";

const NO_PEER = "There is no peer. Pair with one: ogee peer invite NAME";

function PeerActions({ name, secondary }) {
  const patch = (changes) => ["PATCH", `secondary/${name}`, changes];
  const edit = ({ keep, time_zone, bandwidth, pool, folder }) => patch({
    keep: parsePairs(keep, Number), bandwidth: parseBytes(bandwidth || "0"), time_zone, pool, folder,
  });
  const toggle = secondary.paused ? "Resume" : "Pause";
  return html`
    <${Action} needs="admin" label="Edit" title="Volumes from ${name}" send=${edit}>
      <${Field} label="Syncs to keep" name="keep" defaultValue=${pairs(secondary.keep)} />
      <${Field} label="Time zone" name="time_zone" defaultValue=${secondary.time_zone} />
      <${Optional} label="Bytes per second" name="bandwidth" placeholder="no limit"
        defaultValue=${secondary.bandwidth ? exactBytes(secondary.bandwidth) : ""} />
      <${Optional} label="Pool" name="pool" placeholder="by name" defaultValue=${secondary.pool} />
      <${Optional} label="Folder" name="folder" placeholder="none" defaultValue=${secondary.folder} />
    <//>
    <${Action} needs="admin" label=${toggle} title="${toggle} the syncs from ${name}"
      send=${() => patch({ paused: !secondary.paused })} />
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
      ${p.secondary?.paused && html`<${Tag} tone="warn">paused<//>`}<small>${p.error}</small>`,
  },
  { name: "Syncs kept here", cell: (p) => pairs(p.secondary?.keep) },
  figure("Bandwidth", (p) => p.secondary?.bandwidth || null, rate),
  actions((p) => p.secondary && html`<${PeerActions} ...${p} />`),
];

export function MirrorSettings() {
  const peers = usePoll("peers", RARELY), secondary = usePoll("secondary", RARELY);
  const withSettings = (p) => ({ ...p, secondary: secondary.data?.find((s) => s.peer === p.name) });
  return html`
    <${Live} polls=${[peers, secondary]}>
      <${Card} title="Peers">
        <${Table} items=${peers.data?.map(withSettings)} columns=${PEER_COLUMNS} order="Peer"
          none=${NO_PEER} />
      <//>
    <//>`;
}
