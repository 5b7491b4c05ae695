// Buttons that change the cluster, and their dialog. The server checks roles and values; the
// dialog shows its refusals word for word.

import { change, RARELY, usePoll } from "./api.js";
import { html, Problem } from "./ui.js";

const { useContext, useLayoutEffect, useMemo, useRef, useState } = preactHooks;
const ROLES = ["viewer", "operator", "admin"];

/** The user's `role`, and `begin(action)`, which opens the dialog. */
export const Session = preact.createContext();

/**
 * A button, if the user has the role that it `needs`. The children fill the dialog.
 * `send(fields)` returns the method, path and body, and `then(answer)` runs after a success.
 * `goesOn` says that the work is not done yet when the answer comes.
 */
export function Action({ needs = "operator", primary, ...action }) {
  const { role, begin } = useContext(Session);
  return ROLES.indexOf(role) >= ROLES.indexOf(needs) && html`
    <button class=${primary && "primary"} onClick=${() => begin(action)}>${action.label}</button>`;
}

export const Field = ({ label, ...input }) => html`
  <label class="field">${label}
    <input required autocomplete="off" autocapitalize="off" spellcheck=${false} ...${input} />
  </label>`;

export const Check = ({ label, name }) => html`
  <label><input type="checkbox" name=${name} /> ${label}</label>`;

/** A choice among what the API lists at `path`. `none` says what to do if that is nothing. */
export function Choice({ label, name, path, none }) {
  const { data, error } = usePoll(path, RARELY);
  const options = useMemo(() => data?.map((item) => item.name ?? item).map((name) => html`
    <option key=${name} defaultSelected=${name === "default"}>${name}</option>`), [data]);
  return html`
    <label class="field">${label}<select name=${name} required>${options}</select></label>
    <${Problem} text=${data?.length === 0 ? none : error} />`;
}

export const PoolChoice = () => html`
  <${Choice} label="Pool" name="pool" path="pools" none="There is no pool: ogee pool create" />`;

export function ActionDialog({ action, onClose, tell }) {
  const { label, title, danger, send, then, children } = action;
  const dialog = useRef();
  const [{ busy, error }, setState] = useState({});
  useLayoutEffect(() => {
    tell({});
    dialog.current.showModal();
  }, []);
  async function submit(event) {
    event.preventDefault();
    if (busy) return;
    setState({ busy: true });
    try {
      const answer = await change(...send(Object.fromEntries(new FormData(event.target))));
      dialog.current?.close();
      const trouble = answer.warning ?? (answer.waits_for && `it waits for ${answer.waits_for}`);
      tell(trouble ? { error: `${title}: ${trouble}` }
        : { done: `${title}: ${action.goesOn ? "started" : "done"}` });
      then?.(answer);
    } catch ({ message }) {
      // The user may have closed the dialog meanwhile.
      (dialog.current ? setState : tell)({ error: message });
    }
  }
  // "Close" comes first: without fields it has the focus, so a stray Enter changes nothing.
  return html`
    <dialog ref=${dialog} onClose=${onClose} aria-label=${title}>
      <form class="stack" onSubmit=${submit}>
        <h2>${title}</h2>${children}<${Problem} text=${error} />
        <div class="buttons end">
          <button type="button" onClick=${() => dialog.current.close()}>Close</button>
          <button class="primary ${danger ? "danger" : ""}" aria-disabled=${busy}>
            ${busy ? "Working…" : label}
          </button>
        </div>
      </form>
    </dialog>`;
}
