// Policies, and how well each volume is protected. Both lists load one page at a time.

import { Action, Field } from "./action.js";
import { OFTEN, RARELY, request, usePoll } from "./api.js";
import { Bar, Card, date, html, Live, number, parseBytes, Table, Tag } from "./ui.js";

const { useState } = preactHooks;
const PAGE_ROWS = 25;
const TONES = {
  ok: "good", running: "busy", pending: "busy", paused: "warn", uncovered: "warn", late: "bad",
  failing: "bad", failed: "bad",
};
const NEW = {
  name: "", filter: { folders: [], labels: {}, except_labels: {}, tenant: "" }, cron: "0 2 * * *",
  zone: Intl.DateTimeFormat().resolvedOptions().timeZone, parallel: 4, bandwidth: 0,
};

const State = ({ state }) => html`<${Tag} tone=${TONES[state]}>${state}<//>`;
const split = (text) => text.split(",").map((part) => part.trim()).filter(Boolean);
const pairs = (object) => Object.entries(object ?? {})
  .filter(([, value]) => value !== 0).map((pair) => pair.join("=")).join(", ");

/** The reverse of `pairs`. */
function parsePairs(text, convert = String) {
  const found = new Map();
  for (const part of split(text)) {
    const [, key, value] = part.match(/^([^=]+)=(.*)$/) ?? [];
    if (!key || found.has(key)) throw new Error(`"${part}": write key=value, and each key once`);
    found.set(key, convert(value));
  }
  return Object.fromEntries(found);
}

/** `old` with what the user has changed in its `SpecFields`. */
function changed(old, fields) {
  const keep = (text) => (text.trim() ? parsePairs(text, Number) : null);
  // A label's value may hold a comma, so parse only what was edited.
  const labels = (name) =>
    (fields[name] === pairs(old.filter[name]) ? old.filter[name] : parsePairs(fields[name]));
  const { name, cron, zone, repository } = fields;
  return {
    ...old, name, cron, zone, repository, parallel: +fields.parallel,
    bandwidth: parseBytes(fields.bandwidth || "0"),
    keep_backups: keep(fields.backups), keep_snapshots: keep(fields.snapshots),
    filter: old.filter && {
      folders: split(fields.folders), tenant: fields.tenant, labels: labels("labels"),
      except_labels: labels("except_labels"),
    },
  };
}

const Optional = (input) => html`<${Field} required=${false} ...${input} />`;

const SpecFields = ({ spec, spec: { filter } }) => html`
  <div class="fields">
    <${Field} label="Name" name="name" defaultValue=${spec.name} />
    <${Optional} label="Repository" name="repository" defaultValue=${spec.repository} />
    ${filter && html`
      <${Optional} label="Folders" name="folders" placeholder="all"
        defaultValue=${filter.folders.join(", ")} />
      <${Optional} label="Tenant" name="tenant" placeholder="any" defaultValue=${filter.tenant} />
      <${Optional} label="With labels" name="labels" placeholder="e.g. tier=gold"
        defaultValue=${pairs(filter.labels)} />
      <${Optional} label="Without labels" name="except_labels" placeholder="e.g. backup=no"
        defaultValue=${pairs(filter.except_labels)} />`}
    <${Field} label="When (cron)" name="cron" defaultValue=${spec.cron} />
    <${Field} label="Time zone" name="zone" defaultValue=${spec.zone} />
    <${Optional} label="Backups to keep" name="backups" placeholder="e.g. daily=7, yearly=2"
      defaultValue=${pairs(spec.keep_backups)} />
    <${Optional} label="Snapshots to keep" name="snapshots" placeholder="e.g. last=3"
      defaultValue=${pairs(spec.keep_snapshots)} />
    <${Field} label="Tasks at once" name="parallel" type="number" min="1"
      defaultValue=${spec.parallel} />
    <${Optional} label="Bytes per second" name="bandwidth" placeholder="no limit"
      defaultValue=${spec.bandwidth || ""} />
  </div>`;

function selection({ spec: { name, filter }, volume_paths: paths }) {
  const parts = filter && Object.entries({
    "of tenant": name.includes("/") ? name.split("/")[0] : filter.tenant,
    in: filter.folders.join(" or "), with: pairs(filter.labels), except: pairs(filter.except_labels),
  }).filter(([, text]) => text).flat();
  return [...(filter ? [["all volumes", ...parts].join(" ")] : []), ...paths].join(", ");
}

function PolicyActions({ policy: { id, revision, spec } }) {
  const path = `policies/id:${id}`, needs = spec.name.includes("/") ? "operator" : "admin";
  const put = (spec) => ["PUT", path, { revision, spec }], toggle = spec.paused ? "Resume" : "Pause";
  return html`
    <${Action} needs=${needs} label="Run" title="Run ${spec.name} now" goesOn
      send=${() => ["POST", `${path}/run`]} />
    <${Action} needs=${needs} label="Edit" title="Edit ${spec.name}"
      send=${(fields) => put(changed(spec, fields))}>
      <p>The next round deletes what the new rules do not keep.</p><${SpecFields} spec=${spec} />
    <//>
    <${Action} needs=${needs} label=${toggle} title="${toggle} ${spec.name}"
      send=${() => put({ ...spec, paused: !spec.paused })} />
    <${Action} needs=${needs} label="Remove" title="Remove ${spec.name}" danger
      send=${() => ["DELETE", path]}>
      <p>This cancels its tasks. Its snapshots and backups stay.</p>
    <//>`;
}

function policyRow(policy) {
  const { spec, next_due_unix_ms: next, waits_for: waits } = policy, round = policy.open_rounds.at(-1);
  return [
    policy.id, html`<b>${spec.name}</b><small>${selection(policy)}</small>`,
    html`${next ? date(next) : "–"}<small>${spec.cron} ${spec.zone}</small>`,
    html`
      ${spec.keep_backups && html`backups in ${spec.repository}<small>${pairs(spec.keep_backups)}</small>`}
      ${spec.keep_snapshots && html`snapshots<small>${pairs(spec.keep_snapshots)}</small>`}`,
    html`
      <${State} state=${policy.state} />
      ${round && html`<${Bar} value=${round.done + round.failed} max=${round.total}
        label="${number(round.done)} of ${number(round.total)}" />`}
      <small>${round && waits ? `waits for ${waits}` : policy.failure}</small>`,
    html`<${PolicyActions} policy=${policy} />`,
  ];
}

/** A table of what `path` lists. `cursors` lead from the first page to the present one. */
function Paged({ path, query, pause, head, row, none }) {
  const [cursors, turn] = useState([]), search = new URLSearchParams({ ...query, limit: PAGE_ROWS });
  if (cursors.length) search.set("cursor", cursors.at(-1));
  const page = usePoll(`${path}?${search}`, pause, request);
  const { items = [], next_cursor: next } = page.data ?? {};
  return html`
    <${Live} polls=${[page]}>
      ${items.length === 0 ? html`<p class="empty">${none}</p>`
        : html`<${Table} head=${head} rows=${items.map(row)} />`}
      ${(next || cursors.length > 0) && html`<div class="buttons">
        <button disabled=${!cursors.length} onClick=${() => turn(cursors.slice(0, -1))}>Back</button>
        <button disabled=${!next || next === cursors.at(-1)}
          onClick=${() => turn([...cursors, next])}>More</button>
      </div>`}
    <//>`;
}

export function Policies() {
  const create = html`
    <${Action} label="New policy" title="New policy" primary
      send=${(fields) => ["POST", "policies", changed(NEW, fields)]}><${SpecFields} spec=${NEW} /><//>`;
  return html`
    <${Card} title="Policies" aside=${create}>
      <${Paged} path="policies" pause=${OFTEN} head=${["Policy", "Next", "Keeps", "State", ""]}
        row=${policyRow} none="No policies. One policy can protect all volumes." />
    <//>`;
}

/** "3 ok, 1 uncovered", from the `protection` of a status. */
export const protectionText = ({ volumes }) => Object.entries(volumes)
  .filter(([, count]) => count > 0).map(([state, count]) => `${number(count)} ${state}`).join(", ");

const lastBackup = ({ last_backup: last }) =>
  (last ? html`${date(last.snapshot_unix_ms)}<small>${last.backup} in ${last.repository}</small>` : "none");

export function Protection() {
  const [state, setState] = useState(""), { data: status } = usePoll("cluster/status", RARELY);
  const choice = html`
    <select aria-label="Volumes to show" onChange=${(event) => setState(event.target.value)}>
      <option value="">All volumes</option>
      <option value="uncovered,paused">Without an active policy</option>
      <option value="failed,late">Failed or late</option>
    </select>`;
  const row = (v) => [
    v.volume_id, html`<b>${v.volume}</b>`, html`<${State} state=${v.state} /><small>${v.failure}</small>`,
    v.policies.join(", ") || "–", lastBackup(v),
  ];
  return html`
    <${Card} title="Protection" aside=${choice}>
      ${status && html`<p>${protectionText(status.protection)}</p>`}
      <${Paged} key=${state} path="protection" query=${state ? { state } : {}} pause=${RARELY}
        head=${["Volume", "State", "Policies", "Last good backup"]} row=${row} none="No such volume." />
    <//>`;
}

/** The facts for a volume's card. */
export function useProtection(id) {
  const v = usePoll(`protection?volume=id:${id}`, RARELY).data?.find((v) => v.volume_id === id);
  return v && {
    Policies: html`<${State} state=${v.state} /> ${v.policies.join(", ")}`,
    "Last good backup": lastBackup(v),
  };
}
