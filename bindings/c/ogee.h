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

// Restore an existing volume in place. Its former content goes to the trash.
#define OGEE_REPLACE 128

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
  // Not for clones.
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
} ogee_info;

// Gets one volume or snapshot.
typedef int (*ogee_info_callback)(const ogee_info *info, void *context);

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
