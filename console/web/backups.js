// The backups of each repository. Changes become tasks, which snapclone runs.
//
// A repository may hold millions of backups, and each costs a request to S3. So these tables load
// one page at a time, and keep the repository's order.

import { Action, Check, Field, NO_REPOSITORY, PoolChoice } from "./action.js";
import { RARELY, request, usePoll } from "./api.js";
import { remember, route, searchLink } from "./route.js";
import { actions, Table } from "./table.js";
import { bytes, Card, date, html, keyName, Live, Tag } from "./ui.js";

const { useState } = preactHooks;
const PAGE_ROWS = 25;

const LazyCheck = () => html`
  <${Check} name="lazy"
    label="Usable at once (its host needs the repository until it is copied)" />`;

/** `volume` is the one on whose page the backup is shown, if any. */
function BackupActions({ path, volume, backup: b }) {
  const { backup } = b, taken = date(b.snapshot_unix_ms);
  const restore = (fields) =>
    ["POST", `${path}/restores`, { ...fields, backup, lazy: !!fields.lazy }];
  return html`
    <${Action} label="Restore" title="Restore ${b.volume} of ${taken}" goesOn send=${restore}>
      ${b.key && html`<p>Its host will need the key ${keyName(b)}.</p>`}
      <${Field} label="Name of the new volume" name="volume" /><${PoolChoice} /><${LazyCheck} />
    <//>
    ${volume && html`
      <${Action} label="Restore in place" title="Restore ${volume.path} to ${taken}" danger goesOn
        send=${({ lazy }) => restore({ volume: `id:${volume.id}`, replace: true, lazy })}>
        <p>It must not be in use. Its present content goes to the trash.</p><${LazyCheck} />
      <//>`}
    <${Action} label="Verify" title="Verify backup ${backup}" goesOn
      send=${() => ["POST", `${path}/backups/${backup}/verify`]}>
      <p>This reads all its data. The result appears under Tasks.</p>
    <//>
    <${Action} needs="admin" label="Delete" title="Delete backup ${backup}" danger goesOn
      send=${() => ["DELETE", `${path}/backups/${backup}`]}><p>This cannot be undone.</p><//>`;
}

const VOLUME_COLUMN = {
  name: "Volume",
  cell: (b) => html`<a href=${searchLink("volumes", "id", b.disk)}>${b.volume}</a>
    <small>${b.disk}</small>`,
};
const COLUMNS = [
  { name: "Taken", cell: (b) => html`${date(b.snapshot_unix_ms)}<small>${b.backup}</small>` },
  {
    name: "Size", cell: (b) => html`
      ${b.damaged ? html`<${Tag} tone="bad">damaged<//>` : bytes(b.size_bytes)}
      ${b.key && html`<small>needs the key ${keyName(b)}</small>`}`,
  },
  { name: "Added", isFigure: true, cell: (b) => bytes(b.stored_bytes) },
];

/** `cursors` lead from the first page to this one. */
function BackupPage({ name, search, volume, cursors, turn }) {
  const query = new URLSearchParams({ limit: PAGE_ROWS });
  if (search) query.set("volume", search);
  if (cursors.length) query.set("cursor", cursors.at(-1));
  const path = `repositories/${name}`;
  const page = usePoll(`${path}/backups?${query}`, 4 * RARELY, request);
  const { items, next_cursor: next } = page.data ?? {};
  const columns = [...(volume ? [] : [VOLUME_COLUMN]), ...COLUMNS,
    actions((backup) => html`<${BackupActions} ...${{ path, volume, backup }} />`)];
  return html`
    <${Live} polls=${[page]}>
      <${Table} items=${items} id=${(b) => b.backup} columns=${columns} none="No backups." />
      <div class="buttons end">
        ${cursors.length > 0 && html`
          <button onClick=${() => turn(cursors.slice(0, -1))}>Newer</button>`}
        ${next && html`<button onClick=${() => turn([...cursors, next])}>Older</button>`}
      </div>
    <//>`;
}

function Repository(props) {
  const [cursors, turn] = useState([]);
  return html`
    <${Card} title="Backups in ${props.name}" aside="newest first">
      <${BackupPage} key=${cursors.length} ...${{ ...props, cursors, turn }} />
    <//>`;
}

/** A card for each repository, with the backups of a `volume`, of a name in `search`, or of all. */
export function Repositories({ volume, search = volume.disk_id }) {
  const names = usePoll("repositories", RARELY);
  return html`
    <${Live} polls=${[names]}>
      ${names.data?.length === 0 && html`<p class="note busy">${NO_REPOSITORY}</p>`}
      ${names.data?.map((name) => html`
        <${Repository} key="${name} ${search}" ...${{ name, search, volume }} />`)}
    <//>`;
}

export function Backups() {
  const [search, setSearch] = useState(() => route().query.get("q") ?? "");
  function find(event) {
    const q = event.target.value.trim();
    setSearch(q);
    remember({ q });
  }
  return html`
    <input type="search" aria-label="Backups of one volume" defaultValue=${search} onChange=${find}
      placeholder="The whole name or disk id of a volume, also of a deleted one" />
    <${Repositories} search=${search} />`;
}
