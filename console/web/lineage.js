// Arranges volumes, snapshots and clones as the rows of a tree. Pure.
//
// A source is older than its clones, so there are no cycles. The clones of a deleted volume are on
// the top level.

import { byName } from "./search.js";

/** Maps each path to `{key, volume, above, clones}`. `above` is the parent's entry, if any. */
export function lineage(listing) {
  const volumes = listing.toSorted((a, b) => byName(a.path, b.path));
  const nodes = new Map(volumes.map((v) => [v.path, { key: v.path, volume: v, clones: [] }]));
  const byId = new Map([...nodes.values()].map((node) => [node.volume.id, node]));
  for (const node of nodes.values()) {
    const above = byId.get(node.volume.parent_volume_id);
    if (above) {
      node.above = above;
      above.clones.push(node);
    }
  }
  return nodes;
}

/** A volume's snapshots, including those that only its clones name. Then its direct clones. */
function below(volume, clones, snapshots) {
  const groups = Map.groupBy(clones, (clone) => clone.volume.parent.split("@")[1] ?? "");
  const listed = new Map(snapshots?.map((snapshot) => [snapshot.name, snapshot]));
  const names = [...new Set([...listed.keys(), ...groups.keys()])].filter(Boolean);
  return names.map((name) => ({
    key: `${volume.path}@${name}`, volume, name, clones: groups.get(name) ?? [],
    snapshot: listed.get(name), gone: snapshots && !listed.has(name),
  })).concat(groups.get("") ?? []);
}

/**
 * The rows to show; those of snapshots have a `name`. `snapshots` has the lists loaded so far, by
 * volume id. A filter `matches` puts all its volumes on the top level.
 */
export function visibleRows(nodes, snapshots, opened, matches) {
  const rows = [];
  const add = (siblings, up) => siblings.forEach((node, i) => {
    const { key, volume, name } = node, clones = matches ? [] : node.clones;
    const opens = clones.length > 0 || (!name && volume.snapshots > 0);
    const open = opens ? opened.has(key) : undefined, level = (up?.level ?? 0) + 1;
    const row = { key, node, up, open, level, position: i + 1, siblings: siblings.length };
    rows.push(row);
    if (open) add(name ? clones : below(volume, clones, snapshots[volume.id]?.list), row);
  });
  add([...nodes.values()].filter((n) => (matches ? matches(n.volume) : !n.above)));
  return rows;
}
