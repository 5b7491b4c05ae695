// Policies, and how well each volume is protected.

import { Action, Check, Field, Optional, Session } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { searchLink, volumeLink } from "./route.js";
import { actions, Table } from "./table.js";
import {
  Bar, Card, date, duration, exactBytes, html, Live, number, parseBytes, parsePairs, split, Tag,
} from "./ui.js";

const { useContext } = preactHooks;
const TONES = {
  ok: "good", running: "busy", pending: "busy", paused: "warn", uncovered: "warn", late: "bad",
  failing: "bad", failed: "bad",
};
const NEW_FILTER = { folders: [], labels: {}, except_labels: {}, tenant: "" };
const NEW = {
  name: "", filter: NEW_FILTER, cron: "0 2 * * *",
  zone: Intl.DateTimeFormat().resolvedOptions().timeZone, parallel: 4, bandwidth: 0,
};

export const ProtectionState = ({ state }) => html`<${Tag} tone=${TONES[state]}>${state}<//>`;
export const pairs = (object) => Object.entries(object ?? {})
  .filter(([, value]) => value !== 0).map((pair) => pair.join("=")).join(", ");

const FilterFields = ({ filter }) => html`
  <${Optional} label="Folders" name="folders" placeholder="all"
    defaultValue=${filter.folders.join(", ")} />
  <${Optional} label="Tenant" name="tenant" placeholder="any" defaultValue=${filter.tenant} />
  <${Optional} label="With labels" name="labels" placeholder="e.g. tier=gold"
    defaultValue=${pairs(filter.labels)} />
  <${Optional} label="Without labels" name="except_labels" placeholder="e.g. backup=no"
    defaultValue=${pairs(filter.except_labels)} />`;

/** A filter, or none, with what the user has changed in its `FilterFields`. */
function changedFilter(old, fields) {
  // A label's value may hold a comma, so parse only what was edited.
  const labels = (name) =>
    (fields[name] === pairs(old[name]) ? old[name] : parsePairs(fields[name]));
  return old && {
    folders: split(fields.folders), tenant: fields.tenant, labels: labels("labels"),
    except_labels: labels("except_labels"),
  };
}

/** `old` with what the user has changed in its `SpecFields`. */
function changed(old, fields) {
  const keep = (text) => (text.trim() ? parsePairs(text, Number) : null);
  const { name, cron, zone, repository } = fields;
  return {
    ...old, name, cron, zone, repository, parallel: +fields.parallel,
    bandwidth: parseBytes(fields.bandwidth || "0"),
    keep_backups: keep(fields.backups), keep_snapshots: keep(fields.snapshots),
    filter: changedFilter(old.filter, fields), together: !!fields.together,
    mirror: fields.peer
      ? { ...old.mirror, peer: fields.peer, interval_seconds: +fields.interval } : null,
  };
}

const SpecFields = ({ spec, spec: { filter } }) => html`
  <div class="fields">
    <${Field} label="Name" name="name" defaultValue=${spec.name} />
    <${Optional} label="Repository" name="repository" defaultValue=${spec.repository} />
    ${filter && html`<${FilterFields} filter=${filter} />`}
    <${Optional} label="When (cron)" name="cron" defaultValue=${spec.cron} />
    <${Field} label="Time zone" name="zone" defaultValue=${spec.zone} />
    <${Optional} label="Backups to keep" name="backups" placeholder="e.g. daily=7, yearly=2"
      defaultValue=${pairs(spec.keep_backups)} />
    <${Optional} label="Snapshots to keep" name="snapshots" placeholder="e.g. last=3"
      defaultValue=${pairs(spec.keep_snapshots)} />
    <${Field} label="Tasks at once" name="parallel" type="number" min="1"
      defaultValue=${spec.parallel} />
    <${Optional} label="Bytes per second" name="bandwidth" placeholder="no limit"
      defaultValue=${spec.bandwidth ? exactBytes(spec.bandwidth) : ""} />
    <${Optional} label="Mirror to peer" name="peer" placeholder="none"
      defaultValue=${spec.mirror?.peer} />
    <${Field} label="Seconds between syncs" name="interval" type="number" min="10" max="86400"
      defaultValue=${spec.mirror?.interval_seconds ?? 60} />
  </div>
  <${Check} name="together" defaultChecked=${spec.together}
    label="Take all at one instant, and not only the disks of each VM" />`;

function selection({ spec: { name, filter }, volume_paths: paths }) {
  const parts = filter && Object.entries({
    "of tenant": name.includes("/") ? name.split("/")[0] : filter.tenant,
    in: filter.folders.join(" or "), with: pairs(filter.labels),
    except: pairs(filter.except_labels),
  }).filter(([, text]) => text).flat();
  return [...(filter ? [["all volumes", ...parts].join(" ")] : []), ...paths].join(", ");
}

function PolicyActions({ policy: { id, revision, spec } }) {
  const path = `policies/id:${id}`, needs = spec.name.includes("/") ? "operator" : "admin";
  const put = (spec) => ["PUT", path, { revision, spec }];
  const toggle = spec.paused ? "Resume" : "Pause";
  return html`
    ${spec.cron && html`
      <${Action} needs=${needs} label="Run" title="Run ${spec.name} now" goesOn
        send=${() => ["POST", `${path}/run`]} />`}
    <${Action} needs=${needs} label="Edit" title="Edit ${spec.name}"
      send=${(fields) => put(changed(spec, fields))}>
      <${SpecFields} spec=${spec} />
    <//>
    ${spec.cron && html`
      <${Action} needs=${needs} label=${toggle} title="${toggle} ${spec.name}"
        send=${() => put({ ...spec, paused: !spec.paused })} />`}
    <${Action} needs=${needs} label="Remove" title="Remove ${spec.name}" danger
      send=${() => ["DELETE", path]}>
      <p>This cancels its tasks and ends its mirrors. Its snapshots and backups stay.</p>
    <//>`;
}

function progress({ state, open_runs: runs, waits_for: waits, failure }) {
  const run = runs.at(-1);
  return html`
    <${ProtectionState} state=${state} />
    ${run && html`<${Bar} value=${run.done + run.failed} max=${run.total}
      label="${number(run.done)} of ${number(run.total)}" />`}
    <small>${run && waits ? `waits for ${waits}` : failure}</small>`;
}

const policyLink = (name) => html`<a href=${searchLink("policies", "policy", name)}>${name}</a> `;

const COLUMNS = [
  {
    name: "Policy", by: (p) => p.spec.name,
    cell: (p) => html`<b>${policyLink(p.spec.name)}</b><small>${selection(p)}</small>`,
  },
  {
    name: "Next run", by: (p) => p.next_due_unix_ms || null,
    cell: ({ spec, next_due_unix_ms: next }) =>
      html`${next ? date(next) : "–"}<small>${spec.cron} ${spec.zone}</small>`,
  },
  {
    name: "Keeps", cell: ({ spec, mirrored }) => html`
      ${spec.keep_backups && html`
        backups in ${spec.repository}<small>${pairs(spec.keep_backups)}</small>`}
      ${spec.keep_snapshots && html`snapshots<small>${pairs(spec.keep_snapshots)}</small>`}
      ${spec.mirror && html`
        <a href=${searchLink("mirrors", "policy", spec.name)}>mirrors at ${spec.mirror.peer}</a>
        <small>${number(mirrored)}, every ${duration(spec.mirror.interval_seconds)}</small>`}`,
  },
  { name: "State", by: (p) => p.state, cell: progress },
  actions((policy) => html`<${PolicyActions} policy=${policy} />`),
];

/** "3 ok, 1 uncovered", as links to those volumes. `counts` are pairs of state and number. */
export const protectionLinks = (counts) =>
  counts.filter(([, count]) => count > 0).map(([state, count], i) => html`
    ${i > 0 && ", "}
    <a href=${searchLink("policies", "state", state)}>${number(count)} ${state}</a>`);

const lastBackup = ({ last_backup: last }) =>
  (last ? html`${date(last.snapshot_unix_ms)} <small>in ${last.repository}</small>` : "none");

/** The worst protected volume has the lowest rank. */
export const protectionRank = (v) =>
  ["bad", "warn", "busy", undefined, "good"].indexOf(TONES[v.state]);

const VOLUME_FIELDS = { name: (v) => v.volume, state: (v) => v.state, policy: (v) => v.policies };
const VOLUME_COLUMNS = [
  {
    name: "Volume", by: (v) => v.volume,
    cell: (v) => html`<a href=${volumeLink(v.volume_id)}>${v.volume}</a>`,
  },
  {
    name: "State", by: protectionRank,
    cell: (v) => html`<${ProtectionState} state=${v.state} /><small>${v.failure}</small>`,
  },
  { name: "Policies", by: (v) => v.policies.join(", ") },
  { name: "Last good backup", by: (v) => v.last_backup?.snapshot_unix_ms ?? 0, cell: lastBackup },
];

function Protection() {
  const volumes = usePoll("protection?limit=256", RARELY);
  const counts = [...Map.groupBy(volumes.data ?? [], (v) => v.state)]
    .map(([s, all]) => [s, all.length]);
  return html`
    <${Card} title="Protection" aside=${html`<span>${protectionLinks(counts)}</span>`}>
      <${Live} polls=${[volumes]}>
        <${Table} items=${volumes.data} id=${(v) => v.volume_id} columns=${VOLUME_COLUMNS}
          fields=${VOLUME_FIELDS} order="State" none="No volumes." />
      <//>
    <//>`;
}

export function Policies() {
  const policies = usePoll("policies?limit=256"), { tenant } = useContext(Session);
  const create = html`
    <${Action} label="New policy" title="New policy" primary
      send=${(fields) => ["POST", "policies", changed(NEW, fields)]}>
      <${SpecFields} spec=${{ ...NEW, name: tenant ? `${tenant}/` : "" }} />
    <//>`;
  return html`
    <${Live} polls=${[policies]}>
      <${Card} title="Policies" aside=${create}>
        <${Table} items=${policies.data} columns=${COLUMNS} order="Policy"
          none="No policies. One policy can protect all volumes." />
      <//>
      <${Protection} />
    <//>`;
}

/** The facts for a volume's card. */
export const protectionFacts = (v) => ({
  Policies: html`<${ProtectionState} state=${v.state} /> ${v.policies.map(policyLink)} ${v.failure}`,
  "Last good backup": lastBackup(v),
});
