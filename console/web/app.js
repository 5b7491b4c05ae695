// Sign-in, and the frame around the pages. Only the visible page exists, so only that one polls.
// The token lives in sessionStorage and never stays in the address. The tabs of a browser share
// it, so that a link opens in a new tab, and they sign out together.

import { Field, Session } from "./action.js";
import { call } from "./api.js";
import { Backups } from "./backups.js";
import { ActionDialog } from "./dialog.js";
import { Events } from "./events.js";
import { Hosts } from "./hosts.js";
import { Mirrors } from "./mirrors.js";
import { NVMe } from "./nvme.js";
import { Overview } from "./overview.js";
import { Policies } from "./policies.js";
import { Pools } from "./pools.js";
import { route } from "./route.js";
import { Tasks } from "./tasks.js";
import { Tenants } from "./tenants.js";
import { Trash } from "./trash.js";
import { html, Problem, Tag } from "./ui.js";
import { Volumes } from "./volumes.js";

const { useEffect, useMemo, useState } = preactHooks;
const PAGES = {
  Overview, Volumes, Backups, Policies, Mirrors, NVMe, Trash, Hosts, Pools, Tenants, Tasks, Events,
};
const NOT_FOR_TENANTS = ["Hosts", "Pools"];
const tabs = new BroadcastChannel("session");
const Brand = () => html`<b class="brand"><img src="logo.svg" alt="" />Ogee</b>`;

function SignIn({ error, signIn }) {
  useEffect(() => document.querySelector("input")?.focus(), []);
  function submit(event) {
    event.preventDefault();
    signIn(event.target.token.value.trim());
  }
  return html`
    <main class="sign-in"><form class="card" onSubmit=${submit}>
      <h1><${Brand} /></h1>
      <p class="quiet">Enter your token, or open the address that “ogee daemon console” printed.</p>
      <${Field} label="Token" name="token" type="password" autocomplete="current-password" />
      <${Problem} text=${error} />
      <button class="primary">Sign in</button>
    </form></main>`;
}

/** `visit` counts the links that were followed. Each starts its page afresh. */
function Frame({ me, visit, signOut }) {
  const names = Object.keys(PAGES).filter((name) => !me.tenant || !NOT_FOR_TENANTS.includes(name));
  const shown = useMemo(route, [visit]);
  const page = names.find((name) => name.toLowerCase() === shown.page) ?? "Overview";
  const [action, begin] = useState();
  const [news, tell] = useState({});
  const session = useMemo(() => ({ ...me, begin }), [me]);
  useEffect(() => {
    document.title = `${page} · Ogee`;
    tell({});
  }, [page]);
  useEffect(() => void scrollTo(0, 0), [visit]);
  useEffect(() => {
    const timer = news.done && setTimeout(tell, 4000, {});
    return () => clearTimeout(timer);
  }, [news]);
  return html`
    <header class="top">
      <${Brand} />
      <nav>${names.map((name) => html`
        <a href="#${name.toLowerCase()}" aria-current=${name === page && "page"}>
          ${name}</a>`)}</nav>
      <div class="buttons end">
        ${me.name}<${Tag}>${me.role}${me.tenant && ` of ${me.tenant}`}<//>
        <button onClick=${signOut}>Sign out</button>
      </div>
    </header>
    <main class="stack" aria-label=${page}>
      <${Problem} text=${news.error} />
      <${Session.Provider} value=${session}><${PAGES[page]} key=${visit} id=${shown.id} /><//>
    </main>
    ${action && html`<${ActionDialog} action=${action} tell=${tell} onClose=${() => begin()} />`}
    <div role="status">${news.done && html`<p class="toast">${news.done}</p>`}</div>`;
}

function App() {
  const [{ me, error, starting }, setUser] = useState({ starting: true });
  const [visit, setVisit] = useState(0);
  function signIn(token) {
    sessionStorage.token = token;
    call("me").then((me) => setUser({ me }), ({ message }) => setUser({ error: message }));
  }
  function signOut(error) {
    delete sessionStorage.token;
    setUser({ error });
  }
  /** Shows the page that the address names. Returns whether the address held a token. */
  function follow() {
    setVisit((n) => n + 1);
    // A plus in a token is no space.
    const token = new URLSearchParams(location.hash.slice(1).replaceAll("+", "%2B")).get("token");
    if (!token) return false;
    history.replaceState(null, "", location.pathname);
    signIn(token);
    return true;
  }
  useEffect(() => {
    addEventListener("hashchange", follow);
    addEventListener("signout", (event) => signOut(event.detail));
    tabs.onmessage = ({ data }) => {
      const { token } = sessionStorage;
      if (data.asks && token) tabs.postMessage({ token });
      if (data.token && !token) signIn(data.token);
      if (data.leaves) signOut();
    };
    if (follow()) return;
    if (sessionStorage.token) return signIn(sessionStorage.token);
    signOut();
    tabs.postMessage({ asks: true });
  }, []);
  function leave() {
    tabs.postMessage({ leaves: true });
    signOut();
  }
  if (me) return html`<${Frame} me=${me} visit=${visit} signOut=${leave} />`;
  return !starting && html`<${SignIn} error=${error} signIn=${signIn} />`;
}

preact.render(html`<${App} />`, document.body);
