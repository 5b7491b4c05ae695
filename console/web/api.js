// Calls the REST API and polls it. A poll never overlaps
// itself, rests while the tab is hidden, and ends with its component.

const { useEffect, useState } = preactHooks;

/** Pauses between polls, in ms. */
export const OFTEN = 2000, RARELY = 15000;
/** An answer that is this many ms overdue makes the last one stale. */
const STALE_AFTER_MS = 5000;
const GIVE_UP = 120000;

/** The path of a volume. By id, so that a click never hits another volume of the same name. */
export const volumePath = (id) => `volumes/id:${id}`;

/** `status` is that of HTTP, or 0 without an answer. After an outage, other requests fail too. */
const failure = (message, status) =>
  Object.assign(new Error(message), { status, isOutage: [0, 401, 503, 504].includes(status) });

/** Without a token, the cookie counts. The server accepts that only with our own header. */
const credentials = () => (sessionStorage.token
  ? { Authorization: `Bearer ${sessionStorage.token}` } : { "X-Ogee-Console": "1" });

/** Throws the server's refusal of a request for `path`. */
function refuse(path, status, answer) {
  if (status !== 401 || path === "session") {
    const needsConfirmation = answer?.type === "urn:ogee:problem:needs-confirmation";
    throw Object.assign(failure(answer?.detail ?? `HTTP ${status}`, status), { needsConfirmation });
  }
  const detail = sessionStorage.token ? "this token is not known" : "your session has ended";
  dispatchEvent(new CustomEvent("signout", { detail }));
  throw failure(detail, status);
}

/** Returns the answer, or throws an error with the server's own words. */
export async function request(path, options) {
  const headers = { ...credentials(), "Content-Type": "application/json" };
  let response, answer;
  try {
    response = await fetch(`v1/${path}`, { headers, cache: "no-store", ...options });
    answer = response.status === 204 ? {} : await response.json();
  } catch {
    const doubt = options.method ? "; it may have made the change" : "";
    throw failure(`the console does not answer${doubt}`, 0);
  }
  return response.ok ? answer : refuse(path, response.status, answer);
}

/** Reads. For a list, returns the items of all its pages. */
export async function call(path, options = {}) {
  let page = await request(path, options), { items } = page;
  while (page.next_cursor) {
    const mark = path.includes("?") ? "&" : "?";
    page = await request(`${path}${mark}cursor=${page.next_cursor}`, options);
    items.push(...page.items);
  }
  return items ?? page;
}

/** A `body` that is a file is sent as it is. */
export const change = (method, path, body) =>
  request(path, { method, body: body instanceof File ? body : JSON.stringify(body) });

/** Makes all polls ask again now. */
export const refresh = () => dispatchEvent(new Event("refresh"));

/**
 * Returns the last good `data`, its time `at`, whether it is `stale`, and the current `error` with
 * its HTTP `status`.
 */
export function usePoll(path, pause = OFTEN, read = call) {
  const [state, setState] = useState({});
  useEffect(() => {
    const stop = new AbortController(), { signal } = stop;
    let timer, busy, again, due = Date.now();
    // The wall clock also counts the time that a laptop sleeps.
    const check = () =>
      Date.now() > due + STALE_AFTER_MS
        && setState((old) => (old.stale ? old : { ...old, stale: true }));
    async function poll() {
      check();
      again = busy;
      if (busy || document.hidden || signal.aborted) return;
      clearTimeout(timer);
      busy = true;
      try {
        const limited = AbortSignal.any([signal, AbortSignal.timeout(GIVE_UP)]);
        setState({ data: await read(path, { signal: limited }), at: Date.now() });
        due = Date.now() + pause;
      } catch ({ message: error, status }) {
        if (!signal.aborted) setState((old) => ({ ...old, error, status, stale: true }));
      }
      busy = false;
      timer = setTimeout(poll, again ? 0 : pause);
    }
    const watch = setInterval(check, 1000);
    for (const event of ["refresh", "visibilitychange"]) addEventListener(event, poll, { signal });
    poll();
    return () => {
      stop.abort();
      clearInterval(watch);
    };
  }, [path, pause]);
  return state;
}
