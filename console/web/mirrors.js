// Mirrored volumes with their lag, and the steps of a failover. peers.js has their settings.

import { Action, Check, Field, Session, subject } from "./action.js";
import { OFTEN, RARELY, usePoll } from "./api.js";
import { MirrorSettings } from "./peers.js";
import { searchLink, volumeLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import { Bar, bytes, Card, counted, duration, GuideLink, html, Live, Tag } from "./ui.js";

const { useContext } = preactHooks;
const REHEARSAL_LABEL = "ogee-rehearsal";
/** In one request. Any volume stands for its group. */
const PATHS_MAX = 256;
const TONES = { ok: "good", "first-copy": "busy", "handed-over": "busy", paused: "warn", ended: "" };

/** Any other state needs an admin. */
const tone = (state) => TONES[state] ?? "bad";
const lag = (ms) => duration(ms / 1000);
const State = ({ state }) => html`<${Tag} tone=${tone(state)}>${state}<//>`;
const way = ({ role, peer }) => `${role === "secondary" ? "from" : "to"} ${peer}`;

/** Few requests, because the MDS checks all volumes of one before it changes any. */
function batches(mirrors) {
  const key = (m) => (m.state !== "ended" ? `${m.peer}/${m.group}` : m.volume_id);
  const named = new Map(mirrors.map((m) => [key(m), m])).values();
  return [...Map.groupBy(named, (_, i) => Math.floor(i / PATHS_MAX)).values()];
}

function Change({ mirrors, label, verb = label, children, ...action }) {
  const send = ({ force, name }, batch) => ["POST", `mirrors/${label.toLowerCase()}`,
    { paths: batch.map((m) => `id:${m.volume_id}`), force: !!force, name }];
  return mirrors.length > 0 && html`
    <${Action} needs="admin" label=${label} send=${send} ...${action}
      each=${batches(mirrors)} name=${([first]) => `${first.volume} and others`}
      title="${verb} ${subject(mirrors, (m) => m.volume, "volume")}">
      ${children}
      ${label !== "Stop" && html`<p class="quiet">This includes the rest of each group.</p>`}
    <//>`;
}

function age(mirrors) {
  const lags = mirrors.map((m) => m.lag_ms).filter((ms) => ms != null);
  const undated = mirrors.filter((m) => m.lag_ms == null && m.last_sync).length;
  const unready = mirrors.length - lags.length - undated;
  return html`
    ${lags.length > 0 && html`
      <p><b>The last whole sync is up to ${lag(Math.max(...lags))} old.</b></p>`}
    ${undated > 0 && html`
      <p><b>The age of ${counted(undated, "volume")} is unknown,</b> because this site's clock has
        gone back.</p>`}
    ${unready > 0 && html`
      <p><b>There is no whole sync of ${counted(unready, "volume")} yet.</b></p>`}`;
}

function changes(mirrors) {
  const { primary = [], demoted = [], secondary = [] } = Object.groupBy(mirrors, (m) => m.role);
  return html`
    <${Change} label="Sync" mirrors=${mirrors.filter((m) => ["ok", "late"].includes(m.state))} />
    <${Change} label="Rehearse" mirrors=${secondary}>
      <p>This clones the last whole sync. Mirroring continues.</p>${age(secondary)}
      <${Field} label="Folder of the clones" name="name" defaultValue="rehearsal" />
    <//>
    <${Change} label="Promote" mirrors=${[...secondary, ...demoted]} danger>
      <p>Demote the other site first, and nothing is lost.</p>${age(secondary)}
      <${Check} name="force" label="Continue without the other site. Its guests are off." />
    <//>
    <${Change} label="Demote" mirrors=${primary} danger>
      <p>A demoted volume is read-only, so that the other site can take over.</p>
      <${Check} name="force" label="Take it from a running guest" />
    <//>
    <${Change} label="Resync" mirrors=${demoted} danger goesOn>
      <p><b>The other site's content replaces this one's,</b> which stays as a snapshot.</p>
    <//>
    <${Change} label="Stop" verb="Stop mirroring" danger
      mirrors=${mirrors.filter((m) => m.state === "ended")}>
      <p>It becomes an ordinary volume, and keeps its snapshots.</p>
    <//>`;
}

function sync({ done_bytes: done, total_bytes: total, last_sync: last }) {
  if (!total) return last ? `sent ${bytes(last.wire_bytes)}` : "–";
  return html`<${Bar} value=${done} max=${total} label="${Math.floor((100 * done) / total)} %" />`;
}

const FIELDS = {
  name: (m) => m.volume, state: (m) => m.state, role: (m) => m.role, peer: (m) => m.peer,
  policy: (m) => m.policy, group: (m) => m.group,
};
const COLUMNS = [
  {
    name: "Volume", by: (m) => m.volume, cell: (m) => html`
      <a href=${volumeLink(m.volume_id)}>${m.volume}</a>
      <small><a href=${searchLink("mirrors", "group", m.group)}>its group</a></small>`,
  },
  { name: "Role", by: (m) => m.role, cell: (m) => html`${m.role}<small>${way(m)}</small>` },
  {
    name: "State", by: (m) => ["bad", "warn", "busy", "", "good"].indexOf(tone(m.state)),
    cell: (m) => html`<${State} state=${m.state} /><small>${m.detail}</small>`,
  },
  figure("Lag", (m) => m.lag_ms, lag),
  figure("Every", (m) => m.interval_seconds, duration),
  { name: "Sync", cell: sync },
  actions((m) => changes([m])),
];

const REHEARSAL_COLUMNS = [
  { name: "Rehearsal", by: ([name]) => name },
  {
    name: "Clones", cell: ([name, clones]) => html`
      <a href=${searchLink("volumes", "label", `${REHEARSAL_LABEL}=${name}`)}>
        ${counted(clones.length, "clone")}</a>`,
  },
  actions(([name]) => html`
    <${Action} label="End" title="End ${name}" danger
      send=${() => ["DELETE", `rehearsals/${name}`]}><p>This deletes its clones.</p><//>`),
];

function Rehearsals() {
  const { data = [] } = usePoll("volumes?limit=256", 4 * RARELY);
  const nameOf = (v) => v.labels[REHEARSAL_LABEL];
  // Anybody can set a label to any text, but a folder's name is safe in an address.
  const clones = data.filter((v) => v.path.split("/").at(v.tenant ? 1 : 0) === nameOf(v));
  return clones.length > 0 && html`
    <${Card} title="Rehearsals">
      <${Table} items=${[...Map.groupBy(clones, nameOf)]} id=${([name]) => name}
        columns=${REHEARSAL_COLUMNS} order="Rehearsal" />
    <//>`;
}

export function Mirrors() {
  const mirrors = usePoll("mirrors?limit=256", 2 * OFTEN), { tenant } = useContext(Session);
  const help = html`<${GuideLink} to="failover.md">How to fail over<//>`;
  return html`
    <${Live} polls=${[mirrors]}>
      <${Card} title="Mirrored volumes" aside=${help}>
        <${Table} items=${mirrors.data} id=${(m) => m.volume_id} columns=${COLUMNS} fields=${FIELDS}
          order="State" bulk=${changes} none="No volume is mirrored." />
      <//>
      <${Rehearsals} />
      ${!tenant && html`<${MirrorSettings} />`}
    <//>`;
}

/** For the overview: the greatest lag of each peer. */
export const lagLinks = (summaries) => summaries.map(({ peer, lag_ms: ms }, i) => html`
  ${i > 0 && ", "}
  <a href=${searchLink("mirrors", "peer", peer)}>${peer}: ${ms == null ? "–" : lag(ms)}</a>`);

/** For a volume's card. */
export function MirrorFact({ volume }) {
  const { data, stale } = usePoll(`mirrors?path=id:${volume.id}`), m = !stale && data?.[0];
  return !m ? volume.mirror_role : html`
    <a href=${searchLink("mirrors", "group", m.group)}>${m.role}, ${way(m)}</a>${" "}
    <${State} state=${m.state} />${m.lag_ms != null && ` lag ${lag(m.lag_ms)}`}`;
}
