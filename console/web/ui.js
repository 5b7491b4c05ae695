// Formats and small components that all pages share.

export const html = htm.bind(preact.h);

export const number = (n) => n.toLocaleString("en");
export const counted = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
export const micros = (n) => (n < 1000 ? `${n} µs` : `${(n / 1000).toFixed(1)} ms`);
export const time = (ms) => new Date(ms).toLocaleTimeString();
export const date = (ms) =>
  new Date(ms).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });

export function bytes(n) {
  const power = Math.floor(Math.log2(Math.max(n, 1)) / 10), value = n / 1024 ** power;
  return `${+value.toFixed(value < 100 ? 1 : 0)} ${power ? `${" KMGTPE"[power]}iB` : "B"}`;
}

/** Reads "20G" or "512 MiB". Units are powers of two, as on the command line. */
export function parseBytes(text) {
  const [, value, unit = " "] =
    text.trim().match(/^(\d+(?:\.\d+)?) *(?:([kmgt])(?:ib)?|b)?$/i) ?? [];
  if (!value) throw new Error(`invalid size "${text}"; write for example 10G or 512MiB`);
  return Math.round(value * 1024 ** " kmgt".indexOf(unit.toLowerCase()));
}

/** The tone for a volume that an outage hits. */
export const outageTone = ({ state }) =>
  (["at-risk", "link-broken"].includes(state) ? "warn" : "bad");

/** What is left to copy, and how long that takes at the current rate. */
export function outlook({ bytes_left: left, bytes_per_second: rate }) {
  if (!rate) return `${bytes(left)} left`;
  const seconds = left / rate;
  const [size, unit] = seconds < 120 ? [1, "s"] : seconds < 7200 ? [60, "min"] : [3600, "h"];
  return `${bytes(left)} left at ${bytes(rate)}/s, ETA ${Math.round(seconds / size)} ${unit}`;
}

/** `tone` is good, warn, bad or busy; without one the tag is grey. */
export const Tag = ({ tone = "", children }) => html`<span class="tag ${tone}">${children}</span>`;

export const Problem = ({ text }) => text && html`<p class="note bad" role="alert">${text}</p>`;

export const Bar = ({ label, value, max, tone = "busy" }) => html`
  <label class="bar ${tone}">${label}<progress max=${max || 1} value=${value} /></label>`;

export const Card = ({ title, aside, children }) => html`
  <section class="card" aria-label=${title}>
    <header><h2>${title}</h2>${aside}</header>${children}
  </section>`;

/** Names and values. Leaves out empty values. */
export const Facts = ({ of, big }) => html`
  <dl class=${big && "big"}>${Object.entries(of).map(([name, value]) =>
    value && html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;

/** A row is its key, then its cells. On a phone each cell shows its own heading. */
export const Table = ({ head, rows }) => html`
  <table>
    <thead><tr>${head.map((name) => html`<th>${name}</th>`)}</tr></thead>
    <tbody>${rows.map(([key, ...cells]) => html`
      <tr key=${key}>${cells.map((cell, i) => html`<td data-head=${head[i]}>${cell}</td>`)}</tr>`)}
    </tbody>
  </table>`;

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
