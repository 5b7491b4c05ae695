// Buttons that change the cluster, and the fields of their dialog (dialog.js).

import { RARELY, usePoll } from "./api.js";
import { counted, html, Problem } from "./ui.js";

const { useContext, useEffect, useMemo, useRef } = preactHooks;
const ROLES = ["viewer", "operator", "admin"];

/** The user's `role` and `tenant`, and `begin(action)`, which opens the dialog. */
export const Session = preact.createContext();

/** Whether the user has this role or a higher one. */
export const useMay = (role) => ROLES.indexOf(useContext(Session).role) >= ROLES.indexOf(role);

/**
 * A button, if the user has the role that it `needs`. The children fill the dialog.
 * `send(fields)` returns the method, path and body, and `then(answer)` runs after a success.
 * `show(answer, fields)` returns what the dialog shows after a success, instead of closing.
 * `goesOn` says that the work is not done yet when the answer comes.
 * With a list in `each`, it calls `send(fields, item)` for each item, and shows `name(item)`.
 */
export function Action({ needs = "operator", primary, ...action }) {
  const { begin } = useContext(Session);
  return useMay(needs) && html`
    <button class=${primary ? "primary" : action.danger && "risky"} onClick=${() => begin(action)}>
      ${action.label}</button>`;
}

/** A button that opens a list of further actions. An `<hr />` sets the destructive ones apart. */
export function Menu({ children }) {
  const menu = useRef();
  function close({ type, key, target }) {
    if (!menu.current?.open || (type === "keydown" && key !== "Escape")) return;
    if (type === "click" && target.closest("summary")?.parentNode === menu.current) return;
    // The dialog of an action returns the focus to where it was when the dialog opened.
    if (menu.current.contains(target)) menu.current.firstChild.focus();
    menu.current.open = false;
  }
  useEffect(() => {
    const stop = new AbortController();
    for (const event of ["click", "keydown"]) addEventListener(event, close, { signal: stop.signal });
    return () => stop.abort();
  }, []);
  return useMay("operator") && html`
    <details class="menu" ref=${menu}><summary>More</summary><div>${children}</div></details>`;
}

/** For a title: the name of the only item, or else their number. */
export const subject = (items, name, noun) =>
  (items.length === 1 ? name(items[0]) : counted(items.length, noun));

export const Field = ({ label, ...input }) => html`
  <label class="field">${label}
    <input required autocomplete="off" autocapitalize="off" spellcheck=${false} ...${input} />
  </label>`;

export const Optional = (input) => html`<${Field} required=${false} ...${input} />`;

/** `options` maps each value to its text. */
export const Select = ({ label, options, ...select }) => html`
  <label class="field">${label}<select ...${select}>${Object.entries(options).map(([value, text]) =>
    html`<option value=${value}>${text}</option>`)}</select></label>`;

/** The fields of a dialog without those that were left empty. */
export const filledIn = (fields) =>
  Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== ""));

export const Check = ({ label, ...input }) => html`
  <label><input type="checkbox" ...${input} /> ${label}</label>`;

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
  <${Choice} label="Pool" name="pool" path="pools" none="There is no pool. Create one under Cluster, Pools." />`;

export const NO_REPOSITORY =
  "The cluster has no backup repository. An admin can add one under Protection, Backups.";

export const RepositoryChoice = () => html`
  <${Choice} label="Repository" name="repository" path="repositories" none=${NO_REPOSITORY} />`;
