// Backups, restores and other background tasks: the oldest open ones, then the newest others.

import { Action } from "./action.js";
import { usePoll } from "./api.js";
import { Bar, bytes, Card, date, html, Live, Table, Tag } from "./ui.js";

const TONES = { running: "busy", cancelling: "warn", done: "good", failed: "bad" };
const SHOWN_MAX = 100;

function taskRow(t) {
  const { volume, volumes, backup, policy } = t.arguments ?? {};
  const what = `${t.kind} ${volume ?? volumes?.join(", ") ?? backup ?? ""}`.trim();
  const where = [`task ${t.task}`, t.repository && `repository ${t.repository}`,
    policy && `policy ${policy}`].filter(Boolean);
  return [
    t.task,
    html`<b>${what}</b><small>${where.join(" · ")}</small>`,
    html`<${Tag} tone=${TONES[t.state]}>${t.state}<//>`,
    !t.ended_unix_ms && !t.waits_for && t.total_bytes > 0
      ? html`<${Bar} value=${t.done_bytes} max=${t.total_bytes}
          label="${bytes(t.done_bytes)} of ${bytes(t.total_bytes)}" />`
      : t.waits_for ? `waits for ${t.waits_for}`
      : (typeof t.result === "string" && t.result) || "–",
    date(t.created_unix_ms),
    ["queued", "running"].includes(t.state) && html`
      <${Action} label="Cancel task" title="Cancel task ${t.task}" danger goesOn
        send=${() => ["POST", `tasks/${t.task}/cancel`]}>
        <p>This stops “${what}” and undoes its work.</p>
      <//>`,
  ];
}

export function Tasks() {
  const tasks = usePoll("tasks?limit=256");
  const all = tasks.data?.toSorted((a, b) => b.task - a.task) ?? [];
  const open = all.filter((t) => !t.ended_unix_ms), ended = all.filter((t) => t.ended_unix_ms);
  const rows = [...open.slice(-SHOWN_MAX), ...ended.slice(0, SHOWN_MAX)].map(taskRow);
  return html`
    <${Live} polls=${[tasks]}><${Card} title="Tasks" aside="${open.length} open">
      ${all.length === 0 ? html`<p class="empty">No tasks. Backups and restores appear here.</p>`
        : html`<${Table} head=${["Task", "State", "Progress", "Created", ""]} rows=${rows} />`}
      ${all.length > rows.length && `${all.length - rows.length} more: ogee task ls`}
    <//><//>`;
}
