// Imported images, and the imports that this console runs.

import { Action, Check, Field, filledIn, Optional, PoolChoice } from "./action.js";
import { RARELY, usePoll } from "./api.js";
import { searchLink, volumeLink } from "./route.js";
import { actions, figure, Table } from "./table.js";
import { Bar, bytes, Card, date, html, Live, Tag } from "./ui.js";
import { Clone } from "./volume-actions.js";

const STEPS = { upload: "Uploading", read: "Reading", import: "Importing" };
const TONES = { running: "busy", done: "good", failed: "bad" };
const showImports = () => location.assign("#images");

const ImportFields = () => html`
  <${Field} label="Name of the new volume" name="volume" placeholder="e.g. images/debian-13" />
  <${PoolChoice} />
  <${Optional} label="Checksum (optional)" name="checksum" placeholder="sha256:…" />
  <${Check} name="raw" label="It is a raw disk, even if its content is not recognised" />`;

const progress = (it) => html`
  <${Bar} value=${it.done_bytes} max=${it.total_bytes} label="${STEPS[it.step] ?? "Starting"}: ${
    bytes(it.done_bytes)}${it.total_bytes ? ` of ${bytes(it.total_bytes)}` : ""}" />`;

/** The console counts what has arrived, so the dialog of an upload asks it. */
function UploadProgress() {
  const upload = usePoll("imports", 1000).data
    ?.findLast((it) => it.state === "running" && it.step === "upload");
  return upload && progress(upload);
}

export const ImportActions = () => html`
  <${Action} label="Import from a URL" title="Import an image" primary goesOn then=${showImports}
    send=${(fields) => ["POST", "imports", { ...filledIn(fields), raw: !!fields.raw }]}>
    <p>It may be a raw, qcow2, VMDK, VHD, VHDX or VDI image, also compressed or in an OVA.</p>
    <${Field} label="URL" name="url" type="url" /><${ImportFields} />
  <//>
  <${Action} label="Upload" title="Upload an image" goesOn then=${showImports}
    send=${({ file, ...fields }) =>
      ["POST", `uploads?${new URLSearchParams({ ...filledIn(fields), raw: !!fields.raw })}`, file]}>
    <p>Keep this tab open until the file has arrived.</p>
    <${Field} label="File" name="file" type="file" /><${ImportFields} /><${UploadProgress} />
  <//>`;

const IMPORT_COLUMNS = [
  {
    name: "Volume", by: (it) => it.volume, cell: (it) => (it.state !== "done" ? it.volume
      : html`<a href=${searchLink("volumes", "name", it.volume)}>${it.volume}</a>`),
  },
  { name: "State", cell: (it) => html`<${Tag} tone=${TONES[it.state]}>${it.state}<//>` },
  { name: "Progress", cell: (it) => (it.state === "running" ? progress(it) : it.error ?? "–") },
  figure("Started", (it) => it.id, (_, it) => date(it.created_unix_ms)),
  actions((it) => it.state === "running" && html`
    <${Action} label="Cancel import" title="Cancel the import of ${it.volume}" danger goesOn
      send=${() => ["DELETE", `imports/${it.id}`]} />`),
];

const IMAGE_COLUMNS = [
  { name: "Image", by: (v) => v.path, cell: (v) => html`<a href=${volumeLink(v.id)}>${v.path}</a>` },
  { name: "Pool", by: (v) => v.pool },
  figure("Size", (v) => v.size_bytes, bytes),
  figure("Imported", (v) => v.created_unix_ms, date),
  actions((v) => html`<${Clone} name=${v.path} volume=${v.id} />`),
];

function ImageList() {
  const images = usePoll("volumes?limit=256&labels=ogee-image=imported", RARELY);
  const complete = images.data?.filter((v) => !v.path.endsWith(".importing"));
  return html`
    <${Live} polls=${[images]}><${Card} title="Images" aside=${html`
      <div class="buttons"><${ImportActions} /></div>`}>
      <${Table} items=${complete} columns=${IMAGE_COLUMNS} order="Image"
        none="No image has been imported. A clone of an image boots without a copy." />
    <//><//>`;
}

export function Images() {
  const imports = usePoll("imports", 1000).data ?? [];
  // A finished import changes the key, and so loads the list again.
  return html`
    ${imports.length > 0 && html`<${Card} title="Imports" aside="since the console started">
      <${Table} items=${imports} columns=${IMPORT_COLUMNS} order="-Started" />
    <//>`}
    <${ImageList} key=${imports.filter((it) => it.state === "done").length} />`;
}
