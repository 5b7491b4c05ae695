// Signing in and out. A password or a sign-in link gives a session, whose cookie scripts cannot
// read. A token, as "ogee daemon console" prints one, is kept in sessionStorage instead; the tabs
// of a browser pass it to each other. Neither a token nor a link's code stays in the address.

import { Field } from "./action.js";
import { call, change } from "./api.js";
import { html, Problem } from "./ui.js";

const { useEffect, useState } = preactHooks;
const tabs = new BroadcastChannel("session");

export const Brand = () => html`<b class="brand"><img src="logo.svg" alt="" />Ogee</b>`;

/** Returns the user `me`, or else what `SignIn` needs. `visit` counts the links that were followed. */
export function useSignIn() {
  const [state, setState] = useState({ starting: true });
  const [visit, setVisit] = useState(0);
  const fail = ({ message }) => setState(({ code }) => ({ code, error: message }));
  const load = () => call("me").then((me) => setState({ me }));
  function forget(error) {
    delete sessionStorage.token;
    setState({ error });
  }
  function useToken(token) {
    sessionStorage.token = token;
    load().catch(fail);
  }
  function signIn(credentials) {
    if (credentials.token) return useToken(credentials.token.trim());
    delete sessionStorage.token;
    change("POST", "session", credentials).then(load).catch(fail);
  }
  async function signOut() {
    // If the console does not answer, the session is still valid, so do not pretend otherwise.
    if (!sessionStorage.token) await change("DELETE", "session");
    tabs.postMessage({ leaves: true });
    forget();
  }
  /** Shows the page that the address names. Returns whether the address held a secret. */
  function follow() {
    setVisit((n) => n + 1);
    // A plus in a token is no space.
    const secrets = new URLSearchParams(location.hash.slice(1).replaceAll("+", "%2B"));
    const token = secrets.get("token"), code = secrets.get("welcome");
    if (!token && !code) return false;
    history.replaceState(null, "", location.pathname);
    if (token) useToken(token);
    else setState({ code });
    return true;
  }
  useEffect(() => {
    addEventListener("hashchange", follow);
    addEventListener("signout", ({ detail }) => {
      delete sessionStorage.token;
      setState((old) => (old.me ? { error: detail } : old));
    });
    tabs.onmessage = ({ data }) => {
      const { token } = sessionStorage;
      if (data.asks && token) tabs.postMessage({ token });
      if (data.token && !token) useToken(data.token);
      if (data.leaves) forget();
    };
    if (follow()) return;
    load().catch(({ status, message }) => {
      setState({ error: status !== 401 && message });
      tabs.postMessage({ asks: true });
    });
  }, []);
  return { ...state, visit, signIn, signOut };
}

/** With the `code` of a link, it asks for a new password. */
export function SignIn({ code, error, signIn }) {
  const [hasToken, setHasToken] = useState(false);
  useEffect(() => document.querySelector("input")?.focus(), [hasToken, code]);
  function submit(event) {
    event.preventDefault();
    signIn({ ...Object.fromEntries(new FormData(event.target)), code });
  }
  const password = (label, autocomplete, minlength) => html`
    <${Field} name="password" type="password" ...${{ label, autocomplete, minlength }} />`;
  const fields = code ? html`
    <p>Welcome. Choose a password of at least 12 characters.</p>
    ${password("New password", "new-password", 12)}`
    : hasToken ? html`<${Field} key="token" label="Token" name="token" type="password" />`
      : html`
        <${Field} label="Name" name="name" autocomplete="username" />
        ${password("Password", "current-password")}`;
  return html`
    <main class="sign-in"><form class="card" onSubmit=${submit}>
      <h1><${Brand} /></h1>
      ${fields}
      <${Problem} text=${error} />
      <button class="primary">Sign in</button>
      ${!code && html`
        <button type="button" onClick=${() => setHasToken(!hasToken)}>
          Use a ${hasToken ? "password" : "token"}</button>
        <p class="quiet">For your first sign-in, or if you have forgotten your password, ask an admin
          for a link, or run <code>ogee access login</code> on the console's host.</p>`}
    </form></main>`;
}
