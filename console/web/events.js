// When each problem began and ended, and what Ogee deleted by itself, newest first.

import { usePoll } from "./api.js";
import { Card, date, html, Live, Table, Tag } from "./ui.js";

const TONES = { "at-risk": "warn", stalled: "bad" };

export function Events() {
  const events = usePoll("cluster/events?limit=256");
  const rows = (events.data ?? []).toReversed().map((e) => [
    e.id, e.text,
    html`<${Tag} tone=${e.change === "ended" ? "good" : TONES[e.severity]}>${e.change}<//>`,
    date(e.unix_ms),
  ]);
  return html`
    <${Live} polls=${[events]}><${Card} title="Events">
      ${rows.length === 0 ? html`<p class="empty">The cluster has had no problem.</p>`
        : html`<${Table} head=${["What", "Change", "Time"]} rows=${rows} />`}
    <//><//>`;
}
