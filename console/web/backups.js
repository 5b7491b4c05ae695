// Schedules, and the backups of each repository. Changes become tasks, which snapclone runs.

import { Action, Choice, Field, PoolChoice } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { bytes, Card, counted, date, html, Live, Table, Tag } from "./ui.js";

const NO_REPOSITORY = "This console knows no repository. Start it with --repo-config FILE.";
const SHOWN_MAX = 200;
const schedulePath = (name) => `schedules/${encodeURIComponent(name)}`;

const RepositoryChoice = () => html`
  <${Choice} label="Repository" name="repository" path="repositories" none=${NO_REPOSITORY} />`;

/** The buttons on a volume's card. */
export const BackupActions = ({ volume: { id, path } }) => html`
  <${Action} label="Back up" title="Back up ${path}" goesOn
    send=${({ repository }) =>
      ["POST", `repositories/${repository}/backups`, { volume: `id:${id}` }]}>
    <${RepositoryChoice} />
  <//>
  <${Action} needs="admin" label="Schedule" title="Schedule backups of ${path}"
    send=${({ repository, hours, last, daily, weekly }) => ["PUT", schedulePath(`id:${id}`), {
      repository, every_seconds: hours * 3600, keep_last: +last, keep_daily: +daily,
      keep_weekly: +weekly,
    }]}>
    <p>This replaces its schedule. Scheduled backups that it does not keep are deleted.</p>
    <${RepositoryChoice} />
    <${Field} label="Hours between backups" name="hours" type="number" min="1" defaultValue="24" />
    <${Field} label="Keep the last" name="last" type="number" min="0" defaultValue="3" />
    <${Field} label="And one a day, for days" name="daily" type="number" min="0" defaultValue="7" />
    <${Field} label="And one a week, for weeks" name="weekly" type="number" min="0"
      defaultValue="4" />
  <//>`;

const scheduleRow = (s) => [
  s.id, html`<b>${s.volume}</b><small>to ${s.repository}</small>`,
  s.every_seconds % 3600 ? `${s.every_seconds} s` : `${s.every_seconds / 3600} h`,
  s.failing ? html`<${Tag} tone="bad">failing<//>` : s.last_state || "–", date(s.next_due_unix_ms),
  html`
    <${Action} needs="admin" label="End" title="End the schedule of ${s.volume}" danger
      send=${() => ["DELETE", schedulePath(s.id)]}><p>Its backups stay.</p><//>`,
];

function Repository({ name }) {
  // A listing reads the index of every backup.
  const path = `repositories/${name}`, backups = usePoll(`${path}/backups?limit=256`, 4 * RARELY);
  const all = backups.data?.toSorted((a, b) => b.made_unix_ms - a.made_unix_ms) ?? [];
  const row = ({ backup, volume, size_bytes: size, snapshot_unix_ms: taken }) => [
    backup, html`<b>${volume}</b><small>${backup}</small>`, date(taken), bytes(size),
    html`
      <${Action} label="Restore" title="Restore ${volume} of ${date(taken)}" goesOn
        send=${(fields) => ["POST", `${path}/restores`, { backup, ...fields }]}>
        <${Field} label="Name of the new volume" name="volume" /><${PoolChoice} />
      <//>
      <${Action} needs="admin" label="Delete" title="Delete backup ${backup}" danger goesOn
        send=${() => ["DELETE", `${path}/backups/${backup}`]}><p>This cannot be undone.</p><//>`,
  ];
  return html`
    <${Card} title="Repository ${name}" aside=${counted(all.length, "backup")}>
      <${Live} polls=${[backups]}>
        <${Table} head=${["Volume", "Taken", "Size", ""]} rows=${all.slice(0, SHOWN_MAX).map(row)} />
        ${all.length > SHOWN_MAX && `Older ones: ogee backup ls --repo ${name}`}
      <//>
    <//>`;
}

export function Backups() {
  const schedules = usePoll("schedules?limit=256", RARELY), names = usePoll("repositories", RARELY);
  const rows = schedules.data?.map(scheduleRow) ?? [];
  return html`
    <${Live} polls=${[schedules, names]}>
      <${Card} title="Schedules">
        ${rows.length === 0 ? html`<p class="empty">No schedules. Select a volume to set one.</p>`
          : html`<${Table} head=${["Volume", "Every", "Last", "Next", ""]} rows=${rows} />`}
      <//>
      ${names.data?.length === 0 && html`<p class="note busy">${NO_REPOSITORY}</p>`}
      ${names.data?.map((name) => html`<${Repository} key=${name} name=${name} />`)}
    <//>`;
}
