// What the examples do not reach. testing/process/tests/process/sdk.rs runs it under valgrind.
#include "expect.h"
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>

static int is_named(const ogee_info *info, void *name) {
    return strcmp(info->name, name) == 0 && strcmp(info->labels[0], "k=v") == 0 && !info->labels[1];
}

// A failed assertion does not say why the call has failed.
static void print_last_error(int number) {
    (void)number;
    fprintf(stderr, "last error: %s\n", ogee_last_error());
}

static void write_key(int number) {
    FILE *file = fopen("k.key", "w");
    assert(file && fprintf(file, "%064d\n", number) > 0 && fclose(file) == 0);
    assert(chmod("k.key", 0600) == 0);
}

static void check_encryption(ogee_client *client) {
    ogee_volume *disk;
    char written[512] = "secret", found[512];
    write_key(1);
    assert(ogee_create(client, "e", 8192, NEW(ogee_options, .key = "k"), NULL) == 0);
    assert(ogee_open(client, "e", OGEE_WRITE, &disk) == 0);
    assert(ogee_write(disk, written, 512, 512) == 0 && ogee_read(disk, found, 512, 512) == 0);
    assert(!memcmp(written, found, 512) && !strcmp(found, "secret") && ogee_close(disk) == 0);
    write_key(2);
    assert(ogee_open(client, "e", 0, &disk) == -ENOKEY);
    assert(remove("k.key") == 0 && ogee_open(client, "e", 0, &disk) == -ENOKEY);
}

int main(void) {
    signal(SIGABRT, print_last_error);
    ogee_client *client;
    ogee_volume *disk, *second;
    ogee_queue *queue;
    const char *labels[] = {"k=v", NULL};
    char page[4096], head[100], *tail = malloc(sizeof page - sizeof head);
    assert(ogee_connect(NEW(ogee_config, .mds = "no port"), &client) == -EINVAL);
    assert(ogee_connect(NEW(ogee_config, .key_dir = "."), &client) == 0);
    assert(ogee_create(client, NULL, 8192, NULL, NULL) == -EINVAL);
    assert(ogee_create(client, "c", 8192, NEW(ogee_options, .labels = labels), NULL) == 0);
    assert(ogee_create(client, "c", 8192, NULL, NULL) == -EEXIST);
    assert(ogee_create(client, "e", 8192, NEW(ogee_options, .key = "missing"), NULL) == -ENOKEY);
    assert(ogee_list_volumes(client, NEW(ogee_list_options, .labels = labels), is_named, "c") == 1);
    assert(call(client, "start_restore",
                "{'repository': 'main', 'backup': 'c', 'volume': 'back', 'lazy': true}") == 0);
    long task = atol(result);
    assert(call(client, "cancel_task", "{'task': %ld}", task) == 0);
    assert(call(client, "wait_for_restore", "{'task': %ld}", task) == -EIO);
    assert(ogee_open(client, "c", OGEE_WRITE, &disk) == 0);
    assert(ogee_open(client, "c", OGEE_WRITE, &second) == -EBUSY);
    assert(ogee_read(disk, page, 512, 1) == -EINVAL && strstr(ogee_last_error(), "multiples"));
    assert(ogee_read(disk, page, 512, 8192) == -ERANGE);

    // Overlapping writes keep their order, and the descriptor announces each completion.
    assert(ogee_queue_new(&queue) == 0);
    for (int i = 0; i < 20; i++) {
        memset(page, i, sizeof page);
        assert(ogee_aio_writev(queue, disk, &(struct iovec){page, sizeof page}, 1, 0, i) == 0);
    }
    assert(ogee_aio_discard(queue, disk, 8192, 512, 20) == 0);
    assert(ogee_aio_flush(queue, disk, 21) == 0);
    for (int seen = 0; seen != (1 << 22) - 1;) {
        ogee_completion ended;
        poll(&(struct pollfd){ogee_queue_fd(queue), POLLIN}, 1, -1);
        if (ogee_queue_reap(queue, &ended, 1, sizeof ended) == 0) continue;
        assert(ended.result == (ended.tag == 20 ? -ERANGE : 0) && !(seen >> ended.tag & 1));
        seen |= 1 << ended.tag;
    }
    struct iovec parts[] = {{head, sizeof head}, {NULL, 0}, {tail, sizeof page - sizeof head}};
    assert(ogee_readv(disk, parts, 3, 0) == 0);
    assert(!memcmp(head, page, sizeof head) && !memcmp(tail, page, parts[2].iov_len));

    // Valgrind would see a cancelled read that still used its buffer.
    assert(ogee_aio_readv(queue, disk, parts, 3, 0, 0) == 0);
    ogee_queue_free(queue);
    free(tail);

    assert(ogee_snapshot(client, "c", "s", 0, NULL) == 0);
    assert(ogee_set_labels(client, "c@s", labels, NULL) == 0);
    assert(ogee_rename(client, "c", "d") == 0 && ogee_resize(client, "d", 8704) == 0);
    assert(ogee_list_snapshots(client, "d", is_named, "d@s") == 1);
    assert(ogee_rollback(client, LIST("d@s"), 0) == -EBUSY);
    assert(ogee_close(disk) == 0);
    assert(ogee_rollback(client, LIST("d@s"), 0) == 0 && ogee_flatten(client, "d") == 0);
    assert(ogee_delete(client, "d", OGEE_WITH_SNAPSHOTS) == 0);
    assert(ogee_stat(client, "d", is_named, "d") == -ENOENT);
    check_encryption(client);
    ogee_disconnect(client);
}
