// Formats and small components that all pages share.

export const html = htm.bind(preact.h);

export const number = (n) => n.toLocaleString("en");
export const counted = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
export const micros = (n) => (n < 1000 ? `${Math.round(n)} µs`
  : n < 1e6 ? `${+(n / 1000).toFixed(1)} ms` : `${+(n / 1e6).toFixed(1)} s`);
export const time = (ms) => new Date(ms).toLocaleTimeString();
export const date = (ms) =>
  new Date(ms).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });

export function bytes(n) {
  const power = Math.floor(Math.log2(Math.max(n, 1)) / 10), value = n / 1024 ** power;
  return `${+value.toFixed(value < 100 ? 1 : 0)} ${power ? `${" KMGTPE"[power]}iB` : "B"}`;
}

export const rate = (n) => `${bytes(n)}/s`;

export const limitsText = (limits) => Object.entries(limits ?? {}).map(([kind, limit]) =>
  `${kind.replaceAll("_", " ")} ${(kind.includes("iops") ? number : rate)(limit.rate)}`).join(", ");

/** A disk as its operator knows it. Without a report from it, only its number is known. */
export const diskName = ({ host, path, id }) =>
  (path ? `${host}:${path}` : `${host}, chunkserver ${id}`);

/** The wrapping key of a volume or a backup. */
export const keyName = ({ key, key_fingerprint: fingerprint }) => `${key} (${fingerprint})`;

/** Reads "20G", "20GB" or "512 Mi" as the command line does: all units are powers of two. */
export function parseBytes(text) {
  const [, value, unit, prefix = " "] =
    text.trim().match(/^(\d+(?:\.\d+)?) *(([kmgtp])i?b?|b)?$/i) ?? [];
  if (!value) throw new Error(`invalid size "${text}"; write for example 10G or 512MiB`);
  if (!unit && value > 0 && value < 2 ** 20) {
    throw new Error(`${value} has no unit; write ${value}G, ${value}M or, for bytes, ${value}B`);
  }
  return Math.round(value * 1024 ** " kmgtp".indexOf(prefix.toLowerCase()));
}

/** For a field: `parseBytes` gives exactly `n` again. */
export function exactBytes(n) {
  const power = [4, 3, 2, 1, 0].find((power) => n % 1024 ** power === 0);
  return n ? `${n / 1024 ** power}${"BKMGT"[power]}` : "0";
}

export const split = (text) => text.split(",").map((part) => part.trim()).filter(Boolean);

/** Reads "key=value, key=value". */
export function parsePairs(text, convert = String) {
  const found = new Map();
  for (const part of split(text)) {
    const [, key, value] = part.match(/^([^=]+)=(.*)$/) ?? [];
    if (!key || found.has(key)) throw new Error(`"${part}": write key=value, and each key once`);
    found.set(key, convert(value));
  }
  return Object.fromEntries(found);
}

export const SEVERITY_TONES = { "at-risk": "warn", stalled: "bad" };

/** The tone for a volume that an outage hits. */
export const outageTone = ({ state }) =>
  (["at-risk", "link-broken"].includes(state) ? "warn" : "bad");

export function duration(seconds) {
  const [size, unit] = seconds < 120 ? [1, "s"] : seconds < 7200 ? [60, "min"] : [3600, "h"];
  return `${Math.round(seconds / size)} ${unit}`;
}

/** What is left to copy, and how long that takes at the current rate. */
export const outlook = ({ bytes_left: left, bytes_per_second: speed }) =>
  `${bytes(left)} left${speed ? ` at ${rate(speed)}, ETA ${duration(left / speed)}` : ""}`;

/** `tone` is good, warn, bad or busy; without one the tag is grey. */
export const Tag = ({ tone = "", children }) => html`<span class="tag ${tone}">${children}</span>`;

export const Problem = ({ text }) => text && html`<p class="note bad" role="alert">${text}</p>`;

export const Bar = ({ label, value, max, tone = "busy" }) => html`
  <label class="bar ${tone}">${label}<progress max=${max || 1} value=${value} /></label>`;

/** How much of `max` is `used`. Without a `max` it is only the figure. */
export function Usage({ used, max, format = bytes, isFull = used >= max }) {
  if (max == null) return format(used);
  const tone = isFull ? "bad" : used > 0.85 * max ? "warn" : "busy";
  return html`<${Bar} value=${used} max=${max} tone=${tone}
    label="${format(used)} of ${format(max)}" />`;
}

/** Text for the clipboard, such as a command. It can also be selected with one click. */
export function Copyable({ text, isComplete = true }) {
  const [copied, setCopied] = preactHooks.useState();
  const copy = () => navigator.clipboard.writeText(text).then(() => setCopied(text));
  // Browsers offer the clipboard only over HTTPS and on loopback.
  return html`
    <span class="copyable"><code class="whole">${text}</code>${navigator.clipboard && html`
      <button type="button" disabled=${!isComplete} onClick=${copy}>
        ${copied === text ? "Copied" : "Copy"}</button>`}</span>`;
}

/** `to` is `page.md#heading`. The console serves the guide itself. */
export const GuideLink = ({ to, children }) =>
  html`<a href="guide/${to}" target="_blank">${children}</a>`;

export const Card = ({ title, aside, children }) => html`
  <section class="card" aria-label=${title}>
    <header><h2>${title}</h2>${aside}</header>${children}
  </section>`;

/** Names and values. Leaves out empty values. */
export const Facts = ({ of, big }) => html`
  <dl class=${big && "big"}>${Object.entries(of).map(([name, value]) =>
    value && html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;

/** Surrounds what shows polled data. If a poll is stale, it says so and removes all colour. */
export function Live({ polls, children }) {
  const stale = polls.find((poll) => poll.error) ?? polls.find((poll) => poll.stale);
  return html`
    ${stale && html`<p class="note warn" role="alert">
      <b>${stale.at ? `Stale: this data is from ${time(stale.at)}.` : "No data."}</b>
      <br />${stale.error ?? "Waiting for an answer…"}</p>`}
    <div class="stack ${stale ? "stale" : ""}">
      ${polls[0].data ? children : !stale && html`<p class="quiet">Loading…</p>`}
    </div>`;
}
