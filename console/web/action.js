// Buttons that change the cluster, and the fields of their dialog (dialog.js).

import { RARELY, usePoll } from "./api.js";
import { counted, html, Problem } from "./ui.js";

const { useContext, useMemo } = preactHooks;
const ROLES = ["viewer", "operator", "admin"];

/** The user's `role` and `tenant`, and `begin(action)`, which opens the dialog. */
export const Session = preact.createContext();

/** Whether the user has this role or a higher one. */
export const useMay = (role) => ROLES.indexOf(useContext(Session).role) >= ROLES.indexOf(role);

/**
 * A button, if the user has the role that it `needs`. The children fill the dialog.
 * `send(fields)` returns the method, path and body, and `then(answer)` runs after a success.
 * `goesOn` says that the work is not done yet when the answer comes.
 * With a list in `each`, it calls `send(fields, item)` for each item, and shows `name(item)`.
 */
export function Action({ needs = "operator", primary, ...action }) {
  const { begin } = useContext(Session);
  return useMay(needs) && html`
    <button class=${primary && "primary"} onClick=${() => begin(action)}>${action.label}</button>`;
}

/** For a title: the name of the only item, or else their number. */
export const subject = (items, name, noun) =>
  (items.length === 1 ? name(items[0]) : counted(items.length, noun));

export const Field = ({ label, ...input }) => html`
  <label class="field">${label}
    <input required autocomplete="off" autocapitalize="off" spellcheck=${false} ...${input} />
  </label>`;

export const Optional = (input) => html`<${Field} required=${false} ...${input} />`;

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
  <${Choice} label="Pool" name="pool" path="pools" none="There is no pool: ogee pool create" />`;

export const NO_REPOSITORY = "The cluster has no backup repository. Add one with: ogee repo add";

export const RepositoryChoice = () => html`
  <${Choice} label="Repository" name="repository" path="repositories" none=${NO_REPOSITORY} />`;
