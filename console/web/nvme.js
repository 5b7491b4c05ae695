// Exports over NVMe/TCP and their gateways. A host's secrets are fetched only after a click.

import { Action, Check, Field, useMay } from "./action.js";
import { change, OFTEN, usePoll } from "./api.js";
import { volumeLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import { bytes, Card, date, Facts, GuideLink, html, Live, Problem, split, Tag } from "./ui.js";

const { useState } = preactHooks;
const NO_GATEWAY = "There is no gateway. On a host: ogee setup --nvme-gateway ADDRESS --start";

export const exportLink = (id) => `#nvme/${id}`;
const exportPath = (id) => `nvme-exports/export:${id}`;
const nameOf = (e) => (e.snapshot ? `${e.volume}@${e.snapshot}` : e.volume);
const accessOf = (e) => (e.read_only ? "read-only" : e.shared ? "shared" : "one host");
const endpoint = ({ address, port }) =>
  `${address.includes(":") ? `[${address}]` : address}:${port}`;
const share = (all, key) => `${all.filter((item) => item[key]).length} of ${all.length}`;

function stateOf({ serving, problem, paths }) {
  const isAtRisk = problem || paths.some((path) => !path.up);
  if (serving) return isAtRisk ? ["at risk", "warn"] : ["serving", "good"];
  return problem ? ["not served", "bad"] : ["changing", "busy"];
}

const tag = ([word, tone]) => html`<${Tag} tone=${tone}>${word}<//>`;

const HostFields = ({ chap }) => html`
  <${Field} label="The host's NQN, from “nvme show-hostnqn”" name="hosts" />
  <${Check} name="chap" defaultChecked=${chap} label="It must prove a secret (DH-HMAC-CHAP)" />`;

const SharedCheck = () => html`
  <${Check} name="shared" label="Let several hosts write. That destroys ext4 or XFS." />`;

/** `volume` and `snapshot` are ids. */
export const ExportAction = ({ name, volume, snapshot }) => html`
  <${Action} label="Export" title="Export ${name} over NVMe/TCP"
    then=${(made) => location.assign(exportLink(made.id))}
    send=${({ hosts, chap, shared }) => ["POST",
      `nvme-exports/id:${volume}${snapshot ? `@id:${snapshot}` : ""}`,
      { hosts: split(hosts), chap: !!chap, shared: !!shared }]}>
    <p>This traffic is not encrypted. See <${GuideLink} to="nvme.md">the guide<//>.</p>
    <${HostFields} />${!snapshot && html`<${SharedCheck} />`}
  <//>`;

function Hosts({ of: e }) {
  const [{ shown, error }, show] = useState({}), path = exportPath(e.id);
  const maySee = useMay("operator");
  const ask = (host) => change("POST", `${path}/connection`, { host })
    .then((shown) => show({ shown }), ({ message }) => show({ error: message }));
  const columns = [
    { name: "Host", by: (h) => h.nqn },
    { name: "CHAP", by: (h) => (h.chap ? "yes" : "no") },
    { name: "Connected to", by: (h) => h.connected_to.join(", ") || "–" },
    actions((h) => html`
      ${maySee && html`<button onClick=${() => ask(h.nqn)}>Show command</button>`}
      <${Action} label="Disallow" title="Take ${nameOf(e)} from this host" danger
        then=${() => show({})} send=${() => ["PATCH", path, { disallow: [h.nqn] }]}>
        <p>${h.nqn}</p>
        ${e.shared && html`
          <p>Disconnect or reboot it before you allow it again, or it may not find the disk.</p>`}
        ${h.connected && html`<p><b>It is connected, and loses what it has not written.</b></p>`}
      <//>`),
  ];
  const allow = html`
    <${Action} label="Allow" title="Let a host connect to ${nameOf(e)}"
      send=${({ hosts, chap, shared }) =>
        ["PATCH", path, { allow: split(hosts), chap: !!chap, shared: shared && true }]}>
      <${HostFields} chap=${e.hosts.some((h) => h.chap)} />
      ${!e.read_only && !e.shared && e.hosts.length > 0 && html`<${SharedCheck} />`}
    <//>`;
  return html`
    <${Card} title="Hosts" aside=${allow}>
      <${Table} items=${e.hosts} id=${(h) => h.nqn} columns=${columns} order="Host"
        none="No host may connect." />
      <${Problem} text=${error} />
      ${shown && html`<p>Type this ${shown.secret && "secret "}line as root on ${shown.host}:</p>
        <p class="note busy"><code class="whole">${shown.command}</code></p>`}
    <//>`;
}

function ExportPage({ id }) {
  const poll = usePoll(exportPath(id)), e = poll.data;
  if (poll.status === 404) return html`<p class="card empty">This export has ended.</p>`;
  const role = (p) => (p.owner ? ["owner", "good"] : [e.read_only ? "up" : "passive"]);
  const columns = [
    { name: "Gateway", by: (p) => p.gateway }, { name: "Address", by: endpoint },
    { name: "State", cell: (p) => tag(p.up ? role(p) : ["down", "bad"]) },
  ];
  return html`
    <${Live} polls=${[poll]}>${e && html`
      <${Card} title=${nameOf(e)} aside=${tag(stateOf(e))}>
        <${Problem} text=${e.problem} />
        <${Facts} of=${{
          Volume: html`<a href=${volumeLink(e.volume_id)}>${e.volume}</a>`,
          Size: bytes(e.size_bytes), Access: accessOf(e), Created: date(e.created_unix_ms),
          Subsystem: e.nqn, Device: `/dev/disk/by-id/nvme-uuid.${e.uuid}`,
        }} />
        <div class="buttons">
          <${Action} label="Unexport" title="Unexport ${nameOf(e)}" danger
            then=${() => location.assign("#nvme")}
            send=${({ force }) => ["DELETE", `${exportPath(id)}?force=${!!force}`]}>
            <p>The data stays. On each host, first unmount the disk, and run:</p>
            <p><code class="whole">nvme disconnect -n ${e.nqn}</code></p>
            <${Check} name="force" label="Take it from hosts that are still connected" />
          <//>
        </div>
      <//>
      <${Hosts} key=${e.nqn} of=${e} />
      <${Card} title="Paths">
        <${Table} items=${e.paths} id=${(p) => p.gateway} columns=${columns} order="Gateway"
          none=${NO_GATEWAY} />
      <//>`}
    <//>`;
}

const EXPORT_COLUMNS = [
  { name: "Name", by: nameOf, cell: (e) => html`<a href=${exportLink(e.id)}>${nameOf(e)}</a>` },
  {
    name: "State", by: (e) => stateOf(e)[0],
    cell: (e) => html`${tag(stateOf(e))}<small>${e.problem}</small>`,
  },
  figure("Size", (e) => e.size_bytes, bytes),
  { name: "Access", by: accessOf },
  { name: "Owner", by: (e) => e.owner },
  { name: "Paths up", by: (e) => share(e.paths, "up") },
  { name: "Hosts connected", by: (e) => share(e.hosts, "connected") },
];

const EXPORT_FIELDS = {
  name: nameOf, state: (e) => stateOf(e)[0], host: (e) => e.hosts.map((h) => h.nqn),
  gateway: (e) => e.paths.map((p) => p.gateway), owner: (e) => e.owner, id: (e) => [e.nqn, e.uuid],
};

const GATEWAY_COLUMNS = [
  { name: "Gateway", by: (g) => g.name },
  { name: "Address", by: endpoint },
  { name: "State", by: (g) => +g.up, cell: (g) => tag(g.up ? ["up", "good"] : ["down", "bad"]) },
  figure("Exports", (g) => g.exports),
  figure("Owned", (g) => g.owned),
  actions((g) => !g.up && html`
    <${Action} needs="admin" label="Forget" title="Forget ${g.name}" danger
      send=${() => ["DELETE", `nvme-gateways/${g.name}`]}>
      <p>Its exports lose this path. Do this only if it is gone permanently.</p>
    <//>`),
];

function Exports() {
  const exports = usePoll("nvme-exports?limit=256", 3 * OFTEN), gateways = usePoll("nvme-gateways");
  return html`
    <${Live} polls=${[exports, gateways]}>
      <${Card} title="Exports">
        <${Table} items=${exports.data} columns=${EXPORT_COLUMNS} fields=${EXPORT_FIELDS}
          order="Name" none="Nothing is exported. Press Export on the page of a volume." />
      <//>
      <${Card} title="Gateways">
        <${Table} items=${gateways.data} columns=${GATEWAY_COLUMNS} order="Gateway"
          none=${NO_GATEWAY} />
      <//>
    <//>`;
}

export const NVMe = ({ id }) => (id ? html`<${ExportPage} id=${+id} />` : html`<${Exports} />`);
