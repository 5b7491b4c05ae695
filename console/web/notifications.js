// The webhooks and mail addresses to which the cluster reports its problems.

import { Action, Field, filledIn, Optional, Select } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { actions, figure, Table } from "./table.js";
import { Card, date, html, Live, split, Tag } from "./ui.js";

const SEVERITIES = {
  served: "All problems", "at-risk": "When data is at risk, or guests wait",
  stalled: "Only when guests wait",
};
const Severity = () => html`<${Select} label="Send" name="min_severity" options=${SEVERITIES} />`;
const TLS = { starttls: "STARTTLS", implicit: "TLS from the start", off: "None" };

export const AddTarget = () => html`
  <${Action} needs="admin" label="Add mail" title="Send notifications by mail" primary
    send=${(fields) => ["POST", "notifications", { ...filledIn(fields), to: split(fields.to) }]}>
    <${Field} label="Name" name="name" placeholder="e.g. ops" />
    <${Field} label="Recipients" name="to" type="email" multiple />
    <${Field} label="Sender" name="from" type="email" />
    <div class="fields">
      <${Field} label="Mail server" name="smtp" placeholder="host or host:port" />
      <${Select} label="Encryption" name="smtp_tls" options=${TLS} />
      <${Optional} label="User" name="smtp_user" />
      <${Optional} label="Password" name="smtp_password" type="password" />
    </div>
    <${Severity} />
  <//>
  <${Action} needs="admin" label="Add webhook" title="Send notifications to a webhook"
    send=${(fields) => ["POST", "notifications", fields]}>
    <${Field} label="Name" name="name" placeholder="e.g. chat" />
    <${Field} label="URL" name="webhook" type="url" /><${Severity} />
  <//>`;

const COLUMNS = [
  {
    name: "Target", by: (t) => t.name,
    cell: (t) => html`<b>${t.name}</b><small>${t.destination}</small>`,
  },
  { name: "Gets", by: (t) => SEVERITIES[t.min_severity] },
  {
    name: "State", cell: (t) => (t.error
      ? html`<${Tag} tone="bad">failing<//><small>${t.error}</small>` : html`<${Tag}>no error<//>`),
  },
  figure("Last message", (t) => t.delivered_unix_ms, date),
  actions((t) => html`
    <${Action} needs="admin" label="Send a test" title="Send a test to ${t.name}"
      send=${() => ["POST", `notifications/${t.name}/test`]} />
    <${Action} needs="admin" label="Remove" title="Remove ${t.name}" danger
      send=${() => ["DELETE", `notifications/${t.name}`]} />`),
];

export function Notifications() {
  const targets = usePoll("notifications", RARELY);
  return html`
    <${Live} polls=${[targets]}>
      <${Card} title="Notifications" aside=${html`<div class="buttons"><${AddTarget} /></div>`}>
        <${Table} items=${targets.data} id=${(t) => t.name} columns=${COLUMNS} order="Target"
          none="Nobody is told when the cluster has a problem." />
      <//>
    <//>`;
}
