// Backups, restores and other tasks: the running ones, the waiting ones, then the newest.

import { Action, subject } from "./action.js";
import { usePoll } from "./api.js";
import { actions, figure, Table } from "./table.js";
import { Bar, bytes, Card, date, html, Live, number, Tag } from "./ui.js";

const TONES = { running: "busy", cancelling: "warn", done: "good", failed: "bad" };

function what({ kind, arguments: given }) {
  const { volume, volumes, backup } = given ?? {};
  return `${kind} ${volume ?? volumes?.join(", ") ?? backup ?? ""}`.trim();
}

const where = (t) => [`task ${t.task}`, t.repository && `repository ${t.repository}`,
  t.arguments?.pool && `to pool ${t.arguments.pool}`,
  t.arguments?.policy && `policy ${t.arguments.policy}`].filter(Boolean).join(" · ");

function progress(t) {
  if (t.waits_for) return `waits for ${t.waits_for}`;
  if (t.ended_unix_ms || !t.total_bytes) return (typeof t.result === "string" && t.result) || "–";
  return html`<${Bar} value=${t.done_bytes} max=${t.total_bytes}
    label="${bytes(t.done_bytes)} of ${bytes(t.total_bytes)}" />`;
}

function cancel(tasks) {
  const open = tasks.filter((t) => ["queued", "running"].includes(t.state));
  return open.length > 0 && html`
    <${Action} label="Cancel task${open.length > 1 ? "s" : ""}" danger goesOn
      each=${open} name=${what}
      title="Cancel ${subject(open, what, "task")}"
      send=${(_, t) => ["POST", `tasks/${t.task}/cancel`]}>
      <p>A cancelled task stops and undoes its work.</p>
    <//>`;
}

const FIELDS = {
  volume: (t) => t.arguments?.volumes ?? t.arguments?.volume, kind: (t) => t.kind,
  state: (t) => t.state, repository: (t) => t.repository, id: (t) => t.task,
};
const COLUMNS = [
  { name: "Task", by: what, cell: (t) => html`<b>${what(t)}</b><small>${where(t)}</small>` },
  {
    name: "State", by: (t) => t.state,
    cell: (t) => html`<${Tag} tone=${TONES[t.state]}>${t.state}<//>`,
  },
  { name: "Progress", cell: progress },
  figure("Created", (t) => t.created_unix_ms, date),
  actions((t) => cancel([t])),
];

export function Tasks() {
  const tasks = usePoll("tasks?limit=256");
  const { running = [], queued = [], ended = [] } = Object.groupBy(tasks.data ?? [], (t) =>
    (t.ended_unix_ms ? "ended" : t.state === "queued" ? "queued" : "running"));
  return html`
    <${Live} polls=${[tasks]}>
      <${Card} title="Tasks" aside="${number(running.length + queued.length)} open">
        <${Table} items=${[...running, ...queued, ...ended.reverse()]} id=${(t) => t.task}
          columns=${COLUMNS} fields=${FIELDS} bulk=${cancel}
          none="No tasks. Backups, restores and moves appear here." />
      <//>
    <//>`;
}
