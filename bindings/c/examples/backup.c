// An incremental backup: backup VOLUME@NEW FILE [VOLUME@OLD]
// With OLD, the file must hold that snapshot. Afterwards it holds NEW.
#include <err.h>
#include <fcntl.h>
#include <inttypes.h>
#include <ogee.h>
#include <stdio.h>
#include <unistd.h>

static char buffer[4 << 20], zeros[sizeof buffer];
static uint64_t bytes_read;
static int file;

static void check(int result) {
    if (result < 0) errx(1, "%s", ogee_last_error());
}

static int copy(uint64_t offset, uint64_t len, bool is_zero, void *snapshot) {
    for (uint64_t end = offset + len; offset < end; offset += len) {
        len = end - offset < sizeof buffer ? end - offset : sizeof buffer;
        if (!is_zero) {
            check(ogee_read(snapshot, buffer, len, offset));
            bytes_read += len;
        }
        if (pwrite(file, is_zero ? zeros : buffer, len, offset) != (ssize_t)len) err(1, "write");
    }
    return 0;
}

int main(int argc, char **argv) {
    if (argc < 3) errx(2, "usage: backup VOLUME@NEW FILE [VOLUME@OLD]");
    const char *old = argv[3];
    ogee_client *client;
    ogee_volume *snapshot;
    check(ogee_connect(NULL, &client));
    check(ogee_open(client, argv[1], 0, &snapshot));
    file = open(argv[2], old ? O_WRONLY : O_WRONLY | O_CREAT | O_TRUNC, 0600);
    if (file < 0 || ftruncate(file, ogee_size(snapshot))) err(1, "%s", argv[2]);
    check(ogee_changes(snapshot, old, copy, snapshot));
    if (fsync(file)) err(1, "%s", argv[2]);
    printf("%" PRIu64 " bytes read\n", bytes_read);
    check(ogee_close(snapshot));
    ogee_disconnect(client);
}
