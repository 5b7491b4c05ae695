// The only program of the verifying guest. It writes and reads each virtio disk with direct IO.
//
// A disk holds a ring of blocks. Write number N goes to block N % BLOCKS, and names the boot and
// the disk that it belongs to. Each write is read back in the next turn, and again before it is
// overwritten. So the guest notices a lost write, and any block that somebody else has written.
// What happens between two boots is for vms.py to judge, from the line that ends each turn:
//
//   V vda boot=7 found=5:120 written=131 wrong=0 errors=0 MiB=64.
//
//   boot     a random number, which lives as long as the guest's memory
//   found    the boot and the number of the newest write that the disk had at first
//   written  the number of the last acknowledged write
//   wrong    bad blocks, and buffers that lost what was read into them (a migration missed a page)
//   errors   failed requests
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

enum { DISKS = 4, BLOCKS = 16, STRIDE = 2 << 20, BUFFERS = 64, PAGE = 4096, PAUSE_US = 200000 };

// A block is filled with copies of its stamp. A block that was never written has zeros.
struct stamp { uint32_t boot, number, letter, block; };
enum { STAMPS = PAGE / sizeof(struct stamp) };

struct disk {
    _Alignas(PAGE) struct stamp out[STAMPS], in[BUFFERS][STAMPS];
    struct stamp in_buffer[BUFFERS], on_disk[BLOCKS], failed_write, found;
    unsigned letter, reads, written, wrong, errors;
    int fd;
};

static uint32_t boot;

static int same(struct stamp a, struct stamp b) { return memcmp(&a, &b, sizeof a) == 0; }

static void complain(struct disk *disk, const char *what, struct stamp got, struct stamp wanted) {
    disk->wrong++;
    dprintf(1, "WRONG vd%c: %s has %u:%u, not %u:%u\n", disk->letter, what, got.boot, got.number,
            wanted.boot, wanted.number);
}

// Returns NULL after an error.
static struct stamp *read_block(struct disk *disk, unsigned block) {
    unsigned slot = disk->reads++ % BUFFERS;
    struct stamp *in = disk->in[slot];
    int good = pread(disk->fd, in, PAGE, (off_t)block * STRIDE) == PAGE;
    disk->in_buffer[slot] = *in;
    if (!good) disk->errors++;
    if (good && memcmp(in, in + 1, PAGE - sizeof *in) != 0)
        complain(disk, "a torn block", in[STAMPS - 1], *in);
    return good ? in : NULL;
}

static void check_block(struct disk *disk, unsigned block) {
    struct stamp *got = read_block(disk, block);
    if (!got || same(*got, disk->on_disk[block])) return;
    // A write that failed may have happened all the same.
    if (got->number && got->block == block && same(*got, disk->failed_write)) return;
    complain(disk, "a block", *got, disk->on_disk[block]);
}

// The ring must hold the newest write and those before it, without a gap.
static void read_ring(struct disk *disk) {
    for (unsigned block = 0; block < BLOCKS; block++) {
        struct stamp *got = read_block(disk, block);
        if (got) disk->on_disk[block] = *got;
        if (got && got->number > disk->found.number) disk->found = *got;
    }
    disk->written = disk->found.number;
    for (unsigned age = 0; age < BLOCKS && !disk->errors; age++) {
        unsigned number = disk->written - age, block = number % BLOCKS;
        struct stamp got = disk->on_disk[block], wanted = {0};
        if (age < disk->written) wanted = (struct stamp){got.boot, number, disk->letter, block};
        if (!same(got, wanted)) complain(disk, "the ring", got, wanted);
    }
}

static void write_next(struct disk *disk) {
    unsigned number = disk->written + 1, block = number % BLOCKS;
    struct stamp stamp = {boot, number, disk->letter, block};
    for (int i = 0; i < STAMPS; i++) disk->out[i] = stamp;
    if (pwrite(disk->fd, disk->out, PAGE, (off_t)block * STRIDE) == PAGE) {
        disk->on_disk[block] = stamp;
        disk->written = number;
    } else {
        disk->failed_write = stamp;
        disk->errors++;
    }
}

static void *verify(void *argument) {
    struct disk *disk = argument;
    int read_only = 0;
    ioctl(disk->fd, BLKROGET, &read_only);
    for (read_ring(disk);; usleep(PAUSE_US)) {
        for (int i = 0; i < BUFFERS; i++)
            if (!same(disk->in[i][0], disk->in_buffer[i]))
                complain(disk, "a buffer", disk->in[i][0], disk->in_buffer[i]);
        check_block(disk, disk->written % BLOCKS);
        check_block(disk, (disk->written + 1) % BLOCKS);
        if (!read_only) write_next(disk);
        dprintf(1, "V vd%c boot=%u found=%u:%u written=%u wrong=%u errors=%u MiB=%ld.\n",
                disk->letter, boot, disk->found.boot, disk->found.number, disk->written,
                disk->wrong, disk->errors, lseek(disk->fd, 0, SEEK_END) >> 20);
        // So the disk is at most one write ahead of the console.
        tcdrain(1);
    }
    return NULL;
}

int main(void) {
    static struct disk disks[DISKS];
    struct timespec now;
    pthread_t thread;
    mount("dev", "/dev", "devtmpfs", 0, NULL);
    syscall(SYS_finit_module, open("/virtio_blk.ko", O_RDONLY), "", 0);
    clock_gettime(CLOCK_REALTIME, &now);
    boot = now.tv_nsec + 1;
    // With a root file system on the first disk, SKIP_VDA must be set.
    int first = getenv("SKIP_VDA") != NULL;
    // Disks may be plugged in later.
    for (;; sleep(1))
        for (int i = first; i < DISKS; i++) {
            char path[] = "/dev/vda";
            path[7] += i;
            if (disks[i].letter || (disks[i].fd = open(path, O_RDWR | O_DIRECT)) < 0) continue;
            disks[i].letter = path[7];
            pthread_create(&thread, NULL, verify, &disks[i]);
        }
}
