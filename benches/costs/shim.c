/* Preloaded into each server by lockstep.py. It replaces the clock, counts calls, and stops the server whenever it has
 * nothing to do. Standard input is a socket, on which the server sends `report` and receives the next `order`.
 *
 * The compiler's command line defines EPOCH, the Unix time at which the virtual clock starts. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

#ifndef __x86_64__
#error "raw_syscall supports only x86-64"
#endif

#define REAL(name) ({ static __typeof__(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name); real; })
#define SECOND 1000000000L

/* These three definitions must match Action and COUNTERS in lockstep.py. */
enum action { RUN, INSTRUMENT, DUMP };

static struct {
    long action, now_ns;
} order;

static struct {
    long had_work;
    long polls, reads, sends, sent_bytes, frames, log_writes, log_bytes, fsyncs, wakes, sleeps, clocks, copied;
} report;

/* Bypasses libc, so that Callgrind attributes the call to this library, whose costs are left out. */
static long raw_syscall(long number, long first, long second, long third, long fourth) {
    register long r10 __asm__("r10") = fourth;
    __asm__ volatile("syscall" : "+a"(number) : "D"(first), "S"(second), "d"(third), "r"(r10) : "rcx", "r11", "memory");
    return number;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    report.clocks++;
    *time = (struct timespec){EPOCH + order.now_ns / SECOND, order.now_ns % SECOND};
    return 0;
}

int gettimeofday(struct timeval *time, void *zone) {
    report.clocks++;
    *time = (struct timeval){EPOCH + order.now_ns / SECOND, order.now_ns % SECOND / 1000};
    return 0;
}

static void wait_for_turn(void) {
    raw_syscall(SYS_write, STDIN_FILENO, (long)&report, sizeof report, 0);
    report.had_work = 0;
    if (raw_syscall(SYS_read, STDIN_FILENO, (long)&order, sizeof order, 0) != sizeof order) _Exit(0);
    if (order.action == INSTRUMENT) CALLGRIND_START_INSTRUMENTATION;
    if (order.action == DUMP) CALLGRIND_DUMP_STATS;
}

int epoll_wait(int fd, struct epoll_event *events, int capacity, int timeout_ms) {
    long deadline = order.now_ns + timeout_ms * 1000000L, ready;
    report.polls++;
    while ((ready = raw_syscall(SYS_epoll_wait, fd, (long)events, capacity, 0)) <= 0) {
        if (timeout_ms >= 0 && order.now_ns >= deadline) break;
        wait_for_turn();
    }
    report.had_work = 1;
    return ready < 0 ? 0 : ready;
}

/* The kernel does not know the virtual clock, so the thread checks it five times a second. */
static long wait_for_futex(long address, long flags, long expected, long deadline) {
    struct timespec pause = {0, SECOND / 5};
    report.sleeps++;
    while (raw_syscall(SYS_futex, address, FUTEX_WAIT | flags, expected, (long)&pause) == -ETIMEDOUT) {
        if (order.now_ns >= deadline) {
            errno = ETIMEDOUT;
            return -1;
        }
    }
    return 0;
}

long syscall(long number, ...) {
    long args[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
    va_end(list);

    int operation = number == SYS_futex ? args[1] & FUTEX_CMD_MASK : -1;
    const struct timespec *timeout = (void *)args[3];
    if ((operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET) && timeout) {
        /* Only FUTEX_WAIT takes a relative timeout. */
        long origin = operation == FUTEX_WAIT ? order.now_ns : -EPOCH * SECOND;
        long deadline = origin + timeout->tv_sec * SECOND + timeout->tv_nsec;
        return wait_for_futex(args[0], args[1] & FUTEX_PRIVATE_FLAG, args[2], deadline);
    }
    report.wakes += operation == FUTEX_WAKE;
    return REAL(syscall)(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}

/* Returns 0 unless the data consists of whole frames, as src/peer/frame.rs encodes them. */
static long count_frames(const char *data, long size) {
    long offset = 0, frames = 0;
    for (; data && offset + 4 <= size; frames++) offset += 8L + (*(const unsigned *)(data + offset) & 0x7fffffff);
    return offset == size ? frames : 0;
}

static long count_write(int fd, const char *data, long size) {
    struct stat file;
    if (size <= 0 || raw_syscall(SYS_fstat, fd, (long)&file, 0, 0)) return size;
    if (S_ISREG(file.st_mode)) {
        report.log_writes++;
        report.log_bytes += size;
    } else if (S_ISSOCK(file.st_mode)) {
        report.sends++;
        report.sent_bytes += size;
        report.frames += count_frames(data, size);
    } else {
        /* A write to an eventfd or a pipe wakes the serving thread. */
        report.wakes++;
    }
    return size;
}

ssize_t write(int fd, const void *data, size_t size) {
    return count_write(fd, data, REAL(write)(fd, data, size));
}

ssize_t send(int fd, const void *data, size_t size, int flags) {
    return count_write(fd, data, REAL(send)(fd, data, size, flags));
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return count_write(fd, NULL, REAL(writev)(fd, parts, count));
}

ssize_t read(int fd, void *data, size_t size) {
    report.reads++;
    return REAL(read)(fd, data, size);
}

ssize_t recv(int fd, void *data, size_t size, int flags) {
    report.reads++;
    return REAL(recv)(fd, data, size, flags);
}

int fdatasync(int fd) {
    report.fsyncs++;
    return REAL(fdatasync)(fd);
}

void *memcpy(void *to, const void *from, size_t size) {
    report.copied += size;
    return REAL(memcpy)(to, from, size);
}
