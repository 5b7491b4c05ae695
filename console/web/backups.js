// Policies, and the backups of each repository. Changes become tasks, which snapclone runs.

import { Action, Check, Choice, Field, PoolChoice } from "./action.js";
import { RARELY, request, usePoll } from "./api.js";
import { Policies, Protection } from "./policies.js";
import { bytes, Card, date, html, Live, Table, Tag } from "./ui.js";

const NO_REPOSITORY = "This console knows no repository. Start it with --repo-config FILE.";
const { useState } = preactHooks;
const PAGE_ROWS = 50;

const RepositoryChoice = () => html`
  <${Choice} label="Repository" name="repository" path="repositories" none=${NO_REPOSITORY} />`;

const LazyCheck = () => html`
  <${Check} name="lazy" label="Usable at once (its host needs the repository until it is copied)" />`;

/** The buttons on a volume's card. */
export const BackupActions = ({ volume: { id, path, disk_id: disk } }) => html`
  <${Action} label="Back up" title="Back up ${path}" goesOn
    send=${({ repository }) =>
      ["POST", `repositories/${repository}/backups`, { volume: `id:${id}` }]}>
    <${RepositoryChoice} />
  <//>
  <${Action} label="Restore in place" title="Restore ${path} from a backup" danger goesOn
    send=${({ repository, backup, lazy }) => ["POST", `repositories/${repository}/restores`,
      { backup, volume: `id:${id}`, replace: true, lazy: !!lazy }]}>
    <p>It must not be in use. Its present content goes to the trash.</p>
    <${RepositoryChoice} />
    <${Field} label="A backup's id, or this disk id for the newest" name="backup"
      defaultValue=${disk} />
    <${LazyCheck} />
  <//>`;

/** One page of backups, newest first. `cursors` lead from the first page to this one. */
function BackupPage({ name, search, cursors, turn }) {
  const query = new URLSearchParams({ limit: PAGE_ROWS });
  if (search) query.set("volume", search);
  if (cursors.length) query.set("cursor", cursors.at(-1));
  const path = `repositories/${name}`, page = usePoll(`${path}/backups?${query}`, 4 * RARELY, request);
  const { items = [], next_cursor: next } = page.data ?? {};
  const row = ({ backup, volume, disk, damaged, size_bytes: size, snapshot_unix_ms: taken }) => [
    backup, html`<b>${volume}</b><small>${disk}</small>`,
    html`${date(taken)}<small>${backup}</small>`,
    damaged ? html`<${Tag} tone="bad">damaged<//>` : bytes(size),
    html`
      <${Action} label="Restore" title="Restore ${volume} of ${date(taken)}" goesOn
        send=${(fields) =>
          ["POST", `${path}/restores`, { ...fields, backup, lazy: !!fields.lazy }]}>
        <${Field} label="Name of the new volume" name="volume" /><${PoolChoice} /><${LazyCheck} />
      <//>
      <${Action} needs="admin" label="Delete" title="Delete backup ${backup}" danger goesOn
        send=${() => ["DELETE", `${path}/backups/${backup}`]}><p>This cannot be undone.</p><//>`,
  ];
  return html`
    <${Live} polls=${[page]}>
      ${items.length === 0 ? html`<p class="empty">No backups.</p>`
        : html`<${Table} head=${["Volume", "Taken", "Size", ""]} rows=${items.map(row)} />`}
      <div>
        ${cursors.length > 0 && html`<button onClick=${() => turn(cursors.slice(0, -1))}>Newer</button>`}
        ${next && html`<button onClick=${() => turn([...cursors, next])}>Older</button>`}
      </div>
    <//>`;
}

function Repository({ name }) {
  const [search, setSearch] = useState(""), [cursors, turn] = useState([]);
  function find(event) {
    setSearch(event.target.value.trim());
    turn([]);
  }
  const field = html`<input type="search" aria-label="Backups of one volume"
    placeholder="Whole name or disk id" onChange=${find} />`;
  return html`
    <${Card} title="Repository ${name}" aside=${field}>
      <${BackupPage} key=${`${search} ${cursors.length}`} ...${{ name, search, cursors, turn }} />
    <//>`;
}

export function Backups() {
  const names = usePoll("repositories", RARELY);
  return html`
    <${Live} polls=${[names]}>
      <${Policies} /><${Protection} />
      ${names.data?.length === 0 && html`<p class="note busy">${NO_REPOSITORY}</p>`}
      ${names.data?.map((name) => html`<${Repository} key=${name} name=${name} />`)}
    <//>`;
}
