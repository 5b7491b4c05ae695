// Reads 4 KiB at depth 32 through a queue: iops VOLUME COUNT
#include <err.h>
#include <ogee.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

enum { DEPTH = 32 };
static char pages[DEPTH][4096];
static ogee_volume *volume;
static ogee_queue *queue;
static long count, started;

static void check(int result) {
    if (result < 0) errx(1, "%s", ogee_last_error());
}

static void start(uint64_t slot) {
    if (started == count) return;
    uint64_t offset = started++ * 7919 % (ogee_size(volume) / 4096) * 4096;
    check(ogee_aio_readv(queue, volume, &(struct iovec){pages[slot], 4096}, 1, offset, slot));
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

int main(int argc, char **argv) {
    if (argc != 3) errx(2, "usage: iops VOLUME COUNT");
    count = atol(argv[2]);
    ogee_client *client;
    check(ogee_connect(NULL, &client));
    check(ogee_open(client, argv[1], 0, &volume));
    check(ogee_queue_new(&queue));
    double began = now();
    for (int slot = 0; slot < DEPTH; slot++) start(slot);
    for (long done = 0; done < count;) {
        ogee_completion ended[DEPTH];
        int n = ogee_queue_reap(queue, ended, DEPTH, sizeof *ended);
        check(n);
        if (n == 0) poll(&(struct pollfd){ogee_queue_fd(queue), POLLIN}, 1, -1);
        for (int i = 0; i < n; i++, done++) {
            check(ended[i].result);
            start(ended[i].tag);
        }
    }
    printf("%.0f IOPS\n", count / (now() - began));
    ogee_queue_free(queue);
    check(ogee_close(volume));
    ogee_disconnect(client);
}
