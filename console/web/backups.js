// The backups of each repository. Changes become tasks, which snapclone runs.
//
// A repository may hold millions of backups, and each costs a request to S3. So these tables load
// one page at a time, and keep the repository's order.

import {
  Action, Check, Field, filledIn, Menu, NO_REPOSITORY, Optional, PoolChoice,
} from "./action.js";
import { change, RARELY, refresh, request, usePoll } from "./api.js";
import { remember, route, searchLink } from "./route.js";
import { actions, Table } from "./table.js";
import { bytes, Card, date, html, keyName, Live, Problem, Tag } from "./ui.js";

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
    <${Menu}>
      <${Action} label="Verify" title="Verify backup ${backup}" goesOn
        send=${() => ["POST", `${path}/backups/${backup}/verify`]}>
        <p>This reads all its data. The result appears under Tasks.</p>
      <//>
      <hr />
      ${volume && html`
        <${Action} label="Restore in place" title="Restore ${volume.path} to ${taken}" danger goesOn
          send=${({ lazy }) => restore({ volume: `id:${volume.id}`, replace: true, lazy })}>
          <p>It must not be in use. Its present content goes to the trash.</p><${LazyCheck} />
        <//>`}
      <${Action} needs="admin" label="Delete" title="Delete backup ${backup}" danger goesOn
        send=${() => ["DELETE", `${path}/backups/${backup}`]}><p>This cannot be undone.</p><//>
    <//>`;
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
function BackupPage({ name, search, volume, Actions = BackupActions, cursors, turn }) {
  const query = new URLSearchParams({ limit: PAGE_ROWS });
  if (search) query.set("volume", search);
  if (cursors.length) query.set("cursor", cursors.at(-1));
  const path = `repositories/${name}`;
  const page = usePoll(`${path}/backups?${query}`, 4 * RARELY, request);
  const { items, next_cursor: next } = page.data ?? {};
  const columns = [...(volume ? [] : [VOLUME_COLUMN]), ...COLUMNS,
    actions((backup) => html`<${Actions} ...${{ path, volume, backup }} />`)];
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

/** The second step of adding a repository. Its key must be safe before anything uses it. */
function SaveRecoveryFile({ repository, text }) {
  const [{ isSaved, busy, answer, error }, setState] = useState({});
  const href = `data:text/plain;charset=utf-8,${encodeURIComponent(text)}`;
  function add() {
    setState({ isSaved, busy: true });
    change("POST", "repositories", repository)
      .then((answer) => setState({ answer }), ({ message }) => setState({ isSaved, error: message }))
      .then(refresh);
  }
  if (answer) {
    return html`
      <p>Repository ${repository.name} was added. A policy can now back volumes up to it.</p>
      ${answer.warning && html`<p class="note warn">Note that ${answer.warning}.</p>`}`;
  }
  return html`
    <p>Backups are encrypted. <b>If this cluster is lost, they can be restored only with this
      file</b>, so keep it outside this site.</p>
    <a href=${href} download="${repository.name}.toml" onClick=${() => setState({ isSaved: true })}>
      Download the recovery file</a>
    <${Problem} text=${error} />
    <button class="primary" disabled=${!isSaved || busy} onClick=${add}>I have stored it</button>`;
}

const randomKey = () => Array.from(crypto.getRandomValues(new Uint8Array(32)),
  (byte) => byte.toString(16).padStart(2, "0")).join("");

export function AddRepository() {
  let repository;
  function send(fields) {
    repository = { key: randomKey(), ...filledIn(fields) };
    return ["POST", "repositories", { ...repository, dry_run: true }];
  }
  return html`
    <${Action} needs="admin" label="Add a repository" title="Add a backup repository" primary
      send=${send} show=${({ recovery_file: text }) =>
        html`<${SaveRecoveryFile} repository=${repository} text=${text} />`}>
      <${Field} label="Name" name="name" placeholder="e.g. main" />
      <${Field} label="Location" name="url" placeholder="s3://bucket/prefix" />
      <div class="fields">
        <${Optional} label="S3 server" name="endpoint" placeholder="Amazon's" type="url" />
        <${Optional} label="Region" name="region" placeholder="us-east-1" />
        <${Optional} label="Access key id" name="access_key_id" />
        <${Optional} label="Secret access key" name="secret_access_key" type="password" />
      </div>
      <${Optional} label="Encryption key, if the repository exists already" name="key"
        type="password" />
    <//>`;
}

/**
 * A card for each repository, with the backups of a `volume`, of a name in `search`, or of all.
 * `Actions` replaces the buttons of each backup.
 */
export function Repositories({ volume, search = volume.disk_id, Actions }) {
  const names = usePoll("repositories", RARELY);
  return html`
    <${Live} polls=${[names]}>
      ${names.data?.length === 0 && html`<p class="note busy">${NO_REPOSITORY}</p>`}
      ${names.data?.map((name) => html`
        <${Repository} key="${name} ${search}" ...${{ name, search, volume, Actions }} />`)}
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
    <div class="buttons">
      <input type="search" aria-label="Backups of one volume" defaultValue=${search}
        onChange=${find} placeholder="The whole name or disk id of a volume, also of a deleted one" />
      <${AddRepository} />
    </div>
    <${Repositories} search=${search} />`;
}
