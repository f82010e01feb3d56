/* A preloaded library that delays every call that may block on the disk, on any thread.
 *
 * NK_SLOW_DISK names a file that contains the maximum delay in microseconds, as a 32-bit integer in
 * host byte order. The file can be changed at any time. Each delay is chosen at random between 0
 * and the maximum. UINT32_MAX blocks all calls until the value changes, and UINT32_MAX - 1 makes
 * every sync fail with EIO. */

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <unistd.h>

#define HANG   UINT32_MAX
#define BROKEN (UINT32_MAX - 1)

static volatile const uint32_t *delay_us;

__attribute__((constructor)) static void map_delay_file(void)
{
    const char *path = getenv("NK_SLOW_DISK");
    int fd = path != NULL ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *map = fd >= 0 ? mmap(NULL, sizeof *delay_us, PROT_READ, MAP_SHARED, fd, 0) : MAP_FAILED;
    delay_us = map != MAP_FAILED ? map : NULL;
    if (fd >= 0) {
        (void)close(fd);
    }
}

static void wait_for_disk(void)
{
    static _Thread_local uint32_t random = 12345;
    if (delay_us == NULL || *delay_us == 0 || *delay_us == BROKEN) {
        return;
    }
    while (*delay_us == HANG) {
        (void)usleep(1000);
    }
    random = random * 1664525 + 1013904223;
    uint64_t remaining_us = (uint64_t)*delay_us * (random >> 8) >> 24;
    /* Sleep in short steps, so that the call returns promptly when the delay is removed. */
    while (remaining_us > 0 && *delay_us != 0) {
        uint64_t step_us = remaining_us < 10000 ? remaining_us : 10000;
        (void)usleep((useconds_t)step_us);
        remaining_us -= step_us;
    }
}

static void wait_for_file(int fd)
{
    struct stat status;
    if (delay_us != NULL && *delay_us != 0 && fstat(fd, &status) == 0 && S_ISREG(status.st_mode)) {
        wait_for_disk();
    }
}

/* Resolves the libc function that this library overrides. */
#define NEXT(name) (__extension__(__typeof__(&(name))) dlsym(RTLD_NEXT, #name))

int fsync(int fd)
{
    wait_for_file(fd);
    if (delay_us != NULL && *delay_us == BROKEN) {
        errno = EIO;
        return -1;
    }
    return NEXT(fsync)(fd);
}

int fdatasync(int fd)
{
    wait_for_file(fd);
    if (delay_us != NULL && *delay_us == BROKEN) {
        errno = EIO;
        return -1;
    }
    return NEXT(fdatasync)(fd);
}

ssize_t pread64(int fd, void *data, size_t size, off64_t offset)
{
    wait_for_file(fd);
    return NEXT(pread64)(fd, data, size, offset);
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset)
{
    wait_for_file(fd);
    return NEXT(pwrite64)(fd, data, size, offset);
}

ssize_t pread(int fd, void *data, size_t size, off_t offset)
{
    wait_for_file(fd);
    return NEXT(pread)(fd, data, size, offset);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset)
{
    wait_for_file(fd);
    return NEXT(pwrite)(fd, data, size, offset);
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset)
{
    wait_for_file(fd);
    return NEXT(pwritev)(fd, parts, count, offset);
}

int ftruncate(int fd, off_t size)
{
    wait_for_file(fd);
    return NEXT(ftruncate)(fd, size);
}

int unlinkat(int directory, const char *path, int flags)
{
    wait_for_disk();
    return NEXT(unlinkat)(directory, path, flags);
}

int renameat(int from, const char *old, int to, const char *new)
{
    wait_for_disk();
    return NEXT(renameat)(from, old, to, new);
}

int fstatvfs(int fd, struct statvfs *out)
{
    wait_for_disk();
    return NEXT(fstatvfs)(fd, out);
}

int openat(int directory, const char *path, int flags, ...)
{
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = (flags & O_CREAT) != 0 ? va_arg(arguments, mode_t) : 0;
    va_end(arguments);
    if ((flags & O_CREAT) != 0) {
        wait_for_disk();
    }
    return NEXT(openat)(directory, path, flags, mode);
}
