/* Preloaded into every server, so that all clocks and the times of files jump ahead together.
 *
 * libfaketime does not adjust the deadlines that Rust passes directly to the futex call, and it
 * cannot tell what the clock showed when a file was written. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* The file that clock.py writes. Entry 0 has no offset, and later ones are in order. */
struct jumps {
    _Atomic int64_t last;
    struct {
        int64_t real_time_ns;
        int64_t offset_seconds;
    } entries[];
};

static struct jumps *load_jumps(void) {
    static struct jumps *_Atomic mapped;
    if (!mapped) {
        int file = open(getenv("JUMPING_CLOCK_FILE"), O_RDONLY | O_CLOEXEC);
        void *memory = mmap(NULL, lseek(file, 0, SEEK_END), PROT_READ, MAP_SHARED, file, 0);
        if (memory == MAP_FAILED) abort();
        close(file);
        mapped = memory;
    }
    return mapped;
}

static int64_t current_offset(void) {
    struct jumps *jumps = load_jumps();
    return jumps->entries[jumps->last].offset_seconds;
}

static int64_t offset_at(struct statx_timestamp time) {
    struct jumps *jumps = load_jumps();
    int64_t time_ns = time.tv_sec * 1000000000 + time.tv_nsec;
    int64_t index = jumps->last;
    while (index > 0 && jumps->entries[index].real_time_ns > time_ns) index--;
    return jumps->entries[index].offset_seconds;
}

/* Declares `original`, the function of the C library that this library replaces. */
#define FIND_ORIGINAL(name) \
    static __typeof__(name) *_Atomic original; \
    if (!original) original = dlsym(RTLD_NEXT, #name)

int clock_gettime(clockid_t clock, struct timespec *time) {
    FIND_ORIGINAL(clock_gettime);
    int result = original(clock, time);
    int counts_cpu_time =
        clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    if (result == 0 && !counts_cpu_time) time->tv_sec += current_offset();
    return result;
}

int statx(int directory, const char *path, int flags, unsigned mask, struct statx *status) {
    FIND_ORIGINAL(statx);
    int result = original(directory, path, flags, mask, status);
    if (result == 0) status->stx_mtime.tv_sec += offset_at(status->stx_mtime);
    return result;
}

long syscall(long number, ...) {
    FIND_ORIGINAL(syscall);
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) arguments[index] = va_arg(list, long);
    va_end(list);

    /* The kernel compares an absolute deadline with its own clock. */
    struct timespec deadline;
    if (number == SYS_futex && (arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = *(struct timespec *)arguments[3];
        int64_t real_seconds = deadline.tv_sec - current_offset();
        deadline.tv_sec = real_seconds > 0 ? real_seconds : 0;
        arguments[3] = (long)&deadline;
    }
    return original(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4],
                    arguments[5]);
}

#ifdef LEAKED_BYTES
/* The planted leak: memory that is lost with each sync of the log. */
int fdatasync(int file) {
    FIND_ORIGINAL(fdatasync);
    static void *volatile leaked;
    leaked = malloc(LEAKED_BYTES);
    memset(leaked, 1, LEAKED_BYTES);
    return original(file);
}
#endif
