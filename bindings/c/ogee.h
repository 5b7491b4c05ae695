// libogee: volumes, snapshots and clones of an Ogee cluster. Generated from bindings/c/src.
//
// - A call returns 0 or more, or a negative errno. ogee_last_error() then says what was wrong.
//     ENOENT  no such thing         EEXIST     the name is taken      EINVAL   bad or misaligned
//     ERANGE  beyond the end        EBUSY      attached or in use     EACCES   denied
//     EROFS   open for reading      ESTALE     taken by another       EBADF    closed, or forked
//     ENOSPC  no space              EDQUOT     a limit is reached     EIO      data lost, or a bug
//     ETIMEDOUT  the IO timeout     EHOSTUNREACH  the cluster does not answer
//   After the last two, the call may have taken effect.
// - A volume is "folder/name" or "id:12". A snapshot is "VOLUME@name" or "VOLUME@id:7".
// - Sizes, offsets and lengths are in bytes, and in whole sectors.
// - Pointers must be valid during the call, and may be NULL only where that is said. Strings are
//   UTF-8. Labels are "key=value" strings, in an array that ends with NULL.
// - Any thread may use any handle, also at the same time, until it is freed. Handles may be freed
//   in any order. They do not survive fork(). The library's threads take no signals.
// - What a callback gets is valid until it returns. If it returns anything but 0, the listing
//   stops and returns that value.

#ifndef OGEE_H
#define OGEE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/uio.h>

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

// Make standbys primary, once the other site is demoted and all its writes are here.
// With OGEE_FORCE: at once, on the last whole round.
#define OGEE_MIRROR_PROMOTE 1

// Make primaries read-only. With OGEE_FORCE, take them from their writers.
#define OGEE_MIRROR_DEMOTE 2

// Let the other site's content replace that of demoted volumes. Theirs stays as a snapshot.
#define OGEE_MIRROR_RESYNC 3

// Run a round now, and wait for it.
#define OGEE_MIRROR_SYNC 4

// Clone the last whole round of standbys.
#define OGEE_MIRROR_REHEARSE 5

// Make them ordinary volumes. A mirror that has not ended needs OGEE_FORCE.
#define OGEE_MIRROR_STOP 6

// Let several hosts write to an export. They must coordinate their writes themselves.
#define OGEE_SHARED 2048

// These hosts must prove a secret with DH-HMAC-CHAP. The cluster makes it.
#define OGEE_CHAP 4096

// A connection to a cluster.
typedef struct ogee_client ogee_client;

// Collects the completions of asynchronous IO, on any number of volumes.
typedef struct ogee_queue ogee_queue;

// An open volume or snapshot.
typedef struct ogee_volume ogee_volume;

// Options of a new volume. Zero and NULL select the defaults.
typedef struct {
  // OGEE_EXIST_OK.
  uint32_t flags;
  // 512 or 4096. Not for clones.
  uint32_t sector_bytes;
  // Its pool. A clone in another pool than its source is a copy, which the call waits for.
  const char *pool;
  // Its labels.
  const char *const *labels;
  // Encrypts it with the key of this name. Not for clones.
  const char *key;
} ogee_options;

// A volume or a snapshot. Later versions may add fields at the end.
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
} ogee_info;

// Gets one volume or snapshot.
typedef int (*ogee_info_callback)(const ogee_info *info, void *context);

// A mirrored volume. Later versions may add fields at the end.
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
} ogee_mirror;

// Gets one mirrored volume.
typedef int (*ogee_mirror_callback)(const ogee_mirror *mirror, void *context);

// Which mirrors to change, and how. A volume must meet every condition that is not NULL.
typedef struct {
  // It is this volume, or below this folder.
  const char *path;
  // It is mirrored to or from this peer.
  const char *peer;
  // This policy of the source mirrors it.
  const char *policy;
  // The name of a rehearsal. NULL is "rehearsal".
  const char *rehearsal;
  // OGEE_ALL, OGEE_FORCE, OGEE_DRY_RUN, OGEE_ACCEPT_DAMAGE.
  uint32_t flags;
  // The longest wait for the other site; 0 is no limit. After -ETIMEDOUT nothing has changed.
  uint32_t timeout_ms;
} ogee_mirror_options;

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

// An export. Later versions may add fields at the end.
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
  const ogee_nvme_path *paths;
  // Their number.
  size_t path_count;
  // Whether several hosts may write.
  bool shared;
  // IO is possible, and the gateways know the last change.
  bool serving;
  // What is wrong, or empty.
  const char *problem;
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

// A host daemon that serves NVMe/TCP. Later versions may add fields at the end.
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
} ogee_nvme_gateway;

// Gets one gateway.
typedef int (*ogee_nvme_gateway_callback)(const ogee_nvme_gateway *gateway, void *context);

// Gets a secret token.
typedef int (*ogee_token_callback)(const char *token, void *context);

// Which volumes a peer may pull. A volume must meet every condition that is not NULL.
typedef struct {
  // The peer. It cannot change.
  const char *peer;
  // It is in or below this folder.
  const char *folder;
  // It has all these labels.
  const char *const *labels;
  // It belongs to this tenant.
  const char *tenant;
  // The time between rounds, 10 to 86,400.
  uint32_t interval_seconds;
  // All its volumes share one consistency point. The disks of one VM always do.
  bool together;
  // Clones arrive as full copies, so the peer cannot read what they were cloned from.
  bool flatten_clones;
} ogee_mirror_policy;

// How many rounds a standby keeps: the newest ones, and one of each of so many periods.
typedef struct {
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

// A pool. Later versions may add fields at the end.
typedef struct {
  // Its name.
  const char *name;
  // How many copies it keeps.
  uint32_t replicas;
  // Zones that may fail without stopping IO.
  uint32_t failures_survived;
  // How much more volumes can write at most.
  uint64_t available_bytes;
} ogee_pool;

// Gets one pool.
typedef int (*ogee_pool_callback)(const ogee_pool *pool, void *context);

// The end of one asynchronous IO.
typedef struct {
  // As given at its start.
  uint64_t tag;
  // 0, or a negative errno.
  int result;
} ogee_completion;

// Gets one range. With `is_zero` it reads as zeros.
typedef int (*ogee_extent_callback)(uint64_t offset, uint64_t len, bool is_zero, void *context);

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

// One line about this thread's last failure. It is valid until its next one.
const char *ogee_last_error(void);

// Connects to `host:port[,host:port]`. With NULL, finds the cluster as the ogee command does.
// With an `io_timeout_ms` of 0, IO waits for as long as it takes.
// To open volumes during their lazy restores, name snapclone's configuration in OGEE_REPO_CONFIG.
// OGEE_KEY_DIR and OGEE_KEY_COMMAND give the keys of encrypted volumes. A missing one is -ENOKEY.
int ogee_connect(const char *mds, uint32_t io_timeout_ms, ogee_client **client);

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

// Moves a volume or a snapshot to the trash. Clones keep their data, and snapshots outlive their
// volume. Flags: OGEE_PERMANENTLY, OGEE_FORCE, OGEE_WITH_SNAPSHOTS.
int ogee_delete(const ogee_client *client, const char *name, uint32_t flags);

// Gives a volume the content and size of its snapshot. Flags: OGEE_FORCE, OGEE_WHOLE_GROUP.
int ogee_rollback(const ogee_client *client, const char *snapshot, uint32_t flags);

// Queues a restore as a task of snapclone, which knows `repository` by this name. `backup` is an
// id, or a volume for its newest backup. Flags: OGEE_LAZY, OGEE_REPLACE. `pool` may be NULL.
int ogee_start_restore(const ogee_client *client,
                       const char *repository,
                       const char *backup,
                       const char *volume,
                       const char *pool,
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

// Sets a label of a volume or snapshot. A NULL `value` removes it.
int ogee_set_label(const ogee_client *client, const char *name, const char *key, const char *value);

// Looks up one volume or snapshot.
int ogee_stat(const ogee_client *client,
              const char *name,
              ogee_info_callback callback,
              void *context);

// Lists the volumes below a folder that have all these labels. Both may be NULL.
int ogee_list_volumes(const ogee_client *client,
                      const char *folder,
                      const char *const *labels,
                      ogee_info_callback callback,
                      void *context);

// Lists the snapshots of a volume, oldest first. With NULL, those of all volumes.
int ogee_list_snapshots(const ogee_client *client,
                        const char *volume,
                        ogee_info_callback callback,
                        void *context);

// Lists the mirror of a volume, or those below a folder. With NULL, all.
int ogee_list_mirrors(const ogee_client *client,
                      const char *path,
                      ogee_mirror_callback callback,
                      void *context);

// Does one of the OGEE_MIRROR_ actions. All but a stop also apply to the rest of each group. Then
// the callback, unless it is NULL, gets each volume as it was just before. Check its `skipped`.
int ogee_change_mirrors(const ogee_client *client,
                        uint32_t action,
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

// Allows and disallows hosts. Each list is "NQN,..." or NULL. Flags: OGEE_CHAP. Only a success
// proves that no write of a disallowed host can land. It is safe to repeat. If a former host gets
// the disk back from another, the export may get a new `nqn` and `uuid`.
int ogee_nvme_change_hosts(const ogee_client *client,
                           const char *what,
                           const char *allow,
                           const char *disallow,
                           uint32_t flags);

// Says whether a volume may have several hosts. Disallow all but one before you end that.
int ogee_nvme_set_shared(const ogee_client *client, const char *what, bool shared);

// Ends an export for good. While a host is connected this is -EBUSY, unless with OGEE_FORCE.
int ogee_nvme_unexport(const ogee_client *client, const char *what, uint32_t flags);

// Shows the export of `what`, or all exports if that is NULL.
int ogee_list_nvme_exports(const ogee_client *client,
                           const char *what,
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

// Makes a token for ogee_add_peer at the other cluster. It works once, within an hour.
// `advertised` says where that cluster reaches this one: "HOST:PORT,...", or NULL for the
// addresses of our snapclones. Returns what the callback returns. For admins.
int ogee_invite_peer(const ogee_client *client,
                     const char *name,
                     const char *advertised,
                     ogee_token_callback callback,
                     void *context);

// Pairs with the cluster that has made the token. `advertised` is as in ogee_invite_peer. After a
// minute this is -EHOSTUNREACH, and the cluster keeps trying. For admins.
int ogee_add_peer(const ogee_client *client,
                  const char *name,
                  const char *token,
                  const char *advertised);

// Locks a peer out. Its mirrors stay, and go on after a new pairing. For admins.
int ogee_revoke_peer(const ogee_client *client, const char *name);

// Forgets a peer. While a mirror or a policy needs it, this is -EBUSY. For admins.
int ogee_remove_peer(const ogee_client *client, const char *name);

// Creates a mirror policy, or with OGEE_REPLACE replaces one. Without a condition it needs
// OGEE_ALL. For admins of the source.
int ogee_set_mirror_policy(const ogee_client *client,
                           const char *name,
                           const ogee_mirror_policy *policy,
                           uint32_t flags);

// Ends the mirrors that no other policy selects. The peer keeps what it has. For admins.
int ogee_remove_mirror_policy(const ogee_client *client, const char *name);

// Changes what this site does with the volumes of a peer. For admins of the standby.
int ogee_set_standby(const ogee_client *client,
                     const char *peer,
                     const ogee_standby_changes *changes);

// Lists the pools.
int ogee_list_pools(const ogee_client *client, ogee_pool_callback callback, void *context);

// Starts to move a volume and its snapshots to another pool, while IO goes on. `throttle` is in
// bytes per second; 0 is no limit. `task` may be NULL. If it is in that pool, this is -EEXIST.
int ogee_start_move(const ogee_client *client,
                    const char *volume,
                    const char *pool,
                    uint64_t throttle,
                    uint64_t *task);

// Waits until the volume of a move is in its new pool. A failed or cancelled move is -EIO.
int ogee_wait_for_move(const ogee_client *client, uint64_t task);

// Returns 1 until a move or a restore has ended in any way, and then 0. The total is an estimate,
// or 0. Both pointers may be NULL.
int ogee_task_progress(const ogee_client *client,
                       uint64_t task,
                       uint64_t *done_bytes,
                       uint64_t *total_bytes);

// Makes a queue. An IO that is started with 0 completes there exactly once, also if it is invalid.
int ogee_queue_new(ogee_queue **queue);

// Frees a queue, or NULL. Its reads are cancelled, and their buffers are yours. Its writes go on.
int ogee_queue_free(ogee_queue *queue);

// A descriptor that is readable when ogee_queue_reap may have work. Only poll it.
int ogee_queue_fd(const ogee_queue *queue);

// Stores up to `max` completions and returns their number, which may be 0. It never waits.
int ogee_queue_reap(const ogee_queue *queue, ogee_completion *completions, size_t max);

// Starts ogee_readv. The buffers, but not the array, must stay valid until it is reaped.
int ogee_aio_readv(const ogee_queue *queue,
                   const ogee_volume *volume,
                   const struct iovec *iov,
                   size_t count,
                   uint64_t offset,
                   uint64_t tag);

// Starts ogee_writev on a copy of the data. Overlapping writes take effect in the order of starting.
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

// Opens a volume or a snapshot. Flags: OGEE_WRITE, and with it OGEE_FORCE. A volume has one
// writer at a time.
int ogee_open(const ogee_client *client, const char *name, uint32_t flags, ogee_volume **volume);

// Waits for the writes in flight and detaches. Frees the handle, or NULL, even after an error.
int ogee_close(ogee_volume *volume);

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
