// Replaces fdatasync through LD_PRELOAD. A sync hangs while the file FAULTS/PID.hang exists, and fails while
// FAULTS/PID.fail exists. FAULTS is an environment variable.
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_set(const char *fault) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%d.%s", getenv("FAULTS"), getpid(), fault);
    return access(path, F_OK) == 0;
}

int fdatasync(int file) {
    while (is_set("hang")) {
        usleep(10000);
    }
    if (is_set("fail")) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fdatasync, file);
}
