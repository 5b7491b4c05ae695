// Who may get in: the users of this console, and invitations for hosts.

import { Action, Field, filledIn, Optional, Select, Session, subject } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { actions, figure, Table } from "./table.js";
import { Card, Copyable, date, html, Live, Tag } from "./ui.js";

const ROLES = {
  viewer: "Viewer: changes nothing", operator: "Operator: manages volumes",
  admin: "Admin: runs the cluster",
};

const showLink = (name, { code }) => html`
  <p>Give this link to ${name}, who then chooses a password. It works once, within 24 hours.</p>
  <${Copyable} text="${location.origin}${location.pathname}#welcome=${code}" />`;

function UserActions({ user: { name } }) {
  const isSelf = preactHooks.useContext(Session).name === name;
  return html`
    <${Action} needs="admin" label="New link" title="A sign-in link for ${name}"
      send=${() => ["POST", "users", { name }]} show=${(answer) => showLink(name, answer)}>
      <p>The link lets ${name} choose a new password. The old one works until then.</p>
    <//>
    ${!isSelf && html`
      <${Action} needs="admin" label="Revoke" title="Revoke ${name}" danger
        send=${() => ["DELETE", `users/${name}`]}>
        <p>${name} is signed out at once, and the sign-in links that ${name} has created stop
          working. Open invitations for hosts stay valid until you cancel them.</p>
      <//>`}`;
}

const USER_COLUMNS = [
  {
    name: "User", by: (u) => u.name,
    cell: (u) => html`<b>${u.name}</b> ${!u.has_password && html`<${Tag}>invited<//>`}`,
  },
  { name: "Role", by: (u) => u.role },
  { name: "Tenant", by: (u) => u.tenant },
  actions((user) => html`<${UserActions} user=${user} />`),
];

function Users() {
  const users = usePoll("users", RARELY);
  function send(fields) {
    // The same request would change that user's role.
    if (users.data.some((u) => u.name === fields.name)) throw new Error("this user exists");
    return ["POST", "users", filledIn(fields)];
  }
  const invite = html`
    <${Action} needs="admin" label="Invite a user" title="Invite a user" primary send=${send}
      show=${(answer, { name }) => showLink(name, answer)}>
      <${Field} label="Name" name="name" /><${Select} label="Role" name="role" options=${ROLES} />
      <${Optional} label="Only for this tenant (optional)" name="tenant" />
    <//>`;
  return html`
    <${Live} polls=${[users]}><${Card} title="Users of this console" aside=${invite}>
      <${Table} items=${users.data} id=${(u) => u.name} columns=${USER_COLUMNS} order="User"
        none="There are no users yet." />
    <//><//>`;
}

const invited = (invitation) => invitation.principal;
const cancel = (invitations) => html`
  <${Action} needs="admin" label="Cancel invitation${invitations.length > 1 ? "s" : ""}" danger
    title="Do not let ${subject(invitations, invited, "invitee")} join" each=${invitations}
    name=${invited} send=${(_, { id }) => ["DELETE", `invitations/${id}`]} />`;

const INVITATION_COLUMNS = [
  { name: "Joins as", by: invited },
  { name: "Invited by", by: (invitation) => invitation.invited_by },
  figure("Expires", (invitation) => invitation.expires_unix_ms, date),
  actions((invitation) => cancel([invitation])),
];

const InviteHost = () => html`
  <${Action} needs="admin" label="Invite a host" title="Invite a hypervisor" primary
    send=${({ name, tenant }) =>
      ["POST", "invitation-tokens", { principal: `host:${name}${tenant && `@${tenant}`}` }]}
    show=${({ token }, { name }) => html`
      <p>Run this as root on ${name}, within an hour. Keep it secret until then.</p>
      <${Copyable} text="ogee access join ${token}" />`}>
    <${Field} label="Name of the host" name="name" />
    <${Optional} label="Only for this tenant (optional)" name="tenant" />
  <//>`;

function Invitations() {
  const invitations = usePoll("invitations", RARELY);
  return html`
    <${Live} polls=${[invitations]}>
      <${Card} title="Open invitations" aside=${html`<${InviteHost} />`}>
        <${Table} items=${invitations.data} columns=${INVITATION_COLUMNS} bulk=${cancel}
          none="No invitation is open." />
        <p class="quiet">A storage host receives the cluster's master key, so only an existing
          storage host can invite one: <${Copyable} text="ogee access invite storage" /></p>
      <//>
    <//>`;
}

export const Access = () => html`<${Users} /><${Invitations} />`;
