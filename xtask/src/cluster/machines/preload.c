/* A library that lets xtask skew the wall clock of a node, and fill its disk. It is loaded into the node with
   LD_PRELOAD, and intercepts two calls. `clock_gettime` adds an offset to the real time. While the disk is full,
   `pwrite64` refuses to make a file longer; overwriting still works, as it does on ext4. There is one
   exception: a node that deletes its file `reserve` may use the freed space for its node file.

   The library maps the file that XTASK_MACHINE names into memory, so xtask can change the settings while the node runs.
   The file holds `struct shared`. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct shared {
    volatile int64_t ahead_millis;
    volatile uint64_t reads;
    volatile uint64_t is_disk_full;
    volatile uint64_t refused_log_writes;
};

static struct shared *shared;
static int (*real)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void) {
    real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    const char *path = getenv("XTASK_MACHINE");
    int file = path ? open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600) : -1;
    if (file < 0)
        return;
    if (ftruncate(file, sizeof *shared) == 0) {
        void *at = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        if (at != MAP_FAILED)
            shared = at;
    }
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = real ? real(clock, now) : (int)syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && shared && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        int64_t ahead = shared->ahead_millis;
        int64_t nanos = now->tv_nsec + ahead % 1000 * 1000000;
        now->tv_sec += ahead / 1000 + (nanos >= 1000000000) - (nanos < 0);
        now->tv_nsec = nanos + (nanos < 0 ? 1000000000 : 0) - (nanos >= 1000000000 ? 1000000000 : 0);
        shared->reads++;
    }
    return result;
}

/* Whether the file at `path` uses only space that the node has freed by deleting `reserve`. These files are the next
   node file, and the next `reserve`. */
static int uses_freed_space(const char *path) {
    const char *name = strrchr(path, '/');
    if (!name)
        return 0;
    char reserve[PATH_MAX];
    snprintf(reserve, sizeof reserve, "%.*s/reserve", (int)(name - path), path);
    return strcmp(name, "/reserve") == 0 || (strcmp(name, "/node.tmp") == 0 && access(reserve, F_OK) != 0);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    struct stat status;
    if (shared && shared->is_disk_full && fstat(file, &status) == 0 && offset + (off64_t)count > status.st_size) {
        char link[32], path[PATH_MAX] = {0};
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        if (readlink(link, path, sizeof path - 1) <= 0 || !uses_freed_space(path)) {
            if (strstr(path, "/wal/"))
                shared->refused_log_writes++;
            errno = ENOSPC;
            return -1;
        }
    }
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}
