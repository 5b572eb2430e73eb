// A disk that notes what is written to it:  recorder MOUNT IMAGE TRACE MICROSECONDS-OF-A-FLUSH
//
// Serves IMAGE as the one file `disk` below MOUNT, for a loop device, and handles one request at a time. For every
// block of 4 KiB that a request changes, and for every flush, TRACE gets a `struct event`, and TRACE.blocks what the
// block held before. With both, the image can be put back to any moment. Says `on` once it is mounted, and ends
// when it is unmounted.
#define FUSE_USE_VERSION 34
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <fuse_lowlevel.h>
#include <linux/falloc.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { BLOCK = 4096, DISK = 2, MOST_BLOCKS = 1024 };

static const uint64_t FLUSH = UINT64_MAX;
static const double FOREVER = 1e9;

// The number of a block, or FLUSH; and when it happened, by the monotonic clock.
struct event {
    uint64_t block;
    uint64_t nanoseconds;
};

static int image, events, blocks;
static off_t size;
static useconds_t flush_time;

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static uint64_t now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * UINT64_C(1000000000) + time.tv_nsec;
}

static void append(int file, const void *bytes, size_t length) {
    if (write(file, bytes, length) != (ssize_t)length) fail("trace");
}

// Notes what the blocks of a range hold, before they are changed.
static void remember(off_t from, off_t to) {
    static unsigned char held[MOST_BLOCKS * BLOCK];
    static struct event noted[MOST_BLOCKS];
    const uint64_t time = now();
    for (off_t first = from / BLOCK, end = (to + BLOCK - 1) / BLOCK; first < end;) {
        const size_t count = end - first < MOST_BLOCKS ? end - first : MOST_BLOCKS;
        if (pread(image, held, count * BLOCK, first * BLOCK) != (ssize_t)(count * BLOCK)) fail("read");
        for (size_t i = 0; i < count; i++) noted[i] = (struct event){.block = first + i, .nanoseconds = time};
        append(blocks, held, count * BLOCK);
        append(events, noted, count * sizeof *noted);
        first += count;
    }
}

static void describe(fuse_ino_t inode, struct stat *stat) {
    memset(stat, 0, sizeof *stat);
    stat->st_ino = inode;
    stat->st_mode = inode == DISK ? S_IFREG | 0600 : S_IFDIR | 0700;
    stat->st_nlink = 1;
    stat->st_size = inode == DISK ? size : 0;
}

static void on_getattr(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *info) {
    (void)info;
    struct stat stat;
    describe(inode, &stat);
    fuse_reply_attr(request, &stat, FOREVER);
}

// The kernel sets times, which nobody asks for.
static void on_setattr(fuse_req_t request, fuse_ino_t inode, struct stat *to, int which, struct fuse_file_info *info) {
    (void)to, (void)which;
    on_getattr(request, inode, info);
}

static void on_lookup(fuse_req_t request, fuse_ino_t parent, const char *name) {
    struct fuse_entry_param entry = {.ino = DISK, .attr_timeout = FOREVER, .entry_timeout = FOREVER};
    if (parent != FUSE_ROOT_ID || strcmp(name, "disk")) {
        fuse_reply_err(request, ENOENT);
        return;
    }
    describe(DISK, &entry.attr);
    fuse_reply_entry(request, &entry);
}

static void on_open(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *info) {
    (void)inode;
    fuse_reply_open(request, info);
}

static void on_read(fuse_req_t request, fuse_ino_t inode, size_t length, off_t from, struct fuse_file_info *info) {
    (void)inode, (void)info;
    char *bytes = malloc(length);
    if (!bytes) fail("memory");
    const ssize_t got = pread(image, bytes, length, from);
    if (got < 0) fuse_reply_err(request, errno);
    else fuse_reply_buf(request, bytes, got);
    free(bytes);
}

static void on_write(fuse_req_t request, fuse_ino_t inode, const char *bytes, size_t length, off_t to,
                     struct fuse_file_info *info) {
    (void)inode, (void)info;
    remember(to, to + length);
    if (pwrite(image, bytes, length, to) != (ssize_t)length) fail("write");
    fuse_reply_write(request, length);
}

// Noted before it is answered: whatever relies on a flush happens after the time of its event.
static void on_fsync(fuse_req_t request, fuse_ino_t inode, int only_data, struct fuse_file_info *info) {
    (void)inode, (void)only_data, (void)info;
    usleep(flush_time);
    const struct event flush = {.block = FLUSH, .nanoseconds = now()};
    append(events, &flush, sizeof flush);
    fuse_reply_err(request, 0);
}

// Zeroes, and discarded blocks, which then read as zeroes.
static void on_fallocate(fuse_req_t request, fuse_ino_t inode, int mode, off_t from, off_t length,
                         struct fuse_file_info *info) {
    (void)inode, (void)info;
    if (!(mode & (FALLOC_FL_PUNCH_HOLE | FALLOC_FL_ZERO_RANGE))) {
        fuse_reply_err(request, EOPNOTSUPP);
        return;
    }
    remember(from, from + length);
    if (fallocate(image, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, from, length)) fail("fallocate");
    fuse_reply_err(request, 0);
}

static int create(const char *path) {
    const int file = open(path, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    if (file < 0) fail(path);
    return file;
}

int main(int count, char **arguments) {
    if (count != 5) {
        fprintf(stderr, "usage: recorder MOUNT IMAGE TRACE MICROSECONDS-OF-A-FLUSH\n");
        return 2;
    }
    char path[4096];
    snprintf(path, sizeof path, "%s.blocks", arguments[3]);
    image = open(arguments[2], O_RDWR);
    if (image < 0) fail(arguments[2]);
    size = lseek(image, 0, SEEK_END);
    events = create(arguments[3]);
    blocks = create(path);
    flush_time = atol(arguments[4]);
    const struct fuse_lowlevel_ops operations = {
        .lookup = on_lookup, .getattr = on_getattr, .setattr = on_setattr, .open = on_open,
        .read = on_read, .write = on_write, .fsync = on_fsync, .fallocate = on_fallocate,
    };
    char *options[] = {"recorder", "-ofsname=power", NULL};
    struct fuse_args args = FUSE_ARGS_INIT(2, options);
    struct fuse_session *session = fuse_session_new(&args, &operations, sizeof operations, NULL);
    if (!session || fuse_session_mount(session, arguments[1])) return 1;
    puts("on");
    fflush(stdout);
    const int ended = fuse_session_loop(session);
    fuse_session_unmount(session);
    fuse_session_destroy(session);
    return ended < 0;
}
