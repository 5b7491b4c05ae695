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

// Do not wait until a clone has moved to its pool. It is usable at once.
#define OGEE_NO_WAIT 64

// Leave out the contents of subfolders.
#define OGEE_SHALLOW 128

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

// The end of one asynchronous IO.
typedef struct {
  // As given at its start.
  uint64_t tag;
  // 0, or a negative errno.
  int result;
  // 0.
  uint32_t reserved;
} ogee_completion;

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

// Frees a client, or NULL. Its open volumes continue.
int ogee_disconnect(ogee_client *client);

// Makes any management call by its name. docs/guide/calls.md lists them, for example "set_tenant"
// with the `arguments` {"name": "acme", "volumes": 10}. NULL stands for {}. Unless `result` is
// NULL, it gets the result as JSON, or NULL after an error. Free that with ogee_free.
int ogee_call(const ogee_client *client, const char *name, const char *arguments, char **result);

// Frees a result of ogee_call, or NULL.
void ogee_free(char *result);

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

// Makes a queue. An IO that is started with 0 completes there exactly once, also if it is invalid.
int ogee_queue_new(ogee_queue **queue);

// Frees a queue, or NULL. Its reads are cancelled, and their buffers are yours. Its writes
// continue.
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
