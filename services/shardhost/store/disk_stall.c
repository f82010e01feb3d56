#include "services/shardhost/store/disk_stall.h"

#include <stdatomic.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* The number of calls that can be timed concurrently. It exceeds the number of threads, so that a
 * free slot is found quickly. */
#define CALLS_MAX 64

struct call {
    /* The start time of the call, or 0 if the slot is free. */
    _Atomic uint64_t since_us;
    _Atomic(const char *) operation;
};

struct disk_stall {
    const struct nk_fs *inner;
    const struct nk_clock *clock;
    struct nk_fs fs;
    struct call calls[CALLS_MAX];
};

/* Starts timing a call. Returns NULL if all slots are in use, in which case the call is not
 * timed. */
static struct call *start_call(struct disk_stall *stall, const char *operation)
{
    uint64_t now_us = nk_max_u64(nk_mono_us(stall->clock), 1);
    for (size_t i = 0; i < CALLS_MAX; i++) {
        struct call *call = &stall->calls[i];
        uint64_t free_slot = 0;
        if (atomic_load_explicit(&call->since_us, memory_order_relaxed) == 0 &&
            atomic_compare_exchange_strong(&call->since_us, &free_slot, now_us)) {
            atomic_store_explicit(&call->operation, operation, memory_order_relaxed);
            return call;
        }
    }
    return NULL;
}

static enum nk_err finish_call(struct call *call, enum nk_err err)
{
    if (call != NULL) {
        atomic_store(&call->since_us, 0);
    }
    return err;
}

uint64_t disk_stall_oldest_us(const struct disk_stall *stall, const char **out_call)
{
    uint64_t oldest_us = 0;
    *out_call = "";
    for (size_t i = 0; i < CALLS_MAX; i++) {
        const struct call *call = &stall->calls[i];
        uint64_t since_us = atomic_load(&call->since_us);
        if (since_us != 0 && (oldest_us == 0 || since_us < oldest_us)) {
            const char *operation = atomic_load_explicit(&call->operation, memory_order_relaxed);
            oldest_us = since_us;

            /* `operation` can be NULL if the call has only just claimed its slot. */
            *out_call = operation != NULL ? operation : "";
        }
    }
    return oldest_us;
}

/* ---- File system operations ---- */

static enum nk_err stall_open_file(void *ctx, const char *name, enum nk_fs_open mode,
                                   struct nk_file **out_file)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "open");
    return finish_call(call, nk_fs_open(stall->inner, name, mode, out_file));
}

static void stall_close_file(void *ctx, struct nk_file **file)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "close");
    nk_fs_close(stall->inner, file);
    (void)finish_call(call, NK_OK);
}

static enum nk_err stall_pread(void *ctx, struct nk_file *file, uint64_t offset, void *out_data,
                               size_t size, size_t *out_read)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "read");
    return finish_call(call, nk_fs_pread(stall->inner, file, offset, out_data, size, out_read));
}

static void stall_prefetch(void *ctx, struct nk_file *file, uint64_t offset, size_t size)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "read");
    nk_fs_prefetch(stall->inner, file, offset, size);
    (void)finish_call(call, NK_OK);
}

static enum nk_err stall_pwrite(void *ctx, struct nk_file *file, uint64_t offset,
                                struct nk_bytes data)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "write");
    return finish_call(call, nk_fs_pwrite(stall->inner, file, offset, data));
}

static enum nk_err stall_size(void *ctx, struct nk_file *file, uint64_t *out_size)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "size");
    return finish_call(call, nk_fs_size(stall->inner, file, out_size));
}

static enum nk_err stall_truncate(void *ctx, struct nk_file *file, uint64_t size)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "truncate");
    return finish_call(call, nk_fs_truncate(stall->inner, file, size));
}

static enum nk_err stall_sync(void *ctx, struct nk_file *file)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "sync");
    return finish_call(call, nk_fs_sync(stall->inner, file));
}

static enum nk_err stall_rename(void *ctx, const char *from, const char *to)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "rename");
    return finish_call(call, nk_fs_rename(stall->inner, from, to));
}

static enum nk_err stall_link(void *ctx, const char *from, const char *to)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "link");
    return finish_call(call, nk_fs_link(stall->inner, from, to));
}

static enum nk_err stall_remove(void *ctx, const char *name)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "remove");
    return finish_call(call, nk_fs_remove(stall->inner, name));
}

static enum nk_err stall_mkdir(void *ctx, const char *name)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "mkdir");
    return finish_call(call, nk_fs_mkdir(stall->inner, name));
}

static enum nk_err stall_sync_dir(void *ctx, const char *directory)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "sync_dir");
    return finish_call(call, nk_fs_sync_dir(stall->inner, directory));
}

static enum nk_err stall_list(void *ctx, const char *directory,
                              void (*visit)(void *visitor, const char *name), void *visitor)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "list");
    return finish_call(call, nk_fs_list(stall->inner, directory, visit, visitor));
}

static enum nk_err stall_space(void *ctx, uint64_t *out_free, uint64_t *out_total)
{
    struct disk_stall *stall = ctx;
    struct call *call = start_call(stall, "statvfs");
    return finish_call(call, nk_fs_space(stall->inner, out_free, out_total));
}

/* ---- Lifecycle ---- */

static const struct nk_fs_ops fs_ops = {
    .open = stall_open_file,
    .close = stall_close_file,
    .pread = stall_pread,
    .prefetch = stall_prefetch,
    .pwrite = stall_pwrite,
    .size = stall_size,
    .truncate = stall_truncate,
    .sync = stall_sync,
    .rename = stall_rename,
    .link = stall_link,
    .remove = stall_remove,
    .mkdir = stall_mkdir,
    .sync_dir = stall_sync_dir,
    .list = stall_list,
    .space = stall_space,
};

void disk_stall_open(const struct nk_fs *inner, const struct nk_clock *clock,
                     struct disk_stall **out_stall)
{
    struct disk_stall *stall = nk_alloc_zero(1, sizeof *stall);
    stall->inner = inner;
    stall->clock = clock;
    stall->fs = (struct nk_fs){&fs_ops, stall};
    *out_stall = stall;
}

void disk_stall_close(struct disk_stall **stall)
{
    if (*stall == NULL) {
        return;
    }
    const char *operation;
    NK_ASSERT(disk_stall_oldest_us(*stall, &operation) == 0);
    nk_free(*stall);
    *stall = NULL;
}

const struct nk_fs *disk_stall_fs(const struct disk_stall *stall)
{
    return &stall->fs;
}
