#include "common/env_posix/env_posix.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <string.h>
#include <unistd.h>

#include "common/base/units.h"

#define STEP_BYTES ((size_t)(64 * NK_KIB))

/* Reads until EOF or until one byte more than `bytes_max` has been read. Returns 0 or an errno
 * value. */
static int read_all(int fd, size_t bytes_max, struct nk_buf *out)
{
    size_t begin = out->size;
    for (;;) {
        size_t remaining = bytes_max + 1 - (out->size - begin);
        nk_buf_reserve(out, STEP_BYTES);
        ssize_t got = read(fd, out->data + out->size, nk_min_size(remaining, STEP_BYTES));
        if (got < 0 && errno == EINTR) {
            continue;
        }
        if (got < 0) {
            return errno;
        }
        out->size += (size_t)got;
        if (got == 0 || (size_t)got == remaining) {
            return 0;
        }
    }
}

static enum nk_err read_named(int fd, const char *name, size_t bytes_max, struct nk_buf *out,
                              struct nk_text *reason)
{
    size_t begin = out->size;
    int error = read_all(fd, bytes_max, out);
    bool too_large = error == 0 && out->size - begin > bytes_max;
    if (error == 0 && !too_large) {
        return NK_OK;
    }
    nk_text_printf(reason, "%s: ", name);
    if (too_large) {
        nk_text_printf(reason, "the file is larger than %" PRIu64 " bytes", bytes_max);
    } else {
        nk_text_add(reason, strerror(error));
    }
    return NK_INVALID;
}

enum nk_err env_posix_read_file(const char *path, size_t bytes_max, struct nk_buf *out,
                                struct nk_text *reason)
{
    int fd;
    enum nk_err err = env_posix_open_input(path, &fd, reason);
    if (err == NK_OK) {
        err = read_named(fd, path, bytes_max, out, reason);
        (void)close(fd);
    }
    return err;
}

enum nk_err env_posix_read_stdin(size_t bytes_max, struct nk_buf *out, struct nk_text *reason)
{
    return read_named(STDIN_FILENO, "standard input", bytes_max, out, reason);
}

enum nk_err env_posix_open_input(const char *path, int *out_fd, struct nk_text *reason)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        nk_text_printf(reason, "%s: %s", path, strerror(errno));
        return NK_INVALID;
    }
    *out_fd = fd;
    return NK_OK;
}

enum nk_err env_posix_free_bytes(const char *path, uint64_t *out_bytes, struct nk_text *reason)
{
    struct statvfs status;
    if (statvfs(path, &status) != 0) {
        char memory[128];
        nk_text_printf(reason, "%s: %s", path, strerror_r(errno, memory, sizeof memory));
        return NK_IO;
    }
    *out_bytes = (uint64_t)status.f_bavail * status.f_frsize;
    return NK_OK;
}
