// libogee: volumes, snapshots and clones of an Ogee cluster. Generated from bindings/c/src.
//
// - A call returns 0 or more, or a negative errno. ogee_last_error() then says what was wrong.
//     ENOENT  no such thing         EEXIST     the name is taken      EINVAL   bad or misaligned
//     ERANGE  beyond the end        EBUSY      attached or in use     EACCES   denied
//     EROFS   open for reading      ESTALE     taken by another       EBADF    closed, or forked
//     ENOSPC  no space              EDQUOT     a limit is reached     EIO      data lost, or a bug
//     ETIMEDOUT  the IO timeout     EHOSTUNREACH  the cluster does not answer
//     ENOKEY  the key of an encrypted volume is missing or wrong
//     ECANCELED  the change would delete copies or end mirrors, and needs OGEE_CONFIRM
//   After ETIMEDOUT and EHOSTUNREACH, the call may have taken effect.
// - A volume is "folder/name" or "id:12". A snapshot is "VOLUME@name" or "VOLUME@id:7".
// - Sizes, offsets and lengths are in bytes, and in whole sectors.
// - Pointers must be valid during the call, and may be NULL only where that is said. Strings are
//   UTF-8. An array of strings ends with NULL. Labels are "key=value" strings.
// - Make each struct that you pass with OGEE_INIT; in C++, zero it and set `struct_size`. Do that
//   also to change one that a callback got: do not copy its `struct_size`. Fields that you leave
//   out have their defaults. All structs may grow at the end. A newer library serves an older
//   program, and an older library refuses an option that it does not know with -EINVAL.
// - Any thread may use any handle, also at the same time, until it is freed. Handles may be freed
//   in any order. They do not survive fork(). The library's threads take no signals.
// - What a callback gets is valid until it returns. If it returns anything but 0, the call
//   stops and returns that value. `json` has every field of the Rust SDK's result.
// - A listing with `after_id` shows ids above that. A `limit` of 0 is no limit.

#ifndef OGEE_H
#define OGEE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/uio.h>

// For example: &OGEE_INIT(ogee_options, .pool = "fast")
#define OGEE_INIT(type, ...) ((type){.struct_size = sizeof(type), __VA_ARGS__})

// A creation succeeds if exactly that volume or snapshot exists already.
#define OGEE_EXIST_OK 1

// Take the volume from its writer. A guest that runs there loses its disk.
#define OGEE_FORCE 2

// Bypass the trash.
#define OGEE_PERMANENTLY 4

// Delete a volume's snapshots too.
#define OGEE_WITH_SNAPSHOTS 8

// Roll back all volumes whose snapshots were taken together with this one.
#define OGEE_WHOLE_GROUP 16

// Open for writing.
#define OGEE_WRITE 32

// Make a restored volume usable at once, and copy its data in the background.
#define OGEE_LAZY 64

// Restore an existing volume in place. Its former content goes to the trash. Or replace a policy.
#define OGEE_REPLACE 128

// Select all mirrors or volumes, if there is no other condition.
#define OGEE_ALL 256

// Only check, and report what would change.
#define OGEE_DRY_RUN 512

// Use a standby even if a loss at this site has spoilt its last round.
#define OGEE_ACCEPT_DAMAGE 1024

// Let several hosts write to an export. They must coordinate their writes themselves.
#define OGEE_SHARED 2048

// These hosts must prove a secret with DH-HMAC-CHAP. The cluster makes it.
#define OGEE_CHAP 4096

// Do not wait until a clone has moved to its pool. It is usable at once.
#define OGEE_NO_WAIT 8192

// Leave out the contents of subfolders.
#define OGEE_SHALLOW 16384

// All volumes of a policy share one consistency point. The disks of one VM always do.
#define OGEE_TOGETHER 32768

// Clones arrive as full copies, so the peer cannot read what they were cloned from.
#define OGEE_FLATTEN_CLONES 65536

// Make a change that ends mirrors or deletes their snapshots. Without this it gives -ECANCELED.
#define OGEE_CONFIRM 131072

// Make standbys primary, once the other site is demoted and all its writes are here.
// With OGEE_FORCE: at once, on the last whole round.
#define OGEE_MIRROR_PROMOTE 1

// Make primaries read-only. With OGEE_FORCE, take them from their writers.
#define OGEE_MIRROR_DEMOTE 2

// Let the other site's content replace that of demoted volumes, and of standbys that are known to
// differ. Theirs stays as a snapshot. With OGEE_FORCE, copy all data, known to differ or not.
#define OGEE_MIRROR_RESYNC 3

// Run a round now, and wait for it.
#define OGEE_MIRROR_SYNC 4

// Clone the last whole round of standbys.
#define OGEE_MIRROR_REHEARSE 5

// Make them ordinary volumes. A mirror that has not ended needs OGEE_FORCE.
#define OGEE_MIRROR_STOP 6

// Compare standbys with their sources, and wait. The `json` of each has the result in
// "verification".
#define OGEE_MIRROR_VERIFY 7

// A deleted volume.
#define OGEE_TRASH_VOLUME 1

// A deleted snapshot.
#define OGEE_TRASH_SNAPSHOT 2

// What a volume held before a rollback. It comes back as a snapshot.
#define OGEE_TRASH_BEFORE_ROLLBACK 3

// A connection to a cluster.
typedef struct ogee_client ogee_client;

// Collects the completions of asynchronous IO, on any number of volumes.
typedef struct ogee_queue ogee_queue;

// An open volume or snapshot.
typedef struct ogee_volume ogee_volume;

// How to reach a cluster. What is NULL is found as the ogee command finds it.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // "HOST:PORT,...".
  const char *mds;
  // The folder of a cluster that `ogee dev up` has made.
  const char *dev_dir;
  // A folder with ca.pem, cert.pem and key.pem.
  const char *tls_dir;
  // The folder with the keys of encrypted volumes, each as NAME.key.
  const char *key_dir;
  // A shell command that prints the key $OGEE_KEY_NAME, for keys that have no file.
  const char *key_command;
  // snapclone's configuration, to open volumes during their lazy restores. By default the file
  // that OGEE_REPO_CONFIG names.
  const char *repo_config;
  // With 0, IO waits for as long as it takes.
  uint64_t io_timeout_ms;
} ogee_config;

// The most IOs or bytes in a second.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // The sustained rate; 0 is no limit. For bytes at least 65,536.
  uint64_t rate;
  // A higher rate that is allowed after a rest, or 0.
  uint64_t burst;
  // For how long that is allowed, 1 to 3,600.
  uint64_t burst_seconds;
} ogee_rate;

// The rate limits of a volume. NULL is no limit; in ogee_set_limits it is no change.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // All IOs.
  const ogee_rate *iops;
  // Reads.
  const ogee_rate *read_iops;
  // Writes and discards.
  const ogee_rate *write_iops;
  // Bytes read and written.
  const ogee_rate *bytes;
  // Bytes read.
  const ogee_rate *read_bytes;
  // Bytes written.
  const ogee_rate *write_bytes;
} ogee_limits;

// Options of a new volume. Zero and NULL select the defaults.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // OGEE_EXIST_OK, and for clones OGEE_NO_WAIT.
  uint32_t flags;
  // 512 or 4096. Not for clones.
  uint32_t sector_bytes;
  // Its pool. A clone in another pool than its source is a copy, which the call waits for.
  const char *pool;
  // Its labels.
  const char *const *labels;
  // Encrypts it with the key of this name. Not for clones.
  const char *key;
  // Its rate limits. Not for clones.
  const ogee_limits *limits;
} ogee_options;

// A volume or a snapshot.
typedef struct {
  // The volume's path, or "VOLUME@name".
  const char *name;
  // The id of the volume.
  uint64_t volume_id;
  // The id of the snapshot; 0 for a volume.
  uint64_t snapshot_id;
  // Its size.
  uint64_t size_bytes;
  // Milliseconds since 1970.
  uint64_t created_unix_ms;
  // What a clone shares data with, until it is flattened. Otherwise empty.
  const char *parent;
  // Its labels.
  const char *const *labels;
  // Whether the volume has a writer.
  bool attached;
  // The volume's pool; empty for a snapshot.
  const char *pool;
  // Names it across clusters; see ogee_resolve_disk.
  const char *disk_id;
  // The hosts to which the volume is assigned; NULL for a snapshot.
  const char *const *hosts;
  // The volume's rate limits; NULL for a snapshot.
  const ogee_limits *limits;
  // All that is known about it.
  const char *json;
} ogee_info;

// Gets one volume or snapshot.
typedef int (*ogee_info_callback)(const ogee_info *info, void *context);

// Options of a restore.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // The pool of a new volume.
  const char *pool;
  // The most bytes per second to read from the repository; 0 is no limit.
  uint64_t throttle;
} ogee_restore_options;

// Gets one string.
typedef int (*ogee_text_callback)(const char *text, void *context);

// Which volumes to list.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // They are below this folder. A missing one counts as empty.
  const char *folder;
  // They have all these labels.
  const char *const *labels;
  // Continues a listing after the volume of this name.
  const char *after;
  // At most so many; 0 is no limit.
  uint32_t limit;
  // OGEE_SHALLOW.
  uint32_t flags;
} ogee_list_options;

// Which mirrors a call means. A volume must meet every condition that is not NULL.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // It is one of these volumes, or below one of these folders.
  const char *const *paths;
  // It is mirrored to or from this peer.
  const char *peer;
  // This policy of the source mirrors it.
  const char *policy;
} ogee_mirror_selection;

// A mirrored volume.
typedef struct {
  // Its path here.
  const char *volume;
  // Its id here.
  uint64_t volume_id;
  // The other site.
  const char *peer;
  // "primary", "demoted" or "standby".
  const char *role;
  // A word as in `ogee mirror status`, such as "ok", "late" or "split-brain".
  const char *state;
  // For people: what is wrong. May be empty.
  const char *detail;
  // The age of the standby's last whole round, or UINT64_MAX if none is known.
  uint64_t lag_ms;
  // Why a change did nothing to it. Otherwise empty.
  const char *skipped;
  // A rehearsal's clone, or the name of a resync's snapshot. Otherwise empty.
  const char *made;
  // All that is known about it.
  const char *json;
} ogee_mirror;

// Gets one mirrored volume.
typedef int (*ogee_mirror_callback)(const ogee_mirror *mirror, void *context);

// How to change mirrors.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // The name of a rehearsal. NULL is "rehearsal".
  const char *rehearsal;
  // OGEE_ALL, OGEE_FORCE, OGEE_DRY_RUN, OGEE_ACCEPT_DAMAGE.
  uint32_t flags;
  // The longest wait for the other site; 0 is no limit. After -ETIMEDOUT nothing has changed.
  uint32_t timeout_ms;
  // Point it at a 0, and a repeat after -ETIMEDOUT continues the wait. The call keeps there when
  // the wait began, and 0 once it is done.
  uint64_t *since_unix_ms;
} ogee_mirror_options;

// Changes to an export. What is NULL stays as it is.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // More hosts: "NQN,...". One that is allowed already keeps its secrets.
  const char *allow;
  // Hosts that lose the disk, even if they use it: "NQN,...".
  const char *disallow;
  // Replaces its gateways: "NAME,...". Hosts do not connect to new ones by themselves.
  const char *gateways;
  // Whether a volume may have several hosts.
  const bool *shared;
} ogee_nvme_changes;

// One gateway of an export.
typedef struct {
  // Its IP address, without brackets.
  const char *address;
  // Its TCP port.
  uint16_t port;
  // Whether the cluster hears it.
  bool up;
  // Whether it does the IO of the volume.
  bool owner;
} ogee_nvme_path;

// An export.
typedef struct {
  // Calls take "export:ID" in the place of what is exported.
  uint64_t id;
  // The volume or snapshot.
  const char *name;
  // The subsystem's name, which is never used again.
  const char *nqn;
  // A host has the disk at /dev/disk/by-id/nvme-uuid.UUID.
  const char *uuid;
  // The hosts that may connect: "NQN,...".
  const char *hosts;
  // A host should connect to all of these.
  const ogee_nvme_path *const *paths;
  // Their number.
  size_t path_count;
  // Whether several hosts may write.
  bool shared;
  // IO is possible, and the gateways know the last change.
  bool serving;
  // What is wrong, or empty.
  const char *problem;
  // All that is known about it.
  const char *json;
} ogee_nvme_info;

// Gets one export.
typedef int (*ogee_nvme_callback)(const ogee_nvme_info *info, void *context);

// What one host needs to attach an export.
typedef struct {
  // One line for a root shell on that host. It contains the secrets.
  const char *command;
  // For nvme connect --dhchap-secret, or empty.
  const char *secret;
  // For nvme connect --dhchap-ctrl-secret, or empty.
  const char *controller_secret;
} ogee_nvme_connection;

// Gets a host's command and secrets.
typedef int (*ogee_nvme_connection_callback)(const ogee_nvme_connection *connection, void *context);

// A host daemon that serves NVMe/TCP.
typedef struct {
  // Its name.
  const char *name;
  // Its IP address, without brackets.
  const char *address;
  // Its TCP port.
  uint16_t port;
  // Whether the cluster hears it.
  bool up;
  // The number of exports that have a path here.
  uint32_t exports;
  // How many of them it owns.
  uint32_t owned;
  // All that is known about it.
  const char *json;
} ogee_nvme_gateway;

// Gets one gateway.
typedef int (*ogee_nvme_gateway_callback)(const ogee_nvme_gateway *gateway, void *context);

// Another cluster.
typedef struct {
  // What this cluster calls it.
  const char *name;
  // "invited", "joining", "paired" or "unpaired".
  const char *state;
  // Where we connect: "HOST:PORT,...".
  const char *addresses;
  // Of both keys, so both sites show the same.
  const char *fingerprint;
  // Whether our last connection to it has worked.
  bool reachable;
  // Why not.
  const char *error;
  // All that is known about it.
  const char *json;
} ogee_peer;

// Gets one peer.
typedef int (*ogee_peer_callback)(const ogee_peer *info, void *context);

// Which volumes a peer may pull: those in `volume_ids`, and those that meet every condition.
// Without a condition, OGEE_ALL selects all volumes.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // Its name.
  const char *name;
  // The peer. It cannot change.
  const char *peer;
  // Condition: it is in or below one of these.
  const char *const *folders;
  // Condition: it has all of these.
  const char *const *labels;
  // Condition: it has none of these.
  const char *const *except_labels;
  // Condition: it belongs to this tenant.
  const char *tenant;
  // Volumes that it selects whatever the conditions say.
  const uint64_t *volume_ids;
  // Their number.
  size_t volume_count;
  // The time between rounds, 10 to 86,400.
  uint32_t interval_seconds;
  // OGEE_ALL, OGEE_TOGETHER, OGEE_FLATTEN_CLONES.
  uint32_t flags;
  // In a listing: how many volumes it mirrors now.
  uint64_t selected;
} ogee_mirror_policy;

// Gets one policy.
typedef int (*ogee_mirror_policy_callback)(const ogee_mirror_policy *policy, void *context);

// How many rounds a standby keeps: the newest ones, and one of each of so many periods.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // The newest ones.
  uint32_t last;
  // Hours.
  uint32_t hourly;
  // Days.
  uint32_t daily;
  // Weeks.
  uint32_t weekly;
  // Months.
  uint32_t monthly;
  // Years.
  uint32_t yearly;
} ogee_keep;

// Changes to what this site does with a peer's volumes. What is NULL stays as it is.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // Comes before their paths; may be empty.
  const char *folder;
  // For new volumes. If empty, the pool of the same name, or the only one.
  const char *pool;
  // Replaces all rules. The rounds that the new ones do not keep are deleted.
  const ogee_keep *keep;
  // Bytes per second on the link; 0 is no limit.
  const uint64_t *bandwidth;
  // Whether this site pulls nothing.
  const bool *paused;
} ogee_standby_changes;

// What this site does with a peer's volumes. See ogee_standby_changes.
typedef struct {
  // The peer's name.
  const char *peer;
  // Comes before their paths.
  const char *folder;
  // For new volumes.
  const char *pool;
  // The rounds that stay as snapshots.
  const ogee_keep *keep;
  // Bytes per second on the link.
  uint64_t bandwidth;
  // Whether this site pulls nothing.
  bool paused;
  // All that is known about it.
  const char *json;
} ogee_standby;

// Gets one peer's settings.
typedef int (*ogee_standby_callback)(const ogee_standby *info, void *context);

// A pool.
typedef struct {
  // Its name.
  const char *name;
  // How many copies it keeps.
  uint32_t replicas;
  // Zones that may fail without stopping IO.
  uint32_t failures_survived;
  // How much more volumes can write at most.
  uint64_t available_bytes;
  // All that is known about it.
  const char *json;
} ogee_pool;

// Gets one pool.
typedef int (*ogee_pool_callback)(const ogee_pool *pool, void *context);

// What a move would do. Bytes are estimates, without replicas.
typedef struct {
  // Where the volume is.
  const char *from_pool;
  // What it will take in the new pool.
  uint64_t copy_bytes;
  // What that pool can take.
  uint64_t room_bytes;
  // All that is known about it.
  const char *json;
} ogee_move_plan;

// Gets one plan.
typedef int (*ogee_move_plan_callback)(const ogee_move_plan *info, void *context);

// How far a move or a restore is.
typedef struct {
  // Its last one is "done", "failed" or "cancelled".
  const char *state;
  // What it has copied.
  uint64_t done_bytes;
  // An estimate, or 0.
  uint64_t total_bytes;
  // Why it makes no progress, or empty.
  const char *waits_for;
  // All that is known about it.
  const char *json;
} ogee_progress;

// Gets one task's progress.
typedef int (*ogee_progress_callback)(const ogee_progress *info, void *context);

// The end of one asynchronous IO.
typedef struct {
  // As given at its start.
  uint64_t tag;
  // 0, or a negative errno.
  int result;
  // 0.
  uint32_t reserved;
} ogee_completion;

// The most that a tenant may have. NULL is no limit, unless a field says otherwise.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // The sum of the volumes' sizes.
  const uint64_t *bytes;
  // The number of volumes.
  const uint64_t *volumes;
  // The number of snapshots.
  const uint64_t *snapshots;
  // The data in its trash, without replicas. NULL is as much as `bytes`.
  const uint64_t *trash_bytes;
  // The number of open tasks. NULL is 1,000.
  const uint64_t *tasks;
  // Rate limits for each of its volumes, whatever limits they have themselves.
  const ogee_limits *ceiling;
} ogee_quota;

// A top folder with a quota.
typedef struct {
  // The folder's name.
  const char *name;
  // Its limits.
  const ogee_quota *quota;
  // The sum of its volumes' sizes.
  uint64_t bytes;
  // Its volumes. A deleted one counts while it has snapshots.
  uint64_t volumes;
  // Its snapshots.
  uint64_t snapshots;
  // All that is known about it.
  const char *json;
} ogee_tenant;

// Gets one tenant.
typedef int (*ogee_tenant_callback)(const ogee_tenant *info, void *context);

// An invitation with which somebody can still join.
typedef struct {
  // For cancelling it. This is no secret.
  const char *id;
  // Whom the newcomer becomes, such as "operator:bob@acme".
  const char *principal;
  // When it stops working.
  uint64_t expires_unix_ms;
  // All that is known about it.
  const char *json;
} ogee_invitation;

// Gets one invitation.
typedef int (*ogee_invitation_callback)(const ogee_invitation *info, void *context);

// The owner of a volume. No other owner can attach that volume.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // "vm" or "claim".
  const char *kind;
  // What identifies it for life, such as a libvirt domain's UUID.
  const char *id;
  // What people call it.
  const char *name;
} ogee_owner;

// A volume or snapshot that can be restored.
typedef struct {
  // One of OGEE_TRASH_.
  uint32_t kind;
  // The id of the volume or snapshot.
  uint64_t id;
  // The volume's path, or "VOLUME@name".
  const char *name;
  // Its size.
  uint64_t size_bytes;
  // When it goes for good, unless a disk fills up before.
  uint64_t until_unix_ms;
  // All that is known about it.
  const char *json;
} ogee_trash_item;

// Gets one item.
typedef int (*ogee_trash_item_callback)(const ogee_trash_item *info, void *context);

// Gets one range. With `is_zero` it reads as zeros.
typedef int (*ogee_extent_callback)(uint64_t offset, uint64_t len, bool is_zero, void *context);

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

// One line about this thread's last failure. It is valid until its next one.
const char *ogee_last_error(void);

// Connects to a cluster. `config` may be NULL.
int ogee_connect(const ogee_config *config, ogee_client **client);

// Makes a second client on the same connection, which alone has one more key. `secret` is what the
// key's file would hold. Free both with ogee_disconnect.
int ogee_with_key(const ogee_client *client,
                  const char *name,
                  const char *secret,
                  ogee_client **second);

// Frees a client, or NULL. Its open volumes go on.
int ogee_disconnect(ogee_client *client);

// Creates a volume that reads as zeros. `options` and `id` may be NULL.
int ogee_create(const ogee_client *client,
                const char *path,
                uint64_t size_bytes,
                const ogee_options *options,
                uint64_t *id);

// Clones a snapshot or a volume. A size of 0 keeps the source's. `options` and `id` may be NULL.
int ogee_clone(const ogee_client *client,
               const char *source,
               const char *path,
               uint64_t size_bytes,
               const ogee_options *options,
               uint64_t *id);

// Takes a snapshot with every write that has completed. Flags: OGEE_EXIST_OK. `id` may be NULL.
int ogee_snapshot(const ogee_client *client,
                  const char *volume,
                  const char *name,
                  uint32_t flags,
                  uint64_t *id);

// Takes up to 64 snapshots, each "VOLUME@name", at one moment: all or none. Then the callback,
// unless it is NULL, gets each.
int ogee_snapshot_group(const ogee_client *client,
                        const char *const *snapshots,
                        ogee_info_callback callback,
                        void *context);

// Moves a volume or a snapshot to the trash. Clones keep their data, and snapshots outlive their
// volume. Flags: OGEE_PERMANENTLY, OGEE_FORCE, OGEE_WITH_SNAPSHOTS. Returns 1 if it took the
// volume from a writer, and some replicas are down and do not know that yet.
int ogee_delete(const ogee_client *client, const char *name, uint32_t flags);

// Gives up to 64 volumes the content and size of these snapshots: all or none. What they held
// goes to the trash. Flags: OGEE_FORCE, OGEE_WHOLE_GROUP.
int ogee_rollback(const ogee_client *client, const char *const *snapshots, uint32_t flags);

// Queues a restore as a task of snapclone, which knows `repository` by this name. `backup` is an
// id, or a volume for its newest backup. Flags: OGEE_LAZY, OGEE_REPLACE. `options` may be NULL.
int ogee_start_restore(const ogee_client *client,
                       const char *repository,
                       const char *backup,
                       const char *volume,
                       const ogee_restore_options *options,
                       uint32_t flags,
                       uint64_t *task);

// Waits until the volume of a restore is usable. `id` gets the volume's id, and may be NULL.
int ogee_wait_for_restore(const ogee_client *client, uint64_t task, uint64_t *id);

// Asks a task to stop and to undo its work. It may still complete.
int ogee_cancel_task(const ogee_client *client, uint64_t task);

// Grows a volume. Its writer sees the size a moment later.
int ogee_resize(const ogee_client *client, const char *volume, uint64_t size_bytes);

// Renames a volume. Open handles are not affected.
int ogee_rename(const ogee_client *client, const char *volume, const char *path);

// Starts to make a clone independent. That is done when its `parent` is empty.
int ogee_flatten(const ogee_client *client, const char *volume);

// Stops a flatten, if one runs. The next one does not copy the same data again.
int ogee_cancel_flatten(const ogee_client *client, const char *volume);

// Removes the labels of a volume or snapshot whose keys are in `remove`, and then sets some. The
// others stay. Both arrays may be NULL.
int ogee_set_labels(const ogee_client *client,
                    const char *name,
                    const char *const *set,
                    const char *const *remove);

// Takes a volume from a writer that is gone, or with OGEE_FORCE from any. That writer can never
// write again. Returns 1 if there was one. After -EHOSTUNREACH, repeat the call.
int ogee_detach(const ogee_client *client, const char *volume, uint32_t flags);

// Changes the key that opens an encrypted volume. This rewrites no data. For as long as the trash
// would keep the volume, the former key is enough for another rekey, unless an admin gives
// OGEE_PERMANENTLY.
int ogee_rekey(const ogee_client *client, const char *volume, const char *key, uint32_t flags);

// Changes rate limits. The volume's writer obeys at once.
int ogee_set_limits(const ogee_client *client, const char *volume, const ogee_limits *limits);

// Looks up one volume or snapshot.
int ogee_stat(const ogee_client *client,
              const char *name,
              ogee_info_callback callback,
              void *context);

// Shows the cluster's identity: 32 hexadecimal digits.
int ogee_cluster_id(const ogee_client *client, ogee_text_callback callback, void *context);

// Shows what a disk id means here, such as "id:12"; that may be deleted. For an id of another
// cluster that nothing here has adopted, this is 0 and the callback is not called.
int ogee_resolve_disk(const ogee_client *client,
                      const char *disk_id,
                      ogee_text_callback callback,
                      void *context);

// Lists volumes in the order of their paths. `options` may be NULL.
int ogee_list_volumes(const ogee_client *client,
                      const ogee_list_options *options,
                      ogee_info_callback callback,
                      void *context);

// Lists the paths of the folders below `folder`, which may be NULL. Flags: OGEE_SHALLOW.
int ogee_list_folders(const ogee_client *client,
                      const char *folder,
                      uint32_t flags,
                      ogee_text_callback callback,
                      void *context);

// Lists the snapshots of a volume, oldest first.
int ogee_list_snapshots(const ogee_client *client,
                        const char *volume,
                        ogee_info_callback callback,
                        void *context);

// Lists the snapshots of all volumes, also of deleted ones, that have all these labels. `labels`
// may be NULL.
int ogee_find_snapshots(const ogee_client *client,
                        const char *const *labels,
                        uint64_t after_id,
                        size_t limit,
                        ogee_info_callback callback,
                        void *context);

// Lists the selected mirrors by the ids of their volumes. With NULL, all.
int ogee_list_mirrors(const ogee_client *client,
                      const ogee_mirror_selection *which,
                      uint64_t after_id,
                      size_t limit,
                      ogee_mirror_callback callback,
                      void *context);

// Does one of the OGEE_MIRROR_ actions. All but a stop also apply to the rest of each group. Then
// the callback, unless it is NULL, gets each volume as it was just before. Check its `skipped`.
// `options` may be NULL, and with OGEE_ALL so may `which`.
int ogee_change_mirrors(const ogee_client *client,
                        uint32_t action,
                        const ogee_mirror_selection *which,
                        const ogee_mirror_options *options,
                        ogee_mirror_callback callback,
                        void *context);

// Moves the clones of a rehearsal to the trash. Flags: OGEE_FORCE.
int ogee_end_rehearsal(const ogee_client *client, const char *name, uint32_t flags);

// Exports a volume over NVMe/TCP, or a snapshot for reading. `hosts` is "NQN,...". `gateways` is
// "NAME,..."; without it the cluster chooses. Both, and `id`, may be NULL. Flags: OGEE_SHARED,
// OGEE_CHAP, and OGEE_EXIST_OK, which adds all this to an existing export.
int ogee_nvme_export(const ogee_client *client,
                     const char *what,
                     const char *hosts,
                     const char *gateways,
                     uint32_t flags,
                     uint64_t *id);

// Waits until the hosts of an export can connect. After the timeout this is -ETIMEDOUT.
int ogee_wait_for_nvme_export(const ogee_client *client, const char *what, uint32_t timeout_ms);

// Changes an export's hosts or gateways. Flags: OGEE_CHAP. Only a success proves that no write of
// a disallowed host can land. It is safe to repeat. If a former host gets the disk back from
// another, the export may get a new `nqn` and `uuid`.
int ogee_nvme_change(const ogee_client *client,
                     const char *what,
                     const ogee_nvme_changes *changes,
                     uint32_t flags);

// Ends an export for good. While a host is connected this is -EBUSY, unless with OGEE_FORCE.
int ogee_nvme_unexport(const ogee_client *client, const char *what, uint32_t flags);

// Looks up one export.
int ogee_stat_nvme_export(const ogee_client *client,
                          const char *what,
                          ogee_nvme_callback callback,
                          void *context);

// Lists the exports, oldest first.
int ogee_list_nvme_exports(const ogee_client *client,
                           uint64_t after_id,
                           size_t limit,
                           ogee_nvme_callback callback,
                           void *context);

// Shows how an allowed host attaches an export. Returns what the callback returns.
int ogee_get_nvme_connection(const ogee_client *client,
                             const char *what,
                             const char *host,
                             ogee_nvme_connection_callback callback,
                             void *context);

// Lists the gateways that the caller may use.
int ogee_list_nvme_gateways(const ogee_client *client,
                            ogee_nvme_gateway_callback callback,
                            void *context);

// Takes a gateway that is gone for good out of all exports; -EBUSY while it runs. For admins.
int ogee_forget_nvme_gateway(const ogee_client *client, const char *name);

// Lists the peers.
int ogee_list_peers(const ogee_client *client, ogee_peer_callback callback, void *context);

// Makes a secret token for ogee_add_peer at the other cluster. It works once, within an hour.
// `advertised` says where that cluster reaches this one: "HOST:PORT,...", or NULL for the
// addresses of our snapclones. Returns what the callback returns. For admins.
int ogee_invite_peer(const ogee_client *client,
                     const char *name,
                     const char *advertised,
                     ogee_text_callback callback,
                     void *context);

// Starts to pair with the cluster that has made the token. `addresses`, unless NULL, replace those
// in the token. `advertised` is as in ogee_invite_peer. For admins.
int ogee_add_peer(const ogee_client *client,
                  const char *name,
                  const char *token,
                  const char *addresses,
                  const char *advertised);

// Waits until a peer is paired. A used or expired token is -EACCES. After a minute this is
// -EHOSTUNREACH, and the cluster keeps trying.
int ogee_wait_for_peer(const ogee_client *client, const char *name);

// Changes where we reach a peer, and where it reaches us: "HOST:PORT,...". NULL changes nothing,
// and "" means automatic. For admins.
int ogee_set_peer(const ogee_client *client,
                  const char *name,
                  const char *addresses,
                  const char *advertised);

// Locks a peer out. Its mirrors stay, and go on after a new pairing. For admins.
int ogee_revoke_peer(const ogee_client *client, const char *name);

// Forgets a peer. While a mirror or a policy needs it, this is -EBUSY. For admins.
int ogee_remove_peer(const ogee_client *client, const char *name);

// Lists the mirror policies, by name.
int ogee_list_mirror_policies(const ogee_client *client,
                              ogee_mirror_policy_callback callback,
                              void *context);

// Creates a mirror policy, or with OGEE_REPLACE replaces one. For admins of the source.
// A change that ends mirrors needs OGEE_CONFIRM.
int ogee_set_mirror_policy(const ogee_client *client,
                           const ogee_mirror_policy *policy,
                           uint32_t flags);

// Ends the mirrors that no other policy selects. The peer keeps what it has. For admins.
// It needs OGEE_CONFIRM if there are such mirrors.
int ogee_remove_mirror_policy(const ogee_client *client, const char *name, uint32_t flags);

// Changes what this site does with the volumes of a peer. For admins of the standby.
// Lowering a rule of `keep` needs OGEE_CONFIRM.
int ogee_set_standby(const ogee_client *client,
                     const char *peer,
                     const ogee_standby_changes *changes,
                     uint32_t flags);

// Lists what this site does with the volumes of each peer.
int ogee_list_standby_settings(const ogee_client *client,
                               ogee_standby_callback callback,
                               void *context);

// Lists the pools.
int ogee_list_pools(const ogee_client *client, ogee_pool_callback callback, void *context);

// Shows what moving a volume would do. This changes nothing. A lack of room is no error.
int ogee_plan_move(const ogee_client *client,
                   const char *volume,
                   const char *pool,
                   ogee_move_plan_callback callback,
                   void *context);

// Starts to move a volume and its snapshots to another pool, while IO goes on. `throttle` is in
// bytes per second; 0 is no limit. `task` may be NULL. If it is in that pool, this is -EEXIST.
int ogee_start_move(const ogee_client *client,
                    const char *volume,
                    const char *pool,
                    uint64_t throttle,
                    uint64_t *task);

// Waits until the volume of a move is in its new pool. A failed or cancelled move is -EIO.
int ogee_wait_for_move(const ogee_client *client, uint64_t task);

// Shows how far a move or a restore is.
int ogee_task_progress(const ogee_client *client,
                       uint64_t task,
                       ogee_progress_callback callback,
                       void *context);

// Makes a queue. An IO that is started with 0 completes there exactly once, also if it is invalid.
int ogee_queue_new(ogee_queue **queue);

// Frees a queue, or NULL. Its reads are cancelled, and their buffers are yours. Its writes go on.
int ogee_queue_free(ogee_queue *queue);

// A descriptor that is readable when ogee_queue_reap may have work. Only poll it.
int ogee_queue_fd(const ogee_queue *queue);

// Stores up to `max` completions and returns their number, which may be 0. It never waits.
// `struct_size` is sizeof(ogee_completion).
int ogee_queue_reap(const ogee_queue *queue,
                    ogee_completion *completions,
                    size_t max,
                    size_t struct_size);

// Starts ogee_readv. The buffers, but not the array, must stay valid until it is reaped.
int ogee_aio_readv(const ogee_queue *queue,
                   const ogee_volume *volume,
                   const struct iovec *iov,
                   size_t count,
                   uint64_t offset,
                   uint64_t tag);

// Starts ogee_writev on a copy of the data. Overlapping writes take effect as they were started.
int ogee_aio_writev(const ogee_queue *queue,
                    const ogee_volume *volume,
                    const struct iovec *iov,
                    size_t count,
                    uint64_t offset,
                    uint64_t tag);

// Starts ogee_discard.
int ogee_aio_discard(const ogee_queue *queue,
                     const ogee_volume *volume,
                     uint64_t offset,
                     uint64_t len,
                     uint64_t tag);

// Starts ogee_flush.
int ogee_aio_flush(const ogee_queue *queue, const ogee_volume *volume, uint64_t tag);

// Lists all tenants, or the caller's own.
int ogee_list_tenants(const ogee_client *client, ogee_tenant_callback callback, void *context);

// Makes a top folder a tenant, or replaces its whole quota. `quota` may be NULL. For admins.
int ogee_set_tenant(const ogee_client *client, const char *name, const ogee_quota *quota);

// Removes a tenant; -EBUSY while it has volumes or snapshots, also in the trash. For admins.
int ogee_remove_tenant(const ogee_client *client, const char *name);

// Lists the open invitations, oldest first. For admins.
int ogee_list_invitations(const ogee_client *client,
                          ogee_invitation_callback callback,
                          void *context);

// Makes an invitation void; -ENOENT if it was used or cancelled before. For admins.
int ogee_cancel_invitation(const ogee_client *client, const char *id);

// Changes which hosts may attach a volume. "group:NAME" stands for a group. Both arrays may be
// NULL. Returns how many chunkservers may still serve a removed host, until they reach the MDS.
int ogee_assign(const ogee_client *client,
                const char *volume,
                const char *const *add,
                const char *const *remove);

// Removes a host as ogee_assign does, and fences it if it has the volume attached. This takes
// several steps, so repeat it until it succeeds.
int ogee_evict_host(const ogee_client *client, const char *volume, const char *host);

// Lets every tenant read and clone a snapshot, or ends that. Clones stay.
int ogee_share_snapshot(const ogee_client *client, const char *snapshot, bool shared);

// Gives a volume that is not attached another owner. With NULL, the next VM or claim that attaches
// it gets it.
int ogee_hand_over(const ogee_client *client, const char *volume, const ogee_owner *to);

// Like ogee_hand_over, but -EBUSY if it has another owner.
int ogee_ensure_owner(const ogee_client *client, const char *volume, const ogee_owner *owner);

// Lists the trash, oldest first.
int ogee_list_trash(const ogee_client *client, ogee_trash_item_callback callback, void *context);

// Brings an item back. `new_name` is a path for a volume, the part after the @ for a snapshot, or
// NULL.
int ogee_restore_from_trash(const ogee_client *client,
                            uint32_t kind,
                            uint64_t id,
                            const char *new_name);

// Deletes an item for good. Does nothing if it is not in the trash.
int ogee_purge_from_trash(const ogee_client *client, uint32_t kind, uint64_t id);

// Opens a volume or a snapshot. Flags: OGEE_WRITE, and with it OGEE_FORCE. A volume has one
// writer at a time.
int ogee_open(const ogee_client *client, const char *name, uint32_t flags, ogee_volume **volume);

// Waits for the writes in flight and detaches. Frees the handle, or NULL, even after an error.
int ogee_close(ogee_volume *volume);

// The id of the volume; for a snapshot, that of its volume.
uint64_t ogee_volume_id(const ogee_volume *volume);

// Like ogee_resize, and waits until this handle can write to the new part.
int ogee_grow(const ogee_volume *volume, uint64_t size_bytes);

// The size.
uint64_t ogee_size(const ogee_volume *volume);

// The unit of IO: 512 or 4096.
uint32_t ogee_sector_size(const ogee_volume *volume);

// Fills the whole buffer, and returns 0.
int ogee_read(const ogee_volume *volume, void *buffer, size_t len, uint64_t offset);

// Writes the whole buffer, and returns 0 when it is durable. After an error other than EINVAL,
// ERANGE and EROFS, any part may have been written.
int ogee_write(const ogee_volume *volume, const void *buffer, size_t len, uint64_t offset);

// Like ogee_read. The buffers must not overlap. Only their total must be whole sectors.
int ogee_readv(const ogee_volume *volume, const struct iovec *iov, size_t count, uint64_t offset);

// Like ogee_write. Only the total must be whole sectors.
int ogee_writev(const ogee_volume *volume, const struct iovec *iov, size_t count, uint64_t offset);

// Makes a range read as zeros, and frees its space.
int ogee_discard(const ogee_volume *volume, uint64_t offset, uint64_t len);

// Waits for all earlier writes. It does not report their errors. Completed writes need no flush.
int ogee_flush(const ogee_volume *volume);

// Lists the ranges that differ from the snapshot `since`, in ascending order. If the two cannot be
// compared, that is the whole volume. With NULL, lists the ranges that hold data.
int ogee_changes(const ogee_volume *volume,
                 const char *since,
                 ogee_extent_callback callback,
                 void *context);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#endif  /* OGEE_H */
