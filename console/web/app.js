// Sign-in, and the frame around the pages. Only the visible page exists, so only that one polls.
// The token lives in sessionStorage and never stays in the address.

import { ActionDialog, Field, Session } from "./action.js";
import { call } from "./api.js";
import { Backups } from "./backups.js";
import { Events } from "./events.js";
import { Hosts } from "./hosts.js";
import { Overview } from "./overview.js";
import { Tasks } from "./tasks.js";
import { Trash } from "./trash.js";
import { html, Problem, Tag } from "./ui.js";
import { Volumes } from "./volumes.js";

const { useEffect, useMemo, useState } = preactHooks;
const PAGES = { Overview, Volumes, Backups, Trash, Hosts, Tasks, Events };
const link = (page) => `#${page.toLowerCase()}`;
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
      <p class="quiet">Enter your token, or open the address that “ogee console” printed.</p>
      <${Field} label="Token" name="token" type="password" autocomplete="current-password" />
      <${Problem} text=${error} />
      <button class="primary">Sign in</button>
    </form></main>`;
}

function Frame({ me, page, signOut }) {
  const [action, begin] = useState();
  const [news, tell] = useState({});
  const session = useMemo(() => ({ role: me.role, begin }), [me]);
  useEffect(() => {
    document.title = `${page} · Ogee`;
    tell({});
  }, [page]);
  useEffect(() => {
    const timer = news.done && setTimeout(tell, 4000, {});
    return () => clearTimeout(timer);
  }, [news]);
  return html`
    <header class="top">
      <${Brand} />
      <nav>${Object.keys(PAGES).map((name) => html`
        <a href=${link(name)} aria-current=${name === page && "page"}>${name}</a>`)}</nav>
      <div class="buttons end">
        ${me.name}<${Tag}>${me.role}<//><button onClick=${() => signOut()}>Sign out</button>
      </div>
    </header>
    <main class="stack" aria-label=${page}>
      <${Problem} text=${news.error} />
      <${Session.Provider} value=${session}><${PAGES[page]} /><//>
    </main>
    ${action && html`<${ActionDialog} action=${action} tell=${tell} onClose=${() => begin()} />`}
    <div role="status">${news.done && html`<p class="toast">${news.done}</p>`}</div>`;
}

function App() {
  const [{ me, error, starting }, setUser] = useState({ starting: true });
  const [page, setPage] = useState();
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
    setPage(Object.keys(PAGES).find((name) => link(name) === location.hash) ?? "Overview");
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
    if (follow()) return;
    if (sessionStorage.token) signIn(sessionStorage.token);
    else signOut();
  }, []);
  if (me) return html`<${Frame} me=${me} page=${page} signOut=${signOut} />`;
  return !starting && html`<${SignIn} error=${error} signIn=${signIn} />`;
}

preact.render(html`<${App} />`, document.body);
