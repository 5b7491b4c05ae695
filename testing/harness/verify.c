// The verifying writer for guests; hosts use writer.py. It is linked statically, so that it can be
// the only program of a guest.
//
// Every page that it writes is filled with copies of a stamp that names the run, the write, the
// disk or file, and the page's place in it. A page is checked before it is overwritten. The writer
// therefore notices a lost, late, torn or misplaced write, and data that somebody else has written.
//
// `verify` uses each virtio disk with direct IO, and never exits.
//
// A disk holds a ring of blocks. Write number N goes to block N % BLOCKS, and names the boot and
// the disk that it belongs to. Each write is read back in the next turn, and again before it is
// overwritten. So the guest notices a lost write, and any block that somebody else has written.
// What happens between two boots is judged by libvirt/vms.py, from each turn's last line:
//
//   V vda boot=7 found=5:120 written=131 wrong=0 errors=0 MiB=64.
//
//   boot     a random number, which lives as long as the guest's memory
//   found    the boot and the number of the newest write that the disk had at first
//   written  the number of the last acknowledged write
//   wrong    bad blocks, and buffers that lost what was read into them (a migration missed a page)
//   errors   failed requests
//
// `verify files` uses files in the current folder until /run/stop exists, and then checks them all.
//
// Four threads rewrite runs of pages with direct IO. A fifth replaces small files through the page
// cache, which makes the file system journal and discard. It exits with code 1 at the first error
// or wrong byte. The expected stamps are kept in /run/model, so a second run checks what the first
// has left. Each thread has a line in /run/progress: its rounds, and its longest one in seconds.
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

enum { PAGE = 4096 };

// A page that was never written has zeros.
struct stamp { uint32_t letter, block, boot, number; };
enum { STAMPS = PAGE / sizeof(struct stamp) };
typedef struct stamp page_t[STAMPS];

static uint32_t boot;

static int same(struct stamp a, struct stamp b) { return memcmp(&a, &b, sizeof a) == 0; }

static void fill(page_t page, struct stamp stamp) {
    for (int i = 0; i < STAMPS; i++) page[i] = stamp;
}

static int is_torn(page_t page) { return memcmp(page, page + 1, PAGE - sizeof *page) != 0; }

static void print_wrong(const char *where, const char *what, struct stamp got, struct stamp want) {
    dprintf(1, "WRONG %s: %s has %u:%u of %u:%u, not %u:%u of %u:%u\n", where, what, got.boot,
            got.number, got.letter, got.block, want.boot, want.number, want.letter, want.block);
}

// Disks

enum { DISKS = 4, BLOCKS = 16, STRIDE = 2 << 20, BUFFERS = 64, PAUSE_US = 200000 };

struct disk {
    _Alignas(PAGE) page_t out, in[BUFFERS];
    struct stamp in_buffer[BUFFERS], on_disk[BLOCKS], failed_write, found;
    unsigned letter, reads, written, wrong, errors;
    int fd;
};

static void complain(struct disk *disk, const char *what, struct stamp got, struct stamp wanted) {
    disk->wrong++;
    print_wrong((char[]){'v', 'd', disk->letter, 0}, what, got, wanted);
}

// Returns NULL after an error.
static struct stamp *read_block(struct disk *disk, unsigned block) {
    unsigned slot = disk->reads++ % BUFFERS;
    struct stamp *in = disk->in[slot];
    int good = pread(disk->fd, in, PAGE, (off_t)block * STRIDE) == PAGE;
    disk->in_buffer[slot] = *in;
    if (!good) disk->errors++;
    if (good && is_torn(in)) complain(disk, "a torn block", in[STAMPS - 1], *in);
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
        if (age < disk->written) wanted = (struct stamp){disk->letter, block, got.boot, number};
        if (!same(got, wanted)) complain(disk, "the ring", got, wanted);
    }
}

static void write_next(struct disk *disk) {
    unsigned number = disk->written + 1, block = number % BLOCKS;
    struct stamp stamp = {disk->letter, block, boot, number};
    fill(disk->out, stamp);
    if (pwrite(disk->fd, disk->out, PAGE, (off_t)block * STRIDE) == PAGE) {
        disk->on_disk[block] = stamp;
        disk->written = number;
    } else {
        disk->failed_write = stamp;
        disk->errors++;
    }
}

static void *use_disk(void *argument) {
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

static _Noreturn void use_disks(void) {
    static struct disk disks[DISKS];
    pthread_t thread;
    mount("dev", "/dev", "devtmpfs", 0, NULL);
    syscall(SYS_finit_module, open("/virtio_blk.ko", O_RDONLY), "", 0);
    // With a root file system on the first disk, SKIP_VDA must be set.
    int first = getenv("SKIP_VDA") != NULL;
    // Disks may be plugged in later.
    for (;; sleep(1))
        for (int i = first; i < DISKS; i++) {
            char path[] = "/dev/vda";
            path[7] += i;
            if (disks[i].letter || (disks[i].fd = open(path, O_RDWR | O_DIRECT)) < 0) continue;
            disks[i].letter = path[7];
            pthread_create(&thread, NULL, use_disk, &disks[i]);
        }
}

// Files

enum { LARGE_FILES = 4, THREADS = LARGE_FILES + 1, FILE_PAGES = 1024, RUN_MAX = 32 };
// Small file number N has N + 1 pages, which all have the stamp of block N.
enum { SMALL_FILES = 16 };

struct worker {
    _Alignas(PAGE) page_t pages[RUN_MAX];
    struct stamp *expected;
    unsigned index, seed;
    char name[16];
    int fd, progress;
};

static void must(int is_good, const char *what) {
    if (is_good) return;
    perror(what);
    _exit(1);
}

// Reads pages and compares them with expected[0], expected[step], and so on.
static void check_pages(struct worker *worker, unsigned first, unsigned count,
                        struct stamp *expected, int step) {
    // For a small file it asks for more, in order to notice that the file is too long.
    ssize_t got = pread(worker->fd, worker->pages, (count + !step) * PAGE, (off_t)first * PAGE);
    must(got >= 0, worker->name);
    if (got != count * PAGE) {
        dprintf(1, "WRONG %s: read %zd bytes, not %u\n", worker->name, got, count * PAGE);
        _exit(1);
    }
    for (unsigned i = 0; i < count; i++) {
        struct stamp *page = worker->pages[i], wanted = expected[i * step];
        if (!is_torn(page) && same(*page, wanted)) continue;
        print_wrong(worker->name, is_torn(page) ? "a torn page" : "a page", *page, wanted);
        _exit(1);
    }
}

static struct stamp next_stamp(struct worker *worker, unsigned block) {
    struct stamp *stamp = &worker->expected[block];
    return *stamp = (struct stamp){'0' + worker->index, block, boot, stamp->number + 1};
}

static void rewrite_pages(struct worker *worker) {
    static const unsigned counts[] = {1, 1, 1, 2, 8, RUN_MAX};
    unsigned count = counts[rand_r(&worker->seed) % 6];
    unsigned first = rand_r(&worker->seed) % (FILE_PAGES - count + 1);
    check_pages(worker, first, count, &worker->expected[first], 1);
    // A write that a fault delays is usually overwritten at once, so that a late copy does harm.
    for (int again = 0; again < 4; again++) {
        for (unsigned i = 0; i < count; i++) fill(worker->pages[i], next_stamp(worker, first + i));
        must(pwrite(worker->fd, worker->pages, count * PAGE, (off_t)first * PAGE) == count * PAGE,
             worker->name);
    }
}

// Also leaves the file's name in the worker.
static void check_small_file(struct worker *worker, unsigned number) {
    snprintf(worker->name, sizeof worker->name, "file%u", number);
    if (!worker->expected[number].number) return;
    must((worker->fd = open(worker->name, O_RDONLY)) >= 0, worker->name);
    posix_fadvise(worker->fd, 0, 0, POSIX_FADV_DONTNEED);
    check_pages(worker, 0, number + 1, &worker->expected[number], 0);
    close(worker->fd);
}

static void replace_small_file(struct worker *worker) {
    unsigned number = rand_r(&worker->seed) % SMALL_FILES, size = (number + 1) * PAGE;
    check_small_file(worker, number);
    struct stamp stamp = next_stamp(worker, number);
    for (unsigned i = 0; i <= number; i++) fill(worker->pages[i], stamp);
    int fd = open("new", O_WRONLY | O_CREAT | O_TRUNC, 0644);
    must(fd >= 0 && write(fd, worker->pages, size) == size && fsync(fd) == 0 && close(fd) == 0
         && rename("new", worker->name) == 0, worker->name);
}

static double seconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static void report(struct worker *worker, unsigned rounds, double longest) {
    char line[64];
    int length = snprintf(line, sizeof line, "%15u %15.1f\n", rounds, longest);
    must(pwrite(worker->progress, line, length, length * worker->index) == length, "progress");
}

static void *use_file(void *argument) {
    struct worker *worker = argument;
    int is_large = worker->index < LARGE_FILES;
    double longest = 0;
    for (unsigned rounds = 1; access("/run/stop", F_OK) != 0; rounds++) {
        double began = seconds();
        (is_large ? rewrite_pages : replace_small_file)(worker);
        double took = seconds() - began;
        report(worker, rounds, longest = took > longest ? took : longest);
    }
    for (unsigned first = 0; is_large && first < FILE_PAGES; first += RUN_MAX)
        check_pages(worker, first, RUN_MAX, &worker->expected[first], 1);
    for (unsigned number = 0; !is_large && number < SMALL_FILES; number++)
        check_small_file(worker, number);
    return NULL;
}

static void use_files(void) {
    static struct worker workers[THREADS];
    pthread_t threads[THREADS];
    // nvme-tcp can send a request from the thread that submitted it. If the target has just closed
    // the connection, that thread gets SIGPIPE, although the request is retried (seen on 6.12).
    signal(SIGPIPE, SIG_IGN);
    size_t size = THREADS * FILE_PAGES * sizeof(struct stamp);
    int is_first_run = access("/run/model", F_OK) != 0;
    int file = open("/run/model", O_RDWR | O_CREAT, 0644);
    must(file >= 0 && ftruncate(file, size) == 0, "/run/model");
    struct stamp *model = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    must(model != MAP_FAILED, "/run/model");
    int progress = open("/run/progress", O_WRONLY | O_CREAT, 0644);
    for (unsigned i = 0; i < THREADS; i++) {
        struct worker *worker = &workers[i];
        worker->expected = model + i * FILE_PAGES;
        worker->index = i, worker->seed = boot + i, worker->progress = progress;
        if (i == LARGE_FILES) continue;
        snprintf(worker->name, sizeof worker->name, "pages%u", i);
        must((worker->fd = open(worker->name, O_RDWR | O_CREAT | O_DIRECT, 0644)) >= 0
             && (!is_first_run || ftruncate(worker->fd, FILE_PAGES * PAGE) == 0), worker->name);
    }
    // One write, so that a reader sees either no line or all of them.
    for (unsigned i = 0; i < THREADS; i++)
        sprintf((char *)workers->pages + 32 * i, "%15u %15.1f\n", 0, 0.0);
    must(write(progress, workers->pages, 32 * THREADS) == 32 * THREADS, "/run/progress");
    for (int i = 0; i < THREADS; i++)
        must(pthread_create(&threads[i], NULL, use_file, &workers[i]) == 0, "a thread");
    for (int i = 0; i < THREADS; i++) pthread_join(threads[i], NULL);
}

int main(int count, char **words) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    boot = now.tv_nsec + 1;
    // As init, it also gets the kernel's unknown options as arguments.
    if (count != 2 || strcmp(words[1], "files") != 0) use_disks();
    use_files();
}
