// Adds two offsets in seconds to the wall clock of this process: the one in the file DIR/<pid>, and the one in
// DIR/common if the command line contains any of the strings in PATTERNS. The compiler's arguments define both macros.
//
// `xebec jepsen` compiles this file on the host that it runs on. The packages support distributions whose `cc` is
// GCC 11 or 12, so it uses only the part of C23 that those have: no `nullptr`, and `bool` from its header.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile long long *own, *common;

// Maps the offset in an open file, and closes the file.
static volatile long long *map(int file) {
    if (file < 0) return NULL;
    void *mapped = mmap(NULL, sizeof *own, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    return mapped == MAP_FAILED ? NULL : mapped;
}

static bool is_selected() {
    static const char *const patterns[] = {PATTERNS};
    static char line[65536];
    int file = open("/proc/self/cmdline", O_RDONLY | O_CLOEXEC);
    long bytes = file < 0 ? 0 : read(file, line, sizeof line);
    if (file >= 0) close(file);
    for (unsigned each = 0; each < sizeof patterns / sizeof *patterns; each++)
        if (bytes >= 0 && memmem(line, bytes, patterns[each], strlen(patterns[each]))) return true;
    return false;
}

[[gnu::constructor]] static void map_offsets() {
    if (is_selected()) common = map(open(DIR "/common", O_RDONLY | O_CLOEXEC));
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", DIR, getpid());
    int file = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (file < 0) return;
    if (ftruncate(file, sizeof *own) == 0) own = map(file);
    else close(file);
}

static long long offset() {
    return (own ? *own : 0) + (common ? *common : 0);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    long failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += offset();
    return (int)failed;
}

int gettimeofday(struct timeval *now, void *zone) {
    long failed = syscall(SYS_gettimeofday, now, zone);
    if (!failed && now) now->tv_sec += offset();
    return (int)failed;
}

time_t time(time_t *now) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    if (now) *now = exact.tv_sec;
    return exact.tv_sec;
}
