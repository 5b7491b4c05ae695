// Moves a volume to another pool: the dialog, which says beforehand what that costs, and progress.

import { Action, Optional } from "./action.js";
import { RARELY, usePoll, volumePath } from "./api.js";
import { Bar, bytes, counted, html, parseBytes, Problem } from "./ui.js";

const { useState } = preactHooks;

function Plan({ volume, pool }) {
  const { data: p, error } = usePoll(`${volumePath(volume.id)}/move-plan?pool=${pool}`, RARELY);
  const warnings = p && [
    p.stays_clone && `It continues to share data with the other clones of ${p.parent_name}.`,
    p.parent && !p.stays_clone &&
      `It stops sharing data with ${p.parent_name}, and becomes a full copy.`,
    p.clones > 0 && `The data of ${counted(p.clones, "clone")} of it stays in ${p.from_pool}.`,
    p.to_replicas < p.from_replicas && `It will have only ${counted(p.to_replicas, "replica")}.`,
  ];
  return html`
    <${Problem} text=${error} />
    ${p && html`<p>At the disks' last count it had ${bytes(p.copy_bytes)} to copy.${" "}
      The pool has room for ${bytes(p.room_bytes)}.</p>`}
    ${warnings?.map((text) => text && html`<p class="note warn">${text}</p>`)}`;
}

function Target({ volume }) {
  const { data, error } = usePoll("pools", RARELY), [chosen, choose] = useState();
  const names = data?.map((p) => p.name).filter((name) => name !== volume.pool);
  const pool = chosen ?? names?.[0];
  return html`
    <label class="field">Pool
      <select name="pool" required value=${pool} onChange=${(event) => choose(event.target.value)}>
        ${names?.map((name) => html`<option key=${name}>${name}</option>`)}</select></label>
    <${Problem} text=${names?.length === 0 ? "There is no other pool." : error} />
    ${pool && html`<${Plan} key=${pool} volume=${volume} pool=${pool} />`}`;
}

export const MoveAction = ({ volume: v }) => (v.move_task ? html`
  <${Action} label="Cancel move" title="Cancel the move of ${v.path}" danger
    send=${() => ["POST", `tasks/${v.move_task}/cancel`]}>
    <p>It stays in ${v.pool}, unless it has just arrived.</p>
  <//>` : html`
  <${Action} label="Move" title="Move ${v.path}" goesOn send=${({ pool, throttle }) =>
    ["POST", `${volumePath(v.id)}/move`, { pool, throttle: parseBytes(throttle || "0") }]}>
    <p>Its guest keeps running, and its snapshots move too.</p>
    <${Target} volume=${v} />
    <${Optional} label="Bytes per second" name="throttle" placeholder="no limit" />
  <//>`);

/** For a volume's card. */
export function MoveFact({ volume: v }) {
  const task = usePoll(`tasks/${v.move_task}`).data;
  return task?.waits_for ? `${v.moving_to}; waits for ${task.waits_for}`
    : html`<${Bar} label=${v.moving_to} value=${task?.done_bytes} max=${task?.total_bytes} />`;
}
