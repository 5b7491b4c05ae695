// The address says what is shown: #volumes/12, or #volumes?q=host:node1&sort=-Size.

/** The `page`, the `id` of what it shows, and the `query`. */
export function route() {
  const [path, ...query] = location.hash.slice(1).split("?"), [page, id] = path.split("/");
  return { page, id, path, query: new URLSearchParams(query.join("?")) };
}

function address(path, query) {
  const text = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  return `#${path}${text && "?"}${text.replaceAll("%3A", ":").replaceAll("%2F", "/")}`;
}

/** Puts a query into the address, without a new entry in the history. */
export const remember = (query) => history.replaceState(null, "", address(route().path, query));

/** By id, so that the link survives a rename. */
export const volumeLink = (id) => `#volumes/${id}`;

export const vmLink = (uuid) => `#vms/${encodeURIComponent(uuid)}`;

/** The rows of a page whose `field` has this value. */
export const searchLink = (page, field, value) =>
  address(page, { q: `${field}:${/\s/.test(value) ? `"${value}"` : value}` });
