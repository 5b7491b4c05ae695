// The cluster's health: the badge in the header, and each problem with its remedy. A stale status
// never shows as healthy.

import { Action, Session } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { NewPool } from "./pools.js";
import { searchLink, volumeLink } from "./route.js";
import {
  Card, Copyable, counted, diskName, GuideLink, html, Live, number, outageTone, SEVERITY_TONES, Tag,
} from "./ui.js";

const { useContext, useState } = preactHooks;

/** The poll of the cluster's status, which all pages share. */
export const Status = preact.createContext();

const HEALTH = {
  served: { tone: "good", word: "Healthy", headline: "OK: all guests are served" },
  "at-risk": { tone: "warn", word: "At risk", headline: "At risk" },
  stalled: { tone: "bad", word: "Stalled", headline: "Stalled: some guests wait" },
};
const UNKNOWN = { tone: "", word: "Health unknown", headline: "Health unknown" };
export const healthOf = ({ data, stale }) => (!stale && HEALTH[data?.health]) || UNKNOWN;

export function HealthBadge({ status }) {
  const { tone, word } = healthOf(status), count = status.stale ? 0 : status.data?.problems.length;
  return html`
    <a class="badge ${tone}" href="#overview">
      ${word}${count > 0 && ` · ${counted(count, tone === "good" ? "note" : "problem")}`}</a>`;
}

const EFFECTS = {
  none: ["good", "Guests are not affected"], slow: ["warn", "Guests may be slow"],
  waiting: ["bad", "Some guests wait"], errors: ["bad", "Some reads fail"],
  down: ["bad", "A VM is down"],
};
/** Words in capitals that the user, or the problem, must fill in. */
const PLACEHOLDER = /(?<= )[A-Z][A-Z:-]*[A-Z](?= |$)/g;
const EXAMPLES = { DEVICE: "/dev/sdx" };
/** The placeholder for which the subject of a problem stands, unless that is a disk. */
const SUBJECTS = {
  maintenance: "HOST", "too-few-replicas": "POOL", "no-copysets": "NAME", "notify-failing": "NAME",
  "backup-damaged": "REPOSITORY", "link-lossy": "HOST", "link-full": "HOST",
};

/** A command of a remedy, with a field for each value that the console does not know. */
function Command({ text, known }) {
  const [given, setGiven] = useState({});
  const missing = [...new Set(text.match(PLACEHOLDER))].filter((word) => !known[word]);
  const filled = text.replace(PLACEHOLDER, (word) => known[word] || given[word] || word);
  return html`
    <span class="command">
      <${Copyable} text=${filled} isComplete=${missing.every((word) => given[word])} />
      ${missing.map((word) => html`
        <input aria-label="The ${word.toLowerCase()} for: ${text}" spellcheck=${false}
          placeholder=${word.toLowerCase() + (EXAMPLES[word] ? `, e.g. ${EXAMPLES[word]}` : "")}
          onInput=${({ target }) => setGiven({ ...given, [word]: target.value.trim() })} />`)}
    </span>`;
}

/** The remedies that the console can carry out itself. */
function remedyButton({ kind, subject }, disk) {
  const button = (label, title, request, text) => html`
    <${Action} needs="admin" primary label=${label} title=${title} send=${() => request}>
      ${text && html`<p>${text}</p>`}<//>`;
  const name = encodeURIComponent(subject);
  switch (subject ? kind : kind === "no-copysets" && "no-pool") {
    case "no-pool": return html`<${NewPool} name="default" />`;
    case "maintenance": return button("End maintenance", `End the maintenance of ${subject}`,
      ["DELETE", `cluster/hosts/${name}/maintenance`]);
    case "too-few-replicas": return button("Keep three replicas", `Change pool ${subject}`,
      ["PATCH", `pools/${name}`, { replicas: 3 }], "This needs disks in three zones.");
    case "notify-failing": return button("Send a test", `Send a test to ${subject}`,
      ["POST", `notifications/${name}/test`]);
    case "disk-flapping": return disk && button("Undrain", `Undrain ${diskName(disk)}`,
      ["PATCH", `cluster/chunkservers/${disk.id}`, { out: false }], "Repair the cause first.");
    case "volumes-uncovered":
      return html`<a href=${searchLink("policies", "state", "uncovered")}>Show these volumes</a>`;
    default: return null;
  }
}

/** While guests suffer, no problem claims to be harmless, because it may be one of the causes. */
function ProblemCard({ problem: p, disks, areGuestsAffected }) {
  const isAboutDisk = /^(disk|chunkserver)-/.test(p.kind) && /^\d+$/.test(p.subject);
  const disk = isAboutDisk ? disks?.find((it) => it.id === +p.subject) : undefined;
  const volume = p.unreadable[0]?.name ?? (p.volume_ids[0] && `id:${p.volume_ids[0]}`);
  const known = { ID: isAboutDisk && p.subject, [SUBJECTS[p.kind]]: p.subject, VOLUME: volume };
  const where = disk ? diskName(disk) : /^[a-z]/i.test(p.subject) && p.subject;
  const [tone, effect] = EFFECTS[p.guests];
  // Odd parts were in backticks. Only commands that need a value or change something get a button.
  const remedy = p.remedy.split("`").map((part, i) => (i % 2 === 0 ? part
    : /^(ogee|systemctl|timedatectl) /.test(part) ? html`<${Command} text=${part} known=${known} />`
      : html`<code>${part}</code>`));
  return html`
    <li class="note ${SEVERITY_TONES[p.severity] ?? "busy"}">
      <div class="buttons">
        <h3>${p.title}${where && `: ${where}`}</h3>
        ${(p.guests !== "none" || !areGuestsAffected) && html`<${Tag} tone=${tone}>${effect}<//>`}
        <div class="buttons end">${remedyButton(p, disk)}</div>
      </div>
      <p class="remedy">${remedy} <${GuideLink} to=${p.guide}>More on ${p.kind}<//></p>
      <details><summary>Details</summary><p class="quiet">${p.text}</p></details>
    </li>`;
}

export function Problems({ problems }) {
  const disks = usePoll("cluster/chunkservers", RARELY).data, [isAll, setAll] = useState(false);
  const { tenant } = useContext(Session), shown = problems.slice(0, isAll ? undefined : 5);
  return html`
    <ul class="problems">${shown.map((p) => html`
      <${ProblemCard} key="${p.kind} ${p.subject}" problem=${p} disks=${tenant ? [] : disks}
        areGuestsAffected=${problems.some((it) => it.guests !== "none")} />`)}</ul>
    ${shown.length < problems.length && html`
      <button onClick=${() => setAll(true)}>Show all ${number(problems.length)}</button>`}`;
}

const NAMES_SHOWN = 5;

/** One line for each effect. Volumes in use come first, because their guests notice it. */
export function AffectedVolumes() {
  const outage = usePoll("cluster/outage", RARELY);
  const line = ([effect, all]) => {
    const used = all.filter((v) => v.attached_by);
    const named = [...new Set([...used, ...all])].slice(0, NAMES_SHOWN);
    return html`
      <li>
        <${Tag} tone=${outageTone(all[0])}>${effect}<//>
        <b>${counted(all.length, "volume")}</b>, ${number(used.length)} in use:${" "}
        ${named.map((v, i) => [i > 0 && ", ", html`<a href=${volumeLink(v.volume_id)}>${v.volume}</a>`])}
        ${all.length > named.length && html`${" and "}
          <a href=${searchLink("volumes", "state", effect)}>${number(all.length - named.length)} more</a>`}
      </li>`;
  };
  return outage.data?.length !== 0 && html`
    <${Card} title="Affected volumes"><${Live} polls=${[outage]}>
      <ul class="plain">${[...Map.groupBy(outage.data ?? [], (v) => v.effect)].map(line)}</ul>
    <//><//>`;
}
