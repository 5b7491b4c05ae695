// Calls the API and polls it. Each call starts a process on the server. So a poll never overlaps
// itself, rests while the tab is hidden, and ends with its component.

const { useEffect, useState } = preactHooks;

/** Pauses between polls, in ms. */
export const OFTEN = 2000, RARELY = 15000;
/** An answer that is this many ms overdue makes the last one stale. */
const STALE_AFTER_MS = 5000;
const GIVE_UP = 120000;

/** Returns the answer, or throws an error with the server's own words. */
export async function call(route, parameters = {}, options = {}) {
  const headers = { Authorization: `Bearer ${sessionStorage.token}` };
  const url = `api/${route}?${new URLSearchParams(parameters)}`;
  let response, answer;
  try {
    response = await fetch(url, { headers, ...options });
    answer = await response.json();
  } catch {
    const doubt = options.method === "POST" ? "; it may have made the change" : "";
    throw new Error(`the console does not answer${doubt}`);
  }
  if (response.ok) return answer;
  const message = answer.error?.message ?? `HTTP ${response.status}`;
  if (response.status === 401) dispatchEvent(new CustomEvent("signout", { detail: message }));
  throw new Error(message);
}

/** Makes a change, and refreshes all polls. */
export const change = (route, parameters) =>
  call(route, parameters, { method: "POST" }).finally(() => dispatchEvent(new Event("refresh")));

/** Returns the last good `data`, its time `at`, the current `error`, and whether it is `stale`. */
export function usePoll(route, pause = OFTEN, parameters = {}) {
  const [state, setState] = useState({});
  useEffect(() => {
    const stop = new AbortController(), { signal } = stop;
    let timer, busy, again, due = Date.now();
    // The wall clock also counts the time that a laptop sleeps.
    const check = () =>
      Date.now() > due + STALE_AFTER_MS && setState((old) => (old.stale ? old : { ...old, stale: true }));
    async function poll() {
      check();
      again = busy;
      if (busy || document.hidden || signal.aborted) return;
      clearTimeout(timer);
      busy = true;
      try {
        const limited = AbortSignal.any([signal, AbortSignal.timeout(GIVE_UP)]);
        setState({ data: await call(route, parameters, { signal: limited }), at: Date.now() });
        due = Date.now() + pause;
      } catch (error) {
        if (!signal.aborted) setState((old) => ({ ...old, error: error.message, stale: true }));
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
  }, [route, JSON.stringify(parameters)]);
  return state;
}
