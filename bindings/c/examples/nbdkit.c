// An nbdkit plugin that serves one volume.
//   cc -shared -fPIC -o ogee.so nbdkit.c $(pkg-config --cflags --libs ogee)
//   nbdkit -f ./ogee.so volume=vm1
#define NBDKIT_API_VERSION 2
#define THREAD_MODEL NBDKIT_THREAD_MODEL_PARALLEL
#include <nbdkit-plugin.h>
#include <ogee.h>
#include <string.h>

static const char *name;
static ogee_volume *volume;

static int answer(int result) {
    if (result >= 0) return 0;
    nbdkit_error("%s", ogee_last_error());
    nbdkit_set_error(-result);
    return -1;
}

static int configure(const char *key, const char *value) {
    name = value;
    if (strcmp(key, "volume") == 0) return 0;
    nbdkit_error("the only parameter is volume=NAME");
    return -1;
}

// Handles do not survive the fork by which nbdkit goes into the background.
static int attach(void) {
    ogee_client *client;
    if (answer(ogee_connect(NULL, &client))) return -1;
    int result = answer(ogee_open(client, name, OGEE_WRITE, &volume));
    ogee_disconnect(client);
    return result;
}

static void detach(void) { answer(ogee_close(volume)); }
static void *accept_client(int read_only) { return volume; }
static int64_t size(void *disk) { return ogee_size(disk); }
static int every_write_is_durable(void *disk) { return NBDKIT_FUA_NATIVE; }
static int flush(void *disk, uint32_t flags) { return answer(ogee_flush(disk)); }

static int block_size(void *disk, uint32_t *least, uint32_t *best, uint32_t *most) {
    *least = ogee_sector_size(disk), *best = 4096, *most = 32 << 20;
    return 0;
}

static int load(void *disk, void *buffer, uint32_t len, uint64_t offset, uint32_t flags) {
    return answer(ogee_read(disk, buffer, len, offset));
}

static int store(void *disk, const void *buffer, uint32_t len, uint64_t offset, uint32_t flags) {
    return answer(ogee_write(disk, buffer, len, offset));
}

static int discard(void *disk, uint32_t len, uint64_t offset, uint32_t flags) {
    return answer(ogee_discard(disk, offset, len));
}

static struct nbdkit_plugin plugin = {
    .name = "ogee", .config = configure, .after_fork = attach, .cleanup = detach,
    .open = accept_client, .get_size = size, .block_size = block_size,
    .can_fua = every_write_is_durable, .flush = flush,
    .pread = load, .pwrite = store, .trim = discard, .zero = discard,
};
NBDKIT_REGISTER_PLUGIN(plugin)
