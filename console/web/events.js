// When each problem began and ended, and what Ogee deleted by itself.

import { usePoll } from "./api.js";
import { figure, Table } from "./table.js";
import { Card, html, Live, SEVERITY_TONES, Tag } from "./ui.js";

const FIELDS = { text: (e) => e.text, kind: (e) => e.kind, change: (e) => e.change };
const tone = (e) => (e.change === "ended" ? "good" : SEVERITY_TONES[e.severity]);
const COLUMNS = [
  { name: "What", by: (e) => e.text },
  { name: "Kind", by: (e) => e.kind },
  {
    name: "Change", by: (e) => e.change,
    cell: (e) => html`<${Tag} tone=${tone(e)}>${e.change}<//>`,
  },
  figure("Time", (e) => e.id, (_, e) => new Date(e.unix_ms).toLocaleString()),
];

export function Events() {
  const events = usePoll("cluster/events?limit=256");
  return html`
    <${Live} polls=${[events]}>
      <${Card} title="Events" aside=${events.data?.length === 256 && "the newest 256"}>
        <${Table} items=${events.data} columns=${COLUMNS} fields=${FIELDS} order="-Time"
          none="The cluster has had no problem." />
      <//>
    <//>`;
}
