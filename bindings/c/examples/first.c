// Clones an image, writes to the clone, takes a snapshot and lists what changed.
#include <err.h>
#include <inttypes.h>
#include <ogee.h>
#include <stdio.h>

static void check(int result) {
    if (result < 0) errx(1, "%s", ogee_last_error());
}

static int print(uint64_t offset, uint64_t len, bool is_zero, void *context) {
    printf("%" PRIu64 " bytes changed at %" PRIu64 "\n", len, offset);
    return 0;
}

int main(void) {
    ogee_client *client;
    ogee_volume *disk;
    char page[4096] = "hello";
    check(ogee_connect(NULL, &client));
    ogee_options options = OGEE_INIT(ogee_options, .flags = OGEE_EXIST_OK);
    check(ogee_create(client, "golden", 1 << 30, &options, NULL));
    check(ogee_snapshot(client, "golden", "v1", OGEE_EXIST_OK, NULL));
    check(ogee_clone(client, "golden@v1", "from-c", 0, NULL, NULL));

    check(ogee_open(client, "from-c", OGEE_WRITE, &disk));
    check(ogee_write(disk, page, sizeof page, 8192));
    check(ogee_close(disk));

    check(ogee_snapshot(client, "from-c", "first", 0, NULL));
    check(ogee_open(client, "from-c@first", 0, &disk));
    check(ogee_changes(disk, "golden@v1", print, NULL));
    check(ogee_close(disk));
    ogee_disconnect(client);
}
