// The dialog of an action (action.js). The server checks roles and values; the dialog shows its
// refusals word for word. If the server asks for confirmation, the dialog shows what would be lost,
// and offers a checkbox that holds only until the user changes another field.
//
// A bulk action is one request for each item, and no transaction. Its items are fixed when the
// dialog opens. An item that has succeeded is never sent again, and closing stops the rest.

import { Check, Field } from "./action.js";
import { change, refresh } from "./api.js";
import { Bar, html, number, Problem } from "./ui.js";

const { useLayoutEffect, useRef, useState } = preactHooks;
const REQUESTS_AT_ONCE = 4;
/** A dangerous action on more items than this makes the user type their number. */
const NAMES_SHOWN = 10;

function trouble({ warning, waits_for: waits, changes }) {
  const left = changes?.find((change) => change.skipped);
  return warning || (waits && `it waits for ${waits}`)
    || (left && `skipped ${left.mirror.volume}: ${left.skipped}`);
}

/** Sends each job's `request`, and gives it an `answer` or an `error`. Stops if nobody answers. */
async function sendAll(jobs, isWanted, progress) {
  const queue = jobs.values();
  let isDown = false;
  async function work() {
    for (const job of queue) {
      if (isDown || !isWanted()) return;
      try {
        job.answer = await change(...job.request);
      } catch (error) {
        job.error = error.message;
        job.needsConfirmation = error.needsConfirmation;
        isDown ||= error.isOutage;
      }
      progress();
    }
  }
  await Promise.all(Array.from({ length: REQUESTS_AT_ONCE }, work));
  refresh();
}

function tally(jobs) {
  const done = jobs.filter((job) => job.answer).length;
  const failed = jobs.filter((job) => job.error).length;
  const rest = jobs.length - done - failed;
  const tried = `${number(done)} done, ${number(failed)} failed`;
  return rest ? `${tried}, ${number(rest)} not tried` : tried;
}

function Many({ jobs, name, danger, busy }) {
  const failed = jobs.filter((job) => job.error), more = jobs.length - NAMES_SHOWN;
  return html`
    <p class="quiet">${jobs.slice(0, NAMES_SHOWN).map((job) => name(job.item)).join(", ")}
      ${more > 0 && ` and ${number(more)} more`}</p>
    ${danger && more > 0 && html`
      <${Field} label="Type ${jobs.length} to confirm" pattern=${jobs.length}
        inputmode="numeric" />`}
    ${busy && html`<${Bar} label=${tally(jobs)} max=${jobs.length}
      value=${jobs.filter((job) => job.answer || job.error).length} />`}
    ${!busy && failed.length > 0 && html`<ul class="failures">
      ${failed.map((job) => html`<li><b>${name(job.item)}</b>: ${job.error}</li>`)}</ul>`}`;
}

export function ActionDialog({ action, onClose, tell }) {
  const { label, title, danger, send, then, children, each = [undefined] } = action;
  const dialog = useRef(), [jobs] = useState(() => each.map((item) => ({ item })));
  const [{ busy, error, asks, result }, setState] = useState({});
  const isOpen = () => dialog.current?.open;
  useLayoutEffect(() => {
    tell({});
    dialog.current.showModal();
  }, []);
  async function submit(event) {
    event.preventDefault();
    if (busy) return;
    const fields = Object.fromEntries(new FormData(event.target));
    const left = jobs.filter((j) => !j.answer);
    try {
      for (const job of left) {
        const [method, path, body] = send(fields, job.item);
        const request = [method, fields.confirmed ? `${path}?confirm=true` : path, body];
        Object.assign(job, { request, error: "" });
      }
    } catch ({ message }) {
      return setState({ error: message });
    }
    setState({ busy: true });
    await sendAll(left, isOpen, () => setState({ busy: true }));
    if (!jobs.every((job) => job.answer)) {
      const error = jobs.length > 1 ? tally(jobs) : jobs[0].error;
      const asks = jobs.length === 1 && jobs[0].needsConfirmation;
      return isOpen() ? setState({ error, asks }) : tell({ error: `${title}: ${error}` });
    }
    if (action.show) return setState({ result: action.show(jobs[0].answer, fields) });
    const warning = jobs.map((job) => trouble(job.answer)).findLast(Boolean);
    tell(warning ? { error: `${title}: ${warning}` }
      : { done: `${title}: ${action.goesOn ? "started" : "done"}` });
    if (!isOpen()) return;
    dialog.current.close();
    then?.(jobs[0].answer);
  }
  if (result) {
    return html`
      <dialog ref=${dialog} onClose=${onClose} aria-label=${title}><div class="stack">
        <h2>${title}</h2>${result}
        <button class="end" onClick=${() => dialog.current.close()}>Close</button>
      </div></dialog>`;
  }
  // "Close" comes first: without fields it has the focus, so a stray Enter changes nothing.
  return html`
    <dialog ref=${dialog} onClose=${onClose} aria-label=${title}>
      <form class="stack" onSubmit=${submit}
        onInput=${({ target }) => asks && target.name !== "confirmed" && setState({})}>
        <h2>${title}</h2>${children}
        ${jobs.length > 1 && html`<${Many} name=${action.name} ...${{ jobs, danger, busy }} />`}
        <${Problem} text=${error} />
        ${asks && html`<${Check} name="confirmed" required label="I accept this" />`}
        <div class="buttons end">
          <button type="button" onClick=${() => dialog.current.close()}>
            ${busy && jobs.length > 1 ? "Stop" : "Close"}
          </button>
          <button class="primary ${danger ? "danger" : ""}" aria-disabled=${busy}>
            ${busy ? "Working…" : jobs.some((job) => job.answer) ? "Try the rest again" : label}
          </button>
        </div>
      </form>
    </dialog>`;
}
