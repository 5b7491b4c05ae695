// The history of the cluster or one of its parts, drawn with uPlot.

import { call, RARELY, usePoll } from "./api.js";
import { bytes, Card, date, html, micros, number, Problem, rate, SEVERITY_TONES } from "./ui.js";

const { useEffect, useLayoutEffect, useRef, useState } = preactHooks;
const RANGES = ["hour", "day", "week", "month", "year"];
const HEIGHT = 170;
/** Hovering within this many pixels of an event's mark shows its text. */
const EVENT_PIXELS = 6;
const darkMode = matchMedia("(prefers-color-scheme: dark)");

const count = (n) => number(+n.toFixed(n < 10 ? 1 : 0));
const powersOfTwo = Array.from({ length: 60 }, (_, power) => 2 ** power);
/** Each chart has two `lines`, by their labels and their fields in the history. */
const CHARTS = {
  IOPS: { format: count, least: 10, lines: { read: "read_iops", write: "write_iops" } },
  Throughput: {
    format: rate, least: 4096, steps: powersOfTwo,
    lines: { read: "read_bytes_per_second", write: "write_bytes_per_second" },
  },
  Latency: { format: micros, least: 100, lines: { median: "median_micros", p99: "p99_micros" } },
  Capacity: {
    format: bytes, least: 4096, steps: powersOfTwo,
    lines: { free: "available_bytes", total: "capacity_bytes" },
  },
};

const colour = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);
const eventTone = (e) => (e.change === "ended" ? "good" : SEVERITY_TONES[e.severity] ?? "quiet");

function drawEvents(plot, events) {
  const { ctx, bbox: { left, top, width, height } } = plot, size = 4 * uPlot.pxRatio;
  ctx.save();
  for (const event of events) {
    const x = plot.valToPos(event.unix_ms / 1000, "x", true), y = top + height;
    if (x < left || x > left + width) continue;
    ctx.fillStyle = colour(eventTone(event));
    ctx.globalAlpha = 0.35;
    ctx.fillRect(x, top, uPlot.pxRatio, height);
    ctx.globalAlpha = 1;
    ctx.fill(new Path2D(`M${x} ${y - size}l${size} ${2 * size}h${-2 * size}z`));
  }
  ctx.restore();
}

/** In the user's locale, because uPlot's own labels are American. Midnight shows the day. */
function tickLabel(unixSeconds) {
  const at = new Date(1000 * unixSeconds), isMidnight = at.getHours() + at.getMinutes() === 0;
  return at.toLocaleString([], isMidnight ? { day: "numeric", month: "short" } : { timeStyle: "short" });
}

function options({ format, least, steps, lines }, hooks) {
  const axis = {
    stroke: () => colour("quiet"), font: "11px system-ui",
    grid: { stroke: () => colour("line"), width: 1 }, ticks: { show: false },
  };
  return {
    width: 300, height: HEIGHT, legend: { show: false }, hooks,
    cursor: { y: false, drag: { x: false }, sync: { key: "history" } },
    scales: { y: { range: (_, __, max) => [0, 1.1 * Math.max(least, max)] } },
    axes: [
      { ...axis, size: 26, space: 70, values: (_, ticks) => ticks.map(tickLabel) },
      { ...axis, size: 72, incrs: steps, values: (_, ticks) => ticks.map(format) },
    ],
    series: [{}, ...Object.keys(lines).map((label, i) => ({
      label, stroke: () => colour(i ? "other" : "busy"), width: 1.5, dash: i ? [5, 3] : undefined,
      // A single point between two gaps has no line.
      points: {
        size: 4, show: false,
        filter: (plot, line) => [...plot.data[line].keys()].filter((at) =>
          plot.data[line][at - 1] == null && plot.data[line][at + 1] == null),
      },
    }))],
  };
}

function Chart({ title, history, events }) {
  const chart = CHARTS[title], box = useRef(), plot = useRef(), marks = useRef();
  const [{ index, near = [] }, setHover] = useState({});
  const lines = Object.values(chart.lines).map((field) => history[field]);
  marks.current = events;
  useLayoutEffect(() => {
    const hover = (it) => setHover({
      index: it.cursor.idx,
      near: marks.current.filter((event) => it.cursor.idx != null
        && Math.abs(it.valToPos(event.unix_ms / 1000, "x") - it.cursor.left) < EVENT_PIXELS),
    });
    const hooks = { draw: [(it) => drawEvents(it, marks.current)], setCursor: [hover] };
    const it = plot.current = new uPlot(options(chart, hooks), [[], [], []], box.current);
    const fit = () => it.setSize({ width: box.current.clientWidth, height: HEIGHT });
    const sizes = new ResizeObserver(fit);
    sizes.observe(box.current);
    darkMode.addEventListener("change", fit);
    return () => {
      sizes.disconnect();
      darkMode.removeEventListener("change", fit);
      it.destroy();
    };
  }, []);
  useEffect(() => {
    // The last interval is still open, and its events lie after its start.
    const times = history.unix_seconds, end = times.at(-1) + history.step_seconds;
    plot.current.setData([[...times, end], ...lines.map((line) => [...line, null])]);
  }, [history, events]);
  const shown = index ?? history.read_iops.findLastIndex((value) => value != null);
  const at = history.unix_seconds[shown];
  return html`
    <figure class="chart" aria-label=${title}>
      <figcaption class="buttons"><b>${title}</b>
        <small>${index != null && at && new Date(1000 * at).toLocaleString()}</small>
        <span class="end">${Object.keys(chart.lines).map((label, i) => html`
          <span class="legend ${i ? "second" : "busy"}">${label}${" "}
            <b>${lines[i][shown] == null ? "–" : chart.format(lines[i][shown])}</b></span>`)}</span>
      </figcaption>
      <div class="plot" ref=${box} />
      ${near.length > 0 && html`<ul class="marks">${near.slice(0, 3).map((event) =>
        html`<li>${event.change}: ${event.text}</li>`)}</ul>`}
    </figure>`;
}

/** Several volumes as one. Their latency is that of the slowest. */
async function readAll(paths, options) {
  const [sum, ...others] = await Promise.all(paths.split(" ").map((path) => call(path, options)));
  for (const other of others) {
    // The answers may begin at different intervals.
    const shift = (sum.unix_seconds[0] - other.unix_seconds[0]) / sum.step_seconds;
    for (const field of Object.values(CHARTS).flatMap(({ lines }) => Object.values(lines))) {
      sum[field] = sum[field].map((a, i) => {
        const b = other[field][i + shift];
        return a == null || b == null ? a ?? b ?? null : /micros/.test(field) ? Math.max(a, b) : a + b;
      });
    }
  }
  return sum;
}

/** When a pool will be full, in words. */
export function forecast(history) {
  if (!history?.full_unix_seconds) return "not filling up";
  const days = (history.full_unix_seconds - Date.now() / 1000) / 86400;
  return days < 2 ? `full by ${date(1000 * history.full_unix_seconds)}`
    : `full in about ${number(Math.round(days))} days`;
}

/** `of` selects what is shown, such as "pool=default". A list of volumes is added up. */
export function History({ of = [""], title = "History" }) {
  const isVolume = of[0].startsWith("volume="), ranges = RANGES.slice(0, isVolume ? 3 : undefined);
  const [range, setRange] = useState(ranges.find((it) => it === sessionStorage.range) ?? "hour");
  const paths = of.map((part) => `history?range=${range}&${part}`).join(" ");
  const { data, error } = usePoll(paths, range === "hour" ? 5000 : 4 * RARELY, readAll);
  const events = usePoll("cluster/events?limit=256", RARELY).data;
  const picker = html`
    <div class="buttons" role="group" aria-label="Time range">${ranges.map((it) => html`
      <button aria-pressed=${it === range} onClick=${() => setRange(sessionStorage.range = it)}>
        ${it[0].toUpperCase() + it.slice(1)}</button>`)}</div>`;
  const titles = Object.keys(CHARTS).slice(0, isVolume ? 3 : undefined);
  return html`
    <${Card} title=${title} aside=${picker}>
      <${Problem} text=${error} />
      ${data && html`<div class="charts ${isVolume ? "three" : ""}">${titles.map((name) => html`
        <${Chart} key=${name} title=${name} history=${data} events=${events ?? []} />`)}</div>`}
      ${data?.full_unix_seconds && html`
        <p class="quiet">At the current rate, it will be ${forecast(data)}.</p>`}
    <//>`;
}
