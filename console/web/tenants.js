// Tenants with their quotas and what they use.

import { Action, Field, Optional } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { searchLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import { bytes, Card, exactBytes, html, limitsText, Live, number, parseBytes, Usage } from "./ui.js";

const SIZE = { show: exactBytes, parse: parseBytes };
const COUNT = { show: String, parse: Number, type: "number", min: 0 };
const QUOTAS = {
  bytes: { ...SIZE, label: "Size of all volumes" },
  trash_bytes: { ...SIZE, label: "Data in the trash", placeholder: "the same" },
  volumes: { ...COUNT, label: "Volumes" },
  snapshots: { ...COUNT, label: "Snapshots" },
  tasks: { ...COUNT, label: "Open tasks", placeholder: "the default" },
};
const CEILINGS = {
  iops: { ...COUNT, label: "IOs per second" }, bytes: { ...SIZE, label: "Bytes per second" },
};

const Limit = ({ show, parse, limit, ...input }) => html`
  <${Optional} placeholder="no limit" defaultValue=${limit == null ? "" : show(limit)}
    ...${input} />`;

const QuotaFields = ({ quota }) => html`
  <div class="fields">${Object.entries(QUOTAS).map(([name, kind]) => html`
    <${Limit} name=${name} limit=${quota[name]} ...${kind} />`)}</div>
  <p>The ceiling holds for each of its volumes. The tenant cannot lift it.</p>
  <div class="fields">${Object.entries(CEILINGS).map(([name, kind]) => html`
    <${Limit} name="ceiling_${name}" limit=${quota.ceiling?.[name]?.rate} ...${kind} />`)}</div>`;

/** `old` with what the user has changed. What the dialog does not show stays, such as a burst. */
function changed(old, fields) {
  const quota = { ...old, ceiling: { ...old.ceiling } };
  const read = (name, { parse }) => (fields[name].trim() ? parse(fields[name]) : undefined);
  for (const [name, kind] of Object.entries(QUOTAS)) quota[name] = read(name, kind);
  for (const [name, kind] of Object.entries(CEILINGS)) {
    const rate = read(`ceiling_${name}`, kind);
    if (rate !== quota.ceiling[name]?.rate) quota.ceiling[name] = rate ? { rate } : undefined;
  }
  return quota;
}

const share = (name, field, format, max = (quota) => quota[field]) => ({
  ...figure(name, (t) => t[field]),
  cell: (t) => html`<${Usage} used=${t[field]} max=${max(t.quota)} format=${format} />`,
});

const COLUMNS = [
  {
    name: "Tenant", by: (t) => t.name, cell: (t) => html`
      <a href=${searchLink("volumes", "tenant", t.name)}><b>${t.name}</b></a>
      <small>${limitsText(t.quota.ceiling) || "no ceiling"}</small>`,
  },
  share("Size", "bytes", bytes),
  share("Volumes", "volumes", number),
  share("Snapshots", "snapshots", number),
  share("Trash", "trash_bytes", bytes, (quota) => quota.trash_bytes ?? quota.bytes),
  share("Tasks", "tasks", number),
  actions((t) => html`
    <${Action} needs="admin" label="Edit" title="The quota of ${t.name}"
      send=${(fields) => ["PUT", `tenants/${t.name}`, changed(t.quota, fields)]}>
      <${QuotaFields} quota=${t.quota} />
    <//>
    <${Action} needs="admin" label="Remove" title="Remove tenant ${t.name}" danger
      send=${() => ["DELETE", `tenants/${t.name}`]}>
      <p>It must have no volumes and no snapshots, not even in the trash.</p>
    <//>`),
];

export function Tenants() {
  const tenants = usePoll("tenants", RARELY);
  function send(fields) {
    // The same request would replace its quota.
    if (tenants.data.some((t) => t.name === fields.name)) {
      throw new Error("this tenant exists; edit it");
    }
    return ["PUT", `tenants/${encodeURIComponent(fields.name)}`, changed({}, fields)];
  }
  const create = html`
    <${Action} needs="admin" label="New tenant" title="New tenant" primary send=${send}>
      <p>It gets the top folder of its name, with all volumes that are in it.</p>
      <${Field} label="Name" name="name" /><${QuotaFields} quota=${{}} />
    <//>`;
  return html`
    <${Live} polls=${[tenants]}>
      <${Card} title="Tenants" aside=${create}>
        <${Table} items=${tenants.data} id=${(t) => t.name} columns=${COLUMNS} order="Tenant"
          fields=${{ name: (t) => t.name }}
          none="No tenants. A tenant is a top folder with a quota." />
      <//>
    <//>`;
}
