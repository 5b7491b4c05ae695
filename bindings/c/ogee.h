// libogee: volumes, snapshots and clones of an Ogee cluster. Generated from bindings/c/src.
//
// - A call returns 0 or more, or a negative errno. ogee_last_error() then says what was wrong.
//     ENOENT  no such thing         EEXIST     the name is taken      EINVAL   bad or misaligned
//     ERANGE  beyond the end        EBUSY      attached or in use     EACCES   denied
//     EROFS   open for reading      ESTALE     taken by another       EBADF    closed, or forked
//     ENOSPC  no space              EDQUOT     a limit is reached     EIO      data lost, or a bug
//     ETIMEDOUT  the IO timeout     EHOSTUNREACH  the cluster does not answer
//     ENOKEY  the key of an encrypted volume is missing or wrong
//     ECANCELED  the change would delete copies or end mirrors, and needs "confirm": true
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

// If a matching volume or snapshot already exists, return it instead of failing with -EEXIST.
// ogee_create, ogee_clone and ogee_snapshot say what matches.
#define OGEE_EXIST_OK 1

// Take the volume even from a client that has it open for writing. That client's writes then fail
// with -ESTALE, and a guest that uses the volume loses its disk.
#define OGEE_FORCE 2

// Delete permanently instead of moving to the trash. For ogee_rekey, discard the former wrapped
// keys.
#define OGEE_PERMANENTLY 4

// After deleting a volume, also delete its snapshots, one by one. If that is interrupted, repeat
// the call with the volume's id to delete the remaining snapshots.
#define OGEE_WITH_SNAPSHOTS 8

// Also roll back to all snapshots that were taken together with the given ones. The call fails
// with -ENOENT if one of them has been deleted.
#define OGEE_WHOLE_GROUP 16

// Open for writing.
#define OGEE_WRITE 32

// Do not wait until a clone has moved to its pool. It is usable at once.
#define OGEE_NO_WAIT 64

// Leave out the contents of subfolders.
#define OGEE_SHALLOW 128

// A connection to a cluster. It has one thread for metadata, and one for the IO of all its
// volumes. To spread IO over more cores, connect several times.
typedef struct ogee_client ogee_client;

// Collects the completions of asynchronous IO, on any number of volumes.
typedef struct ogee_queue ogee_queue;

// An open volume or snapshot. Any number of IOs may be in flight. A write that has completed is
// durable on a majority of replicas, and every later read sees it. Reads of a read-only handle
// fail with -ENOENT if its volume or snapshot is deleted or rolled back.
typedef struct ogee_volume ogee_volume;

// How to reach a cluster. For a field that is NULL, the library uses the same default as the ogee
// command. It looks for the cluster in OGEE_MDS, OGEE_DIR, ./ogee-dev and /etc/ogee/client.conf,
// in this order.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // The addresses of the metadata service's nodes: "HOST:PORT,...".
  const char *mds;
  // The folder of a development cluster that `ogee dev up` has created.
  const char *dev_dir;
  // A folder with ca.pem, cert.pem and key.pem. OGEE_TLS_DIR can name it too.
  const char *tls_dir;
  // The folder with the keys of encrypted volumes, each as NAME.key. By default OGEE_KEY_DIR,
  // the folder "keys" of a development cluster, or /etc/ogee/keys. See also ogee_with_key.
  const char *key_dir;
  // A shell command that prints the key $OGEE_KEY_NAME, for keys that have no file. By default
  // OGEE_KEY_COMMAND.
  const char *key_command;
  // A file that lists backup repositories, in the format of snapclone.toml. It is needed to open
  // a volume that still reads from a backup (a lazy restore). By default the file that
  // OGEE_REPO_CONFIG names.
  const char *repo_config;
  // An IO fails with -ETIMEDOUT if it takes longer than this, or waits longer than this for
  // earlier writes. With 0 there is no timeout: IO waits for lost replicas to return, and for
  // free space.
  uint64_t io_timeout_ms;
} ogee_config;

// The most IOs or bytes in a second.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // The sustained rate; 0 is no limit. For bytes at least 65,536.
  uint64_t rate;
  // A higher rate that is allowed after the volume has been idle, or 0 for none.
  uint64_t burst;
  // How many seconds a burst may last, 1 to 3,600.
  uint64_t burst_seconds;
} ogee_rate;

// The rate limits of a volume. A field that is NULL means no limit, except in ogee_set_limits,
// where it leaves that limit unchanged. To remove a limit there, pass a `rate` of 0.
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
  // The logical sector size: 512 (the default) or 4096. It cannot be changed later. Not for
  // clones.
  uint32_t sector_bytes;
  // The pool that stores the volume's data: by default the pool "default", or for a clone the
  // pool of its source. With another pool, a clone is created in the source's pool and then
  // moved, which copies its data. If the move fails, the clone stays in the source's pool.
  const char *pool;
  // The volume's labels, which are set atomically when it is created. A clone does not inherit
  // the labels of its source.
  const char *const *labels;
  // Encrypts the volume with a new data key, which is wrapped by the key of this name.
  // Encryption is permanent, and also applies to the volume's clones. Not for clones.
  const char *key;
  // The volume's IO rate limits. Not for clones.
  const ogee_limits *limits;
} ogee_options;

// A volume or a snapshot, as it was at the time of the call.
typedef struct {
  // The volume's path, or "VOLUME@name" for a snapshot. VOLUME is "id:N" if the snapshot's
  // volume is deleted.
  const char *name;
  // The id of the volume. It survives renames and rollbacks, and is never used again, so a call
  // by id cannot affect another volume that has taken the name.
  uint64_t volume_id;
  // The id of the snapshot; 0 for a volume. Later snapshots have higher ids, and an id is never
  // used again.
  uint64_t snapshot_id;
  // The volume's size; for a snapshot, the size that its volume had.
  uint64_t size_bytes;
  // When the volume was created or the snapshot was taken, in milliseconds since 1970.
  uint64_t created_unix_ms;
  // For a clone, the current name of the "VOLUME@name" that it shares data with, until it is
  // flattened; otherwise empty. A clone of a live volume names only the volume. A deleted source
  // appears as "id:N".
  const char *parent;
  // Its labels.
  const char *const *labels;
  // Whether a client has the volume open for writing; false for a snapshot.
  bool attached;
  // The volume's pool; empty for a snapshot.
  const char *pool;
  // The permanent id that identifies the volume or snapshot across clusters, such as
  // "3f9a1c2e77b04d15-12" or "3f9a1c2e77b04d15-12@7". A restored or mirrored volume may have
  // adopted the disk id of its origin. See ogee_resolve_disk.
  const char *disk_id;
  // The hosts to which the volume is assigned, which allows them to attach it. An entry
  // "group:NAME" stands for a group of hosts. NULL for a snapshot.
  const char *const *hosts;
  // The volume's own rate limits; NULL for a snapshot. If its tenant has lower limits ("ceiling"
  // in `json`), those apply instead.
  const ogee_limits *limits;
  // All details of the volume or snapshot, as JSON.
  const char *json;
} ogee_info;

// A callback that receives one volume or snapshot.
typedef int (*ogee_info_callback)(const ogee_info *info, void *context);

// A callback that receives one string.
typedef int (*ogee_text_callback)(const char *text, void *context);

// Which volumes to list.
typedef struct {
  // Set by OGEE_INIT.
  size_t struct_size;
  // Lists only volumes below this folder. A missing folder counts as empty.
  const char *folder;
  // Lists only volumes that have all these labels.
  const char *const *labels;
  // Continues a listing after the volume of this name.
  const char *after;
  // The maximum number of volumes to list; 0 is no limit.
  uint32_t limit;
  // OGEE_SHALLOW.
  uint32_t flags;
} ogee_list_options;

// The end of one asynchronous IO.
typedef struct {
  // The tag that was passed when the IO was started.
  uint64_t tag;
  // 0, or a negative errno.
  int result;
  // Always 0.
  uint32_t reserved;
} ogee_completion;

// A callback that receives one range, which is never empty and may be many GiB long. If `is_zero`
// is set, the range reads as zeros, so there is no need to read it.
typedef int (*ogee_extent_callback)(uint64_t offset, uint64_t len, bool is_zero, void *context);

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

// Returns a one-line message about this thread's last failed call. The string is valid until
// another call fails on this thread.
const char *ogee_last_error(void);

// Locates the cluster and waits until its metadata service responds. `config` may be NULL. Fails
// with -EINVAL if nothing names a cluster, or the certificates are unusable.
int ogee_connect(const ogee_config *config, ogee_client **client);

// Creates a second client that shares the connection and has one more encryption key; the original
// client does not get the key. `secret` has the format of a key file: a line of 64 hexadecimal
// digits for each version, the newest first. Any other text fails with -ENOKEY. Free both clients
// with ogee_disconnect.
int ogee_with_key(const ogee_client *client,
                  const char *name,
                  const char *secret,
                  ogee_client **second);

// Frees a client. NULL is allowed. Volumes that the client has opened stay usable.
int ogee_disconnect(ogee_client *client);

// Makes any management call by its name. docs/guide/calls.md lists them, for example "set_tenant"
// with the `arguments` {"name": "acme", "volumes": 10}. NULL stands for {}. Unless `result` is
// NULL, it gets the result as JSON, or NULL after an error. Free that with ogee_free.
int ogee_call(const ogee_client *client, const char *name, const char *arguments, char **result);

// Frees a result of ogee_call, or NULL.
void ogee_free(char *result);

// Creates a volume that reads as zeros, and any missing folders in its path. The volume takes
// space only as it is written, and its size may be up to 64 TiB. `options` and `id` may be NULL.
//
// With OGEE_EXIST_OK, an existing volume matches if it is not a clone, has the same size, pool,
// sector size, key and limits, and has the given labels. Its content is not compared. To accept
// only a repeat of your own request, add a label with a request id.
int ogee_create(const ogee_client *client,
                const char *path,
                uint64_t size_bytes,
                const ogee_options *options,
                uint64_t *id);

// Creates a volume with the content of a snapshot, or with the current content of a volume. No
// data is copied unless the clone is in another pool, in which case the call waits for the copy.
// The source may be deleted later. `size_bytes` is 0 to keep the source's size, or at least that
// size; the added part reads as zeros. `options` and `id` may be NULL. Fails with -EDQUOT for a
// very long chain of clones.
//
// With OGEE_EXIST_OK, an existing volume matches if it is a clone of this source with these
// options. The source must still exist, the clone must not have been flattened, and neither may
// have been moved to another pool afterwards. If you give a pool, the first call needs the flag
// too, because it records the source in the label "ogee-clone-of".
int ogee_clone(const ogee_client *client,
               const char *source,
               const char *path,
               uint64_t size_bytes,
               const ogee_options *options,
               uint64_t *id);

// Takes a snapshot. It contains every write that completed before this call, and none that begins
// after the call returns. The volume's writer may pause for a few milliseconds. `id` may be NULL.
// Fails with -EDQUOT if the volume has 4,096 snapshots, or 4,000 if the caller is a tenant.
//
// With OGEE_EXIST_OK, an existing snapshot of this name is returned, however old it is.
int ogee_snapshot(const ogee_client *client,
                  const char *volume,
                  const char *name,
                  uint32_t flags,
                  uint64_t *id);

// Takes snapshots of up to 64 volumes at one consistency point: all or none. Name each snapshot as
// "VOLUME@name". Then passes each snapshot to the callback, which may be NULL. Fails with -EBUSY
// if two or more of the volumes have a writer that does not answer, even if that is the same
// client.
int ogee_snapshot_group(const ogee_client *client,
                        const char *const *snapshots,
                        ogee_info_callback callback,
                        void *context);

// Moves a volume or a snapshot to the trash, or deletes an empty folder. Clones keep their data,
// and a volume's snapshots stay until you delete them too. Flags: OGEE_PERMANENTLY, OGEE_FORCE,
// OGEE_WITH_SNAPSHOTS. Without OGEE_FORCE, fails with -EBUSY if the volume has a writer.
//
// Returns 1 if the volume was taken from a writer, and some replicas are down and so do not yet
// refuse that writer's writes.
int ogee_delete(const ogee_client *client, const char *name, uint32_t flags);

// Returns up to 64 volumes to the content and size of these snapshots: all or none. Newer
// snapshots are kept, and the former content goes to the trash, unless the volume already has
// 4,096 snapshots. Repeating the call also undoes any writes since the first call. Flags:
// OGEE_FORCE, OGEE_WHOLE_GROUP. Without OGEE_FORCE, fails with -EBUSY if a volume has a writer.
int ogee_rollback(const ogee_client *client, const char *const *snapshots, uint32_t flags);

// Grows a volume. Passing the current size is allowed, but a smaller one fails with -EINVAL. The
// volume's writer learns the new size a moment later; ogee_grow waits for that. Readers keep the
// size that the volume had when they opened it.
int ogee_resize(const ogee_client *client, const char *volume, uint64_t size_bytes);

// Renames a volume. Open handles, tasks and policies are not affected.
int ogee_rename(const ogee_client *client, const char *volume, const char *path);

// Starts copying the data that a clone and its snapshots share with their source, so that they no
// longer depend on it. IO continues meanwhile. The flatten has ended when "flatten_total" is 0 in
// the `json` from ogee_stat, and the clone is independent when its `parent` is empty. Fails with
// -EDQUOT while many flattens run, and with -EBUSY while the volume reads from a backup.
int ogee_flatten(const ogee_client *client, const char *volume);

// Stops a running flatten, if any. A later flatten does not copy the same data again.
int ogee_cancel_flatten(const ogee_client *client, const char *volume);

// Removes the labels whose keys are in `remove` from a volume or snapshot, and then sets those in
// `set`. Other labels are unchanged. Both arrays may be NULL.
//
// A volume or snapshot can have 32 labels, whose keys and values have up to 255 bytes each. A key
// consists of letters, digits and "._-/". A value is any text without control characters.
int ogee_set_labels(const ogee_client *client,
                    const char *name,
                    const char *const *set,
                    const char *const *remove);

// Detaches a volume from a writer that has stopped responding, which means that the cluster has
// not heard from it for the takeover time: by default 60 s for the volume of a VM or a claim, and
// 5 s for others. Any other writer needs OGEE_FORCE, or the call fails with -EBUSY. After a
// successful call, that writer can never write again. Returns 1 if the volume had a writer, and 0
// if it was not attached.
//
// -EHOSTUNREACH can also mean that the volume is detached, but that some replicas are down and do
// not refuse the old writer yet, so they may still accept its writes. Repeat the call until it
// succeeds.
int ogee_detach(const ogee_client *client, const char *volume, uint32_t flags);

// Wraps a volume's data key with the newest version of the key named `key`. No data is rewritten,
// and an attached client is not interrupted. Clones and backups keep their current key. A deleted
// volume can be selected by id.
//
// The cluster keeps the previous wrapped key for the volume's trash retention time, during which
// the old key is enough for another rekey. OGEE_PERMANENTLY discards it at once, and requires an
// admin. Fails with -EINVAL if the volume is not encrypted, and with -EDQUOT if it already has
// eight former wrapped keys.
int ogee_rekey(const ogee_client *client, const char *volume, const char *key, uint32_t flags);

// Changes a volume's IO rate limits. They apply to its current writer at once.
int ogee_set_limits(const ogee_client *client, const char *volume, const ogee_limits *limits);

// Looks up one volume or snapshot.
int ogee_stat(const ogee_client *client,
              const char *name,
              ogee_info_callback callback,
              void *context);

// Passes the cluster's identity to the callback: 32 hexadecimal digits. The cluster's disk ids
// begin with the first 16.
int ogee_cluster_id(const ogee_client *client, ogee_text_callback callback, void *context);

// Resolves a disk id to a volume or snapshot of this cluster, which may have been deleted, and
// passes a selector such as "id:12" to the callback. If the id is from another cluster and no
// volume here has adopted it, returns 0 without calling the callback.
int ogee_resolve_disk(const ogee_client *client,
                      const char *disk_id,
                      ogee_text_callback callback,
                      void *context);

// Lists volumes in the order of their paths. `options` may be NULL. A long listing is not atomic:
// a volume that is renamed meanwhile may appear twice or not at all. Filtering by labels still
// scans every volume in the folder.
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

// Lists the first `limit` snapshots that have all these labels and an id above `after_id`. This
// covers all volumes, including deleted ones. `labels` may be NULL.
int ogee_find_snapshots(const ogee_client *client,
                        const char *const *labels,
                        uint64_t after_id,
                        size_t limit,
                        ogee_info_callback callback,
                        void *context);

// Creates a completion queue. If an ogee_aio_ function returns 0, its IO completes on the queue
// exactly once, even if the IO is invalid.
int ogee_queue_new(ogee_queue **queue);

// Frees a queue. NULL is allowed. Pending reads are cancelled; their buffers may be partly filled,
// and may be reused at once. Pending writes continue, and only their results are lost. Later
// overlapping writes, ogee_flush and ogee_close wait for them.
int ogee_queue_free(ogee_queue *queue);

// A descriptor that is readable when ogee_queue_reap may have work. Only poll it.
int ogee_queue_fd(const ogee_queue *queue);

// Stores up to `max` completions and returns their number, which may be 0. It never waits.
// `struct_size` is sizeof(ogee_completion).
int ogee_queue_reap(const ogee_queue *queue,
                    ogee_completion *completions,
                    size_t max,
                    size_t struct_size);

// Starts ogee_readv. The buffers, but not the array `iov`, must stay valid until ogee_queue_reap
// has returned the IO's completion.
int ogee_aio_readv(const ogee_queue *queue,
                   const ogee_volume *volume,
                   const struct iovec *iov,
                   size_t count,
                   uint64_t offset,
                   uint64_t tag);

// Starts ogee_writev on a copy of the data, so the buffers may be reused at once. Overlapping
// writes take effect in the order in which they were started.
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

// Opens a volume or a snapshot. Without flags, the handle is read-only, and another client may be
// writing the volume. Flags: OGEE_WRITE, and with it OGEE_FORCE.
//
// A volume has one writer at a time, so OGEE_WRITE fails with -EBUSY if it already has one, even
// in this client. OGEE_FORCE takes the volume from another client. The call also fails with -EROFS
// for writing to a snapshot, with -ENOKEY without the key of an encrypted volume, and with -EINVAL
// while the volume reads from a backup whose repository is not in `repo_config`.
int ogee_open(const ogee_client *client, const char *name, uint32_t flags, ogee_volume **volume);

// Waits for the writes in flight, and releases the volume so that others can open it for writing.
// Frees the handle even after an error; -EHOSTUNREACH loses no completed write. NULL is allowed.
int ogee_close(ogee_volume *volume);

// The id of the volume; for a snapshot, that of its volume.
uint64_t ogee_volume_id(const ogee_volume *volume);

// Like ogee_resize, and waits until this handle can write to the new part.
int ogee_grow(const ogee_volume *volume, uint64_t size_bytes);

// The size in bytes. It grows when the volume is resized only if this handle is open for writing.
uint64_t ogee_size(const ogee_volume *volume);

// The logical sector size in bytes: 512 or 4096. Offsets and lengths must be multiples of it.
uint32_t ogee_sector_size(const ogee_volume *volume);

// Fills the whole buffer from byte `offset`, and returns 0. Ranges that were never written read as
// zeros.
int ogee_read(const ogee_volume *volume, void *buffer, size_t len, uint64_t offset);

// Writes the whole buffer at byte `offset`, and returns 0 when it is durable. After an error other
// than -EINVAL, -ERANGE and -EROFS, any part may have been written. After -ETIMEDOUT, the write
// may also still take effect later; ogee_flush waits until it cannot. After -ESTALE, this handle
// can never write again.
int ogee_write(const ogee_volume *volume, const void *buffer, size_t len, uint64_t offset);

// Like ogee_read, but fills several buffers from one range. The buffers must not overlap. Only
// their total length must be whole sectors.
int ogee_readv(const ogee_volume *volume, const struct iovec *iov, size_t count, uint64_t offset);

// Like ogee_write, but writes several buffers to one range. Only their total length must be whole
// sectors.
int ogee_writev(const ogee_volume *volume, const struct iovec *iov, size_t count, uint64_t offset);

// Makes a range read as zeros, and frees its space. It counts as a write.
int ogee_discard(const ogee_volume *volume, uint64_t offset, uint64_t len);

// Waits until no earlier write can change the volume any more, not even one that timed out. It
// does not report their errors. Completed writes need no flush.
int ogee_flush(const ogee_volume *volume);

// Lists the ranges that differ from the earlier snapshot `since`, with a granularity of 4 KiB. For
// a clone, that may be a snapshot of its source. If `since` is NULL, lists the ranges that hold
// data; everything else reads as zeros. The ranges come in ascending order, and adjacent ones are
// not always merged.
//
// To reproduce this content, copy the ranges onto a copy of `since`, and resize the copy to this
// size. No change is ever missed: if the two cannot be compared, for example after a rollback, the
// ranges cover the whole volume. Call this on a snapshot, because a live volume can change during
// the listing.
int ogee_changes(const ogee_volume *volume,
                 const char *since,
                 ogee_extent_callback callback,
                 void *context);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#endif  /* OGEE_H */
