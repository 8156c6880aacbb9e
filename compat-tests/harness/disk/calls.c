/* Preloaded into a node. Numbers its file operations at or below the directory DYNAMIS_TEST_ROOT from 1, appends each to the
   file DYNAMIS_TEST_CALLS as "name path", and fails operation number DYNAMIS_TEST_FAIL_AT with errno DYNAMIS_TEST_ERRNO.
   For speed, an fsync that does not fail does nothing. Not seen: lseek, which does no I/O, and system calls that
   bypass the C library. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static const char *root;
static long fail_at, count;
static int error_number, calls = -1;

__attribute__((constructor)) static void begin(void) {
    fail_at = atol(getenv("DYNAMIS_TEST_FAIL_AT"));
    error_number = atoi(getenv("DYNAMIS_TEST_ERRNO"));
    calls = syscall(SYS_openat, AT_FDCWD, getenv("DYNAMIS_TEST_CALLS"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    root = getenv("DYNAMIS_TEST_ROOT");
}

/* Whether this operation is to fail. It applies to `path` if that is absolute, else to the descriptor `file`. */
static int fails(const char *name, int file, const char *path) {
    char link[64], target[PATH_MAX], line[PATH_MAX + 64];
    if (!root) return 0;
    if (!path || path[0] != '/') {
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        int before = errno;
        ssize_t length = readlink(link, target, sizeof target - 1);
        errno = before;
        if (length < 0) return 0;
        target[length] = 0;
        path = target;
    }
    if (strncmp(path, root, strlen(root)) != 0) return 0;
    int is_chosen = __atomic_add_fetch(&count, 1, __ATOMIC_SEQ_CST) == fail_at;
    int length = snprintf(line, sizeof line, "%s%s %s\n", is_chosen ? "!" : "", name, path);
    if (syscall(SYS_write, calls, line, length) < 0) abort();
    if (is_chosen) errno = error_number;
    return is_chosen;
}

#define REAL(name) ({ static __typeof__(name) *real; real ? real : (real = dlsym(RTLD_NEXT, #name)); })
#define WRAP(type, name, failure, file, path, parameters, arguments) \
    type name parameters { return fails(#name, file, path) ? failure : REAL(name) arguments; }

WRAP(ssize_t, read, -1, f, NULL, (int f, void *to, size_t n), (f, to, n))
WRAP(ssize_t, pread64, -1, f, NULL, (int f, void *to, size_t n, off64_t at), (f, to, n, at))
WRAP(ssize_t, write, -1, f, NULL, (int f, const void *from, size_t n), (f, from, n))
WRAP(ssize_t, writev, -1, f, NULL, (int f, const struct iovec *parts, int n), (f, parts, n))
WRAP(ssize_t, pwrite64, -1, f, NULL, (int f, const void *from, size_t n, off64_t at), (f, from, n, at))
WRAP(int, ftruncate64, -1, f, NULL, (int f, off64_t n), (f, n))
WRAP(int, flock, -1, f, NULL, (int f, int how), (f, how))
WRAP(int, fstat64, -1, f, NULL, (int f, struct stat64 *to), (f, to))
WRAP(int, stat64, -1, -1, p, (const char *p, struct stat64 *to), (p, to))
WRAP(int, statx, -1, f, p, (int f, const char *p, int flags, unsigned mask, struct statx *to), (f, p, flags, mask, to))
WRAP(int, mkdir, -1, -1, p, (const char *p, mode_t mode), (p, mode))
WRAP(int, rename, -1, -1, to, (const char *from, const char *to), (from, to))
WRAP(int, linkat, -1, g, to, (int f, const char *from, int g, const char *to, int flags), (f, from, g, to, flags))
WRAP(int, unlink, -1, -1, p, (const char *p), (p))
WRAP(int, unlinkat, -1, f, p, (int f, const char *p, int flags), (f, p, flags))
WRAP(char *, realpath, NULL, -1, p, (const char *p, char *to), (p, to))
WRAP(DIR *, opendir, NULL, -1, p, (const char *p), (p))
WRAP(struct dirent64 *, readdir64, NULL, dirfd(dir), NULL, (DIR *dir), (dir))

int fsync(int file) { return fails("fsync", file, NULL) ? -1 : 0; }

int fdatasync(int file) { return fails("fdatasync", file, NULL) ? -1 : 0; }

static int open_at(int dir, const char *path, int flags, va_list rest) {
    mode_t mode = flags & O_CREAT ? va_arg(rest, mode_t) : 0;
    return fails("open", dir, path) ? -1 : syscall(SYS_openat, dir, path, flags | O_LARGEFILE, mode);
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int file = open_at(AT_FDCWD, path, flags, rest);
    va_end(rest);
    return file;
}

int openat64(int dir, const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int file = open_at(dir, path, flags, rest);
    va_end(rest);
    return file;
}
