// The frame around the pages: navigation, health and the user. Only the visible page exists, so
// only that one polls.

import { Access } from "./access.js";
import { Session } from "./action.js";
import { usePoll } from "./api.js";
import { Backups } from "./backups.js";
import { ActionDialog } from "./dialog.js";
import { Events } from "./events.js";
import { Hosts } from "./hosts.js";
import { Images } from "./images.js";
import { Mirrors } from "./mirrors.js";
import { Notifications } from "./notifications.js";
import { NVMe } from "./nvme.js";
import { Overview } from "./overview.js";
import { Policies } from "./policies.js";
import { Pools } from "./pools.js";
import { HealthBadge, Status } from "./problems.js";
import { route } from "./route.js";
import { Brand, SignIn, useSignIn } from "./sign-in.js";
import { Tasks } from "./tasks.js";
import { Tenants } from "./tenants.js";
import { Trash } from "./trash.js";
import { html, Problem, Tag } from "./ui.js";
import { VMs } from "./vms.js";
import { Volumes } from "./volumes.js";

const { useEffect, useMemo, useState } = preactHooks;
const GROUPS = {
  Overview: { Overview },
  VMs: { VMs },
  Storage: { Volumes, Images, NVMe, Trash },
  Protection: { Backups, Policies, Mirrors },
  Cluster: { Hosts, Pools, Tenants, Access, Notifications },
  Activity: { Tasks, Events },
};
const NOT_FOR_TENANTS = ["Hosts", "Pools"];
const ONLY_FOR_ADMINS = ["Access", "Notifications"];

/** Pairs of a group's name and the names of those of its pages that the user may see. */
function groupsFor(me) {
  const maySee = (page) => !(me.tenant && NOT_FOR_TENANTS.includes(page))
    && (me.role === "admin" || !ONLY_FOR_ADMINS.includes(page));
  return Object.entries(GROUPS).map(([group, pages]) => [group, Object.keys(pages).filter(maySee)]);
}

const pageLink = (page) => `#${page.toLowerCase()}`;

/** `visit` counts the links that were followed. Each starts its page afresh. */
function Frame({ me, visit, signOut }) {
  const groups = groupsFor(me), shown = useMemo(route, [visit]);
  const page = groups.flatMap(([, pages]) => pages)
    .find((name) => name.toLowerCase() === shown.page) ?? "Overview";
  const [group, siblings] = groups.find(([, pages]) => pages.includes(page));
  const [action, begin] = useState();
  const [news, tell] = useState({});
  const session = useMemo(() => ({ ...me, begin }), [me]);
  const status = usePoll("cluster/status");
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
      <nav aria-label="Sections">${groups.map(([name, pages]) => html`
        <a href=${pageLink(pages[0])} aria-current=${name === group && "true"}>${name}</a>`)}</nav>
      <div class="buttons end">
        <${HealthBadge} status=${status} />
        <span class="user">${me.name} <${Tag}>${me.role}${me.tenant && ` of ${me.tenant}`}<//></span>
        <button onClick=${signOut}>Sign out</button>
      </div>
      ${siblings.length > 1 && html`
        <nav class="pages" aria-label=${group}>${siblings.map((name) => html`
          <a href=${pageLink(name)} aria-current=${name === page && "page"}>${name}</a>`)}</nav>`}
    </header>
    <main class="stack" aria-label=${page}>
      <h1 class="unseen">${page}</h1>
      <${Problem} text=${news.error} />
      <${Session.Provider} value=${session}><${Status.Provider} value=${status}>
        <${GROUPS[group][page]} key=${visit} id=${shown.id} />
      <//><//>
    </main>
    ${action && html`
      <${ActionDialog} key=${action.title} action=${action} tell=${tell} onClose=${() => begin()} />`}
    <div role="status">${news.done && html`<p class="toast">${news.done}</p>`}</div>`;
}

function App() {
  const { me, starting, visit, signOut, ...form } = useSignIn();
  if (me) return html`<${Frame} me=${me} visit=${visit} signOut=${signOut} />`;
  return !starting && html`<${SignIn} ...${form} />`;
}

preact.render(html`<${App} />`, document.body);
