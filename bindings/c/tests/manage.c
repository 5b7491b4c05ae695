// Tenants, owners, keys, listings and the trash. The cluster has a host h1.
#include "expect.h"

#define SECRET "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"
// Expects a call to show exactly these names, each with a space after it.
#define SHOWS(wanted, call) do { \
        *seen = 0; \
        EXPECT(0, call); \
        if (strcmp(seen, wanted)) errx(1, "line %d: saw %s", __LINE__, seen); \
    } while (0)

static ogee_client *client;
static char seen[4096];

static int note(const char *text, void *unused) {
    strcat(strcat(seen, text), " ");
    return 0;
}

static int note_name(const ogee_info *info, void *unused) { return note(info->name, NULL); }
static int note_host(const ogee_info *info, void *unused) { return note(*info->hosts ?: "-", 0); }
static int length(const char *text, void *unused) { return strlen(text); }
static int says(const ogee_info *info, void *part) { return strstr(info->json, part) != NULL; }
static int snapshot_id(const ogee_info *info, void *unused) { return info->snapshot_id; }

static int iops(const ogee_info *info, void *unused) {
    return info->limits->iops ? info->limits->iops->rate : 0;
}

static int resolve(const ogee_info *info, void *unused) {
    return ogee_resolve_disk(client, info->disk_id, note, NULL);
}

static void check_tenants_and_trash(void) {
    uint64_t id;
    ogee_rate *rate = NEW(ogee_rate, .rate = 500, .burst = 900, .burst_seconds = 2);
    ogee_limits *limits = NEW(ogee_limits, .iops = rate);
    EXPECT(0, call(client, "set_tenant", "{'name': 't', 'volumes': 1}"));
    EXPECT(0, ogee_call(client, "tenants", NULL, NULL));
    EXPECT(0, call(client, "tenants", "{}"));
    assert(strstr(result, "\"name\":\"t\"") && strstr(result, "\"volumes\":1"));
    EXPECT(0, ogee_create(client, "t/a", 512, NEW(ogee_options, .limits = limits), &id));
    EXPECT(-EDQUOT, ogee_create(client, "t/b", 512, NULL, NULL));
    EXPECT(500, ogee_stat(client, "t/a", iops, NULL));
    EXPECT(0, ogee_set_limits(client, "t/a", NEW(ogee_limits, .iops = NEW(ogee_rate, .rate = 0))));
    EXPECT(0, ogee_stat(client, "t/a", iops, NULL));
    EXPECT(0, ogee_delete(client, "t/a", 0));
    EXPECT(0, call(client, "restore_from_trash", "{'kind': 'volume', 'id': %lu, 'name': 't/b'}", id));
    assert(!strcmp(result, "\"t/b\""));
    EXPECT(0, ogee_delete(client, "t/b", 0));
    EXPECT(-EBUSY, call(client, "remove_tenant", "{'name': 't'}"));
    assert(!result);
    EXPECT(0, call(client, "purge_from_trash", "{'kind': 'volume', 'id': %lu}", id));
    EXPECT(0, call(client, "remove_tenant", "{'name': 't'}"));
    assert(!strcmp(result, "null"));
}

// A mistake in a call must be refused, and must not be taken for a default.
static void check_wrong_calls(void) {
    EXPECT(-EINVAL, call(client, "no_such_call", "{}"));
    for (const char **json = LIST("", "[]", "['t']", "{}", "{'name': 1}"); *json; json++)
        EXPECT(-EINVAL, call(client, "remove_tenant", "%s", *json));
    EXPECT(-EINVAL, call(client, "set_tenant", "{'name': 't', 'volume': 1}"));
    assert(strstr(ogee_last_error(), "unknown field `volume`"));
    EXPECT(-EINVAL, call(client, "hand_over", "{'volume': 'v'}"));
}

static void check_listings(void) {
    for (const char **path = LIST("c/a", "c/b", "c/d/e"); *path; path++)
        EXPECT(0, ogee_create(client, *path, 512, NULL, NULL));
    ogee_list_options *page = NEW(ogee_list_options, .folder = "c", .after = "c/a", .limit = 1);
    SHOWS("c/b ", ogee_list_volumes(client, page, note_name, NULL));
    page = NEW(ogee_list_options, .folder = "c", .flags = OGEE_SHALLOW);
    SHOWS("c/a c/b ", ogee_list_volumes(client, page, note_name, NULL));
    SHOWS("c/d ", ogee_list_folders(client, "c", 0, note, NULL));
    SHOWS("c/a@x c/b@y ", ogee_snapshot_group(client, LIST("c/a@x", "c/b@y"), note_name, NULL));
    SHOWS("c/a@x ", ogee_find_snapshots(client, NULL, 0, 1, note_name, NULL));
    int first = ogee_stat(client, "c/a@x", snapshot_id, NULL);
    SHOWS("c/b@y ", ogee_find_snapshots(client, NULL, first, 0, note_name, NULL));
    EXPECT(0, ogee_set_labels(client, "c/b@y", LIST("k=v"), NULL));
    SHOWS("c/b@y ", ogee_find_snapshots(client, LIST("k=v"), 0, 0, note_name, NULL));
    EXPECT(0, ogee_set_labels(client, "c/b@y", NULL, LIST("k")));
    SHOWS("", ogee_find_snapshots(client, LIST("k=v"), 0, 0, note_name, NULL));
    EXPECT(0, call(client, "share_snapshot", "{'snapshot': 'c/a@x', 'shared': true}"));
    EXPECT(1, ogee_stat(client, "c/a@x", says, "\"shared\":true"));
    EXPECT(0, ogee_cancel_flatten(client, "c/a"));
    EXPECT(32, ogee_cluster_id(client, length, NULL));
}

static void check_hosts_and_owners(void) {
    ogee_client *host;
    ogee_volume *disk;
    char sector[512] = "data", name[32];
    EXPECT(0, ogee_connect(NEW(ogee_config, .tls_dir = "h1"), &host));
    EXPECT(-EACCES, ogee_open(host, "c/a", OGEE_WRITE, &disk));
    EXPECT(0, call(client, "assign_volume", "{'volume': 'c/a', 'add': ['h1']}"));
    SHOWS("h1 ", ogee_stat(client, "c/a", note_host, NULL));
    EXPECT(0, ogee_open(host, "c/a", OGEE_WRITE, &disk));
    EXPECT(-EBUSY, call(client, "assign_volume", "{'volume': 'c/a', 'remove': ['h1']}"));
    EXPECT(0, call(client, "evict_host", "{'volume': 'c/a', 'host': 'h1'}"));
    SHOWS("- ", ogee_stat(client, "c/a", note_host, NULL));
    ogee_close(disk);
    ogee_disconnect(host);

    EXPECT(0, ogee_open(client, "c/b", OGEE_WRITE, &disk));
    snprintf(name, sizeof name, "id:%d ", (int)ogee_volume_id(disk));
    SHOWS(name, ogee_stat(client, "c/b", resolve, NULL));
    EXPECT(0, ogee_grow(disk, 1024));
    EXPECT(0, ogee_writev(disk, &(struct iovec){sector, 512}, 1, 512));
    EXPECT(1, ogee_detach(client, "c/b", OGEE_FORCE));
    EXPECT(-ESTALE, ogee_write(disk, sector, 512, 0));
    EXPECT(0, ogee_close(disk));
}

static void check_keys(void) {
    ogee_client *keyed;
    EXPECT(0, ogee_with_key(client, "old", SECRET, &keyed));
    EXPECT(0, ogee_create(keyed, "e", 512, NEW(ogee_options, .key = "old"), NULL));
    EXPECT(-ENOKEY, ogee_rekey(client, "e", "old", 0));
    ogee_disconnect(keyed);
    EXPECT(0, ogee_connect(NEW(ogee_config, .key_command = "echo " SECRET), &keyed));
    EXPECT(0, ogee_rekey(keyed, "e", "new", OGEE_PERMANENTLY));
    EXPECT(1, ogee_stat(client, "e", says, "\"key\":\"new\""));
    ogee_disconnect(keyed);
}

// A later field could get an old program's garbage from the padding at the end of a struct.
#define ENDS_WITH(type, last) \
    static_assert(offsetof(type, last) + sizeof((type){0}.last) == sizeof(type), #type)
ENDS_WITH(ogee_config, io_timeout_ms);
ENDS_WITH(ogee_options, limits);
ENDS_WITH(ogee_list_options, flags);
ENDS_WITH(ogee_limits, write_bytes);
ENDS_WITH(ogee_rate, burst_seconds);

static void check_other_versions_of_structs(void) {
    EXPECT(-EINVAL, ogee_create(client, "old", 512, &(ogee_options){.key = "k"}, NULL));
    ogee_options older = {offsetof(ogee_options, key), .labels = LIST("a=b"), .key = "not ours"};
    EXPECT(0, ogee_create(client, "old", 512, &older, NULL));
    EXPECT(1, ogee_stat(client, "old", says, "\"a\":\"b\""));
    struct { ogee_options known; uint64_t added; } newer = {{sizeof newer}, 1};
    EXPECT(-EINVAL, ogee_create(client, "new", 512, &newer.known, NULL));
    newer.added = 0;
    EXPECT(0, ogee_create(client, "new", 512, &newer.known, NULL));

    // These IOs fail at once, so both completions are there.
    ogee_queue *queue;
    ogee_volume *disk;
    struct { ogee_completion known; uint64_t added; } ended[2] = {{.added = 1}, {.added = 1}};
    EXPECT(0, ogee_queue_new(&queue) || ogee_open(client, "new", 0, &disk));
    EXPECT(0, ogee_aio_discard(queue, disk, 1, 1, 7) || ogee_aio_discard(queue, disk, 1, 1, 7));
    EXPECT(2, ogee_queue_reap(queue, &ended->known, 2, sizeof *ended));
    assert(ended[1].known.tag == 7 && ended[1].known.result == -EINVAL && !ended[1].added);
    EXPECT(0, ogee_queue_free(queue) || ogee_close(disk));
}

int main(void) {
    EXPECT(0, ogee_connect(NULL, &client));
    check_tenants_and_trash();
    check_wrong_calls();
    check_listings();
    check_hosts_and_owners();
    check_keys();
    check_other_versions_of_structs();
    ogee_disconnect(client);
}
