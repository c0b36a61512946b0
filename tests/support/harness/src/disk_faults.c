// Loaded with LD_PRELOAD, this lists the file operations below $DISK_FAULTS_DIR, and makes one of them fail. See disk_faults.rs.
//
//   DIR.plan    "FAULT OPERATION FILE N", where * matches anything. While it is empty, nothing is listed and nothing fails.
//   DIR.trace   a line "OPERATION FILE" for each operation
//   DIR.hit     the same for the one that failed
//
// A process counts for one plan only. In FILE, each number is replaced by N.

#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <ctype.h>
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define PAGE 4096
// Besides this, a verdict is an errno, or 0.
#define KILL (-1)
#define REAL(name) ({ static __typeof__(name) *real; real ? real : (real = dlsym(RTLD_NEXT, #name)); })

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static const char *root;
static long matches;
static bool is_full;

__attribute__((constructor)) static void find_root(void) { root = getenv("DISK_FAULTS_DIR"); }

static int open_beside_root(const char *extension, int flags) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s.%s", root, extension);
    return syscall(SYS_openat, AT_FDCWD, path, flags | O_CLOEXEC, 0600);
}

static void note(const char *extension, const char *operation, const char *file) {
    int fd = open_beside_root(extension, O_WRONLY | O_CREAT | O_APPEND);
    dprintf(fd, "%s %s\n", operation, file);
    close(fd);
}

// Finds the kind of the file `name` in the directory `fd`, or of `fd` itself. False if it is not below the root.
static bool find_kind(int fd, const char *name, char *kind) {
    char link[32], path[PATH_MAX];
    ssize_t length = 0;
    if (!name) name = "";
    if (*name != '/') {
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        if ((length = readlink(link, path, sizeof path - 2)) < 0) return false;
        if (*name) path[length++] = '/';
    }
    snprintf(path + length, sizeof path - length, "%s", name);
    const char *rest = path + strlen(root);
    if (strncmp(path, root, strlen(root)) || (*rest && *rest != '/')) return false;
    if (*rest) rest++;
    if (!*rest) *kind++ = '.';
    // The space is that of " (deleted)".
    for (; *rest && *rest != ' '; rest++) {
        if (isdigit(*rest)) {
            while (isdigit(rest[1]) || (rest[1] >= 'A' && rest[1] <= 'F')) rest++;
            *kind++ = 'N';
        } else {
            *kind++ = *rest;
        }
    }
    *kind = 0;
    return true;
}

// The same as `Fault::applies_to`.
static bool applies(const char *fault, const char *operation) {
    if (!strcmp(fault, "eio")) return true;
    if (!strcmp(fault, "kill") && !strcmp(operation, "remove")) return true;
    return strstr("create mkdir write zero truncate sync rename link", operation);
}

static bool fits(const char *pattern, const char *text) { return !strcmp(pattern, "*") || !strcmp(pattern, text); }

static int follow_plan(const char *operation, const char *file) {
    char plan[512] = "", fault[16], wanted_operation[16], wanted_file[256];
    long nth;
    int fd = open_beside_root("plan", O_RDONLY);
    if (fd < 0) return 0;
    syscall(SYS_read, fd, plan, sizeof plan - 1);
    close(fd);
    if (sscanf(plan, "%15s %15s %255s %ld", fault, wanted_operation, wanted_file, &nth) != 4) return 0;
    note("trace", operation, file);
    if (!applies(fault, operation)) return 0;
    if (is_full) return ENOSPC;
    if (!strcmp(operation, "zero") && strcmp(wanted_operation, "zero")) return 0;
    if (!fits(wanted_operation, operation) || !fits(wanted_file, file) || ++matches != nth) return 0;
    note("hit", operation, file);
    if (!strcmp(fault, "kill")) return KILL;
    is_full = !strcmp(fault, "enospc");
    return is_full ? ENOSPC : EIO;
}

static int decide(const char *operation, int fd, const char *name) {
    char file[PATH_MAX];
    int verdict = 0;
    int error = errno;
    if (root && find_kind(fd, name, file)) {
        pthread_mutex_lock(&lock);
        verdict = follow_plan(operation, file);
        pthread_mutex_unlock(&lock);
    }
    errno = error;
    return verdict;
}

static bool fails(int verdict) {
    if (verdict == KILL) raise(SIGKILL);
    if (verdict) errno = verdict;
    return verdict;
}

// A write that fails may have been done in part, up to the end of a page.
static size_t torn(off64_t offset, size_t count) {
    off64_t end = (offset + count / 2) / PAGE * PAGE;
    return end > offset ? end - offset : 0;
}

ssize_t write(int fd, const void *bytes, size_t count) {
    int verdict = decide("write", fd, NULL);
    if (verdict) REAL(write)(fd, bytes, torn(lseek64(fd, 0, SEEK_CUR), count));
    return fails(verdict) ? -1 : REAL(write)(fd, bytes, count);
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    static const char zeros[PAGE];
    // The log clears its segments with thousands of equal writes.
    int verdict = decide(count == PAGE && !memcmp(bytes, zeros, PAGE) ? "zero" : "write", fd, NULL);
    if (verdict) REAL(pwrite64)(fd, bytes, torn(offset, count), offset);
    return fails(verdict) ? -1 : REAL(pwrite64)(fd, bytes, count, offset);
}

static bool exists(int fd, const char *name) { return !faccessat(fd, name, F_OK, 0); }

static int open_in(int fd, const char *name, int flags, va_list rest) {
    int mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;
    bool creates = (flags & O_TRUNC) || ((flags & O_CREAT) && !exists(fd, name));
    return fails(decide(creates ? "create" : "open", fd, name)) ? -1 : REAL(openat64)(fd, name, flags, mode);
}

int open64(const char *name, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int opened = open_in(AT_FDCWD, name, flags, rest);
    va_end(rest);
    return opened;
}

int openat64(int fd, const char *name, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int opened = open_in(fd, name, flags, rest);
    va_end(rest);
    return opened;
}

DIR *opendir(const char *name) { return fails(decide("open", AT_FDCWD, name)) ? NULL : REAL(opendir)(name); }

struct dirent64 *readdir64(DIR *dir) { return fails(decide("list", dirfd(dir), NULL)) ? NULL : REAL(readdir64)(dir); }

#define WRAP(operation, fd, name, function, ...) { return fails(decide(operation, fd, name)) ? -1 : REAL(function)(__VA_ARGS__); }

ssize_t read(int fd, void *bytes, size_t count) WRAP("read", fd, NULL, read, fd, bytes, count)
ssize_t pread64(int fd, void *bytes, size_t count, off64_t at) WRAP("read", fd, NULL, pread64, fd, bytes, count, at)
ssize_t writev(int fd, const struct iovec *parts, int count) WRAP("write", fd, NULL, writev, fd, parts, count)
ssize_t copy_file_range(int from, off64_t *from_at, int fd, off64_t *at, size_t count, unsigned flags)
    WRAP("write", fd, NULL, copy_file_range, from, from_at, fd, at, count, flags)
int fsync(int fd) WRAP("sync", fd, NULL, fsync, fd)
int fdatasync(int fd) WRAP("sync", fd, NULL, fdatasync, fd)
int sync_file_range(int fd, off64_t at, off64_t count, unsigned flags) WRAP("sync", fd, NULL, sync_file_range, fd, at, count, flags)
int ftruncate64(int fd, off64_t length) WRAP("truncate", fd, NULL, ftruncate64, fd, length)
int flock(int fd, int how) WRAP("lock", fd, NULL, flock, fd, how)
int mkdir(const char *name, mode_t mode) WRAP(exists(AT_FDCWD, name) ? "stat" : "mkdir", AT_FDCWD, name, mkdir, name, mode)
int rename(const char *from, const char *to) WRAP("rename", AT_FDCWD, to, rename, from, to)
int linkat(int from_fd, const char *from, int fd, const char *to, int flags) WRAP("link", fd, to, linkat, from_fd, from, fd, to, flags)
int unlink(const char *name) WRAP("remove", AT_FDCWD, name, unlink, name)
int unlinkat(int fd, const char *name, int flags) WRAP("remove", fd, name, unlinkat, fd, name, flags)
int rmdir(const char *name) WRAP("remove", AT_FDCWD, name, rmdir, name)
int statx(int fd, const char *name, int flags, unsigned mask, struct statx *found) WRAP("stat", fd, name, statx, fd, name, flags, mask, found)
