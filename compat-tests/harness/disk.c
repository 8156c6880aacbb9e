/* A library that is preloaded into a node. The file named by DYNAMIS_TEST_DISK controls its fsyncs: "fail",
   "slow <ms>", or anything else for success. No real fsync takes place. Writes and fsyncs are recorded in
   "<that file>.told", from which harness/disk.rs computes what a real disk would hold. If "<that file>.boot" exists,
   the node reads it instead of the kernel's boot ID. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* The header of a journal record. The overwritten bytes follow it. For an fsync, `from` is a position in the journal. */
struct told {
    uint64_t what, file, born, from, bytes, old_bytes;
};
enum { WRITTEN = 1, SYNCED = 2, FAILED = 3 };

static ssize_t (*real_write)(int, const void *, size_t);
static ssize_t (*real_writev)(int, const struct iovec *, int);
static ssize_t (*real_pwrite)(int, const void *, size_t, off_t);
static int journal = -1;

__attribute__((constructor)) static void begin(void) {
    real_write = (ssize_t(*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write");
    real_writev = (ssize_t(*)(int, const struct iovec *, int))dlsym(RTLD_NEXT, "writev");
    real_pwrite = (ssize_t(*)(int, const void *, size_t, off_t))dlsym(RTLD_NEXT, "pwrite64");
    char path[4096];
    const char *orders = getenv("DYNAMIS_TEST_DISK");
    if (orders && snprintf(path, sizeof path, "%s.told", orders) < (int)sizeof path)
        journal = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
}

/* Reads the bytes that are about to be overwritten, even if the file was opened only for writing. */
static ssize_t read_old(int file, void *old, size_t bytes, off_t from) {
    char path[64];
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    int again = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t found = again < 0 ? 0 : pread(again, old, bytes, from);
    if (again >= 0) close(again);
    return found < 0 ? 0 : found;
}

/* Appends a record to the journal. An offset of -1 stands for the file's current position. */
static void tell(int what, int file, off_t from, size_t bytes) {
    struct statx about;
    if (journal < 0 || file <= 2 || statx(file, "", AT_EMPTY_PATH, STATX_BASIC_STATS | STATX_BTIME, &about) != 0) return;
    if (!S_ISREG(about.stx_mode)) return;
    if (from < 0) from = fcntl(file, F_GETFL) & O_APPEND ? (off_t)about.stx_size : lseek(file, 0, SEEK_CUR);
    size_t old_bytes = what == WRITTEN && (uint64_t)from < about.stx_size ? about.stx_size - from : 0;
    if (old_bytes > bytes) old_bytes = bytes;
    struct told *told = malloc(sizeof *told + old_bytes);
    if (!told) abort();
    if (old_bytes > 0) old_bytes = read_old(file, told + 1, old_bytes, from);
    uint64_t born = about.stx_btime.tv_sec * 1000000000ull + about.stx_btime.tv_nsec;
    *told = (struct told){what, about.stx_ino, born, from, bytes, old_bytes};
    if (real_write(journal, told, sizeof *told + old_bytes) < 0) abort();
    free(told);
}

ssize_t write(int file, const void *from, size_t bytes) {
    tell(WRITTEN, file, -1, bytes);
    return real_write(file, from, bytes);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    size_t bytes = 0;
    for (int part = 0; part < count; part++) bytes += parts[part].iov_len;
    tell(WRITTEN, file, -1, bytes);
    return real_writev(file, parts, count);
}

ssize_t pwrite64(int file, const void *from, size_t bytes, off_t at) {
    tell(WRITTEN, file, at, bytes);
    return real_pwrite(file, from, bytes, at);
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;
    va_end(rest);
    char boot[4096];
    const char *orders = strcmp(path, "/proc/sys/kernel/random/boot_id") == 0 ? getenv("DYNAMIS_TEST_DISK") : NULL;
    if (orders && snprintf(boot, sizeof boot, "%s.boot", orders) < (int)sizeof boot && access(boot, R_OK) == 0) path = boot;
    return openat64(AT_FDCWD, path, flags, mode);
}

/* Reads the first line of the orders. */
static void read_orders(char line[64]) {
    const char *path = getenv("DYNAMIS_TEST_DISK");
    FILE *orders = path ? fopen(path, "r") : NULL;
    line[0] = 0;
    if (orders) {
        if (!fgets(line, 64, orders)) line[0] = 0;
        fclose(orders);
    }
}

/* An fsync saves only the writes that were in the journal when it began. It fails if the disk fails before it ends. */
static int synced(int file) {
    off_t begun = journal < 0 ? 0 : lseek(journal, 0, SEEK_END);
    char line[64];
    read_orders(line);
    long ms = 0;
    if (sscanf(line, "slow %ld", &ms) == 1 && ms > 0) {
        struct timespec pause = {ms / 1000, ms % 1000 * 1000000};
        nanosleep(&pause, NULL);
        read_orders(line);
    }
    if (strncmp(line, "fail", 4) == 0) {
        tell(FAILED, file, 0, 0);
        errno = EIO;
        return -1;
    }
    tell(SYNCED, file, begun, 0);
    return 0;
}

int fsync(int file) { return synced(file); }

int fdatasync(int file) { return synced(file); }
