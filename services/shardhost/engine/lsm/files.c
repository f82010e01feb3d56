/* Open files are evicted with the CLOCK (second chance) algorithm.
 *
 * The list is protected by a latch, an atomic flag that is usually held for a few dozen
 * instructions, at most for two sweeps of the clock hand, and never during a system call. A thread
 * spins on the latch a bounded number of times and then bypasses the list. It reads and closes a
 * newly opened file privately, and it queues an entry that must be freed for the next latch holder.
 * A thread therefore never waits for another that was descheduled while holding the latch.
 *
 * A reader increments the pin count and then loads the file pointer. An evicting thread clears the
 * file pointer and then loads the pin count. All four operations are sequentially consistent, so
 * either the reader sees that the file is closed, or the evicting thread sees the pin and restores
 * the pointer. */

#include "services/shardhost/engine/lsm/files.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* The maximum number of files that one call evicts. */
#define EVICTIONS_MAX 8
#define LATCH_TRIES   64

void lsm_files_init(struct lsm_files *files, const struct nk_fs *fs, size_t count_max)
{
    NK_ASSERT(count_max > 0);
    files->fs = fs;
    files->count_max = count_max;
    files->count = 0;
    atomic_flag_clear(&files->latch);
    nk_list_init(&files->open);
    nk_mpsc_init(&files->removed);
}

struct lsm_open_file *lsm_open_file_new(void)
{
    struct lsm_open_file *open_file = nk_alloc_zero(1, sizeof *open_file);
    atomic_init(&open_file->file, NULL);
    atomic_init(&open_file->pins, 0);
    atomic_init(&open_file->used, false);
    atomic_init(&open_file->listed, false);
    nk_list_init(&open_file->node);
    return open_file;
}

static bool try_latch(struct lsm_files *files)
{
    for (unsigned i = 0; i < LATCH_TRIES; i++) {
        if (!atomic_flag_test_and_set_explicit(&files->latch, memory_order_acquire)) {
            return true;
        }
    }
    return false;
}

static void unlatch(struct lsm_files *files)
{
    atomic_flag_clear_explicit(&files->latch, memory_order_release);
}

struct nk_file *lsm_open_file_pin(struct lsm_open_file *open_file)
{
    atomic_fetch_add_explicit(&open_file->pins, 1, memory_order_seq_cst);
    struct nk_file *file = atomic_load_explicit(&open_file->file, memory_order_seq_cst);
    if (file == NULL) {
        lsm_open_file_unpin(open_file);
        return NULL;
    }
    if (!atomic_load_explicit(&open_file->used, memory_order_relaxed)) {
        atomic_store_explicit(&open_file->used, true, memory_order_relaxed);
    }
    return file;
}

void lsm_open_file_unpin(struct lsm_open_file *open_file)
{
    uint32_t before = atomic_fetch_sub_explicit(&open_file->pins, 1, memory_order_release);
    NK_ASSERT(before > 0);
}

/* Detaches and returns the file of an entry, or returns NULL if it is pinned. Requires the
 * latch. */
static struct nk_file *detach_file(struct lsm_files *files, struct lsm_open_file *open_file)
{
    struct nk_file *file = atomic_exchange_explicit(&open_file->file, NULL, memory_order_seq_cst);
    NK_ASSERT(file != NULL);
    if (atomic_load_explicit(&open_file->pins, memory_order_seq_cst) > 0) {
        atomic_store_explicit(&open_file->file, file, memory_order_seq_cst);
        return NULL;
    }
    nk_list_remove(&open_file->node);
    atomic_store_explicit(&open_file->listed, false, memory_order_release);
    files->count--;
    return file;
}

/* Detaches and returns a file that has not been used recently, or NULL. Requires the latch. */
static struct nk_file *evict_file(struct lsm_files *files)
{
    for (size_t left = 2 * files->count; left > 0; left--) {
        struct lsm_open_file *oldest =
            NK_CONTAINER_OF(files->open.next, struct lsm_open_file, node);
        nk_list_remove(&oldest->node);
        nk_list_append(&files->open, &oldest->node);
        if (!atomic_exchange_explicit(&oldest->used, false, memory_order_relaxed)) {
            struct nk_file *file = detach_file(files, oldest);
            if (file != NULL) {
                return file;
            }
        }
    }
    return NULL;
}

/* Adds an open file to the list. Requires the latch. */
static void list_file(struct lsm_files *files, struct lsm_open_file *open_file,
                      struct nk_file *file)
{
    atomic_store_explicit(&open_file->listed, true, memory_order_relaxed);
    nk_list_append(&files->open, &open_file->node);
    files->count++;
    atomic_store_explicit(&open_file->used, true, memory_order_relaxed);
    atomic_store_explicit(&open_file->file, file, memory_order_seq_cst);
}

bool lsm_files_close_one(struct lsm_files *files)
{
    if (!try_latch(files)) {
        return false;
    }
    struct nk_file *file = evict_file(files);
    unlatch(files);
    bool closed = file != NULL;
    nk_fs_close(files->fs, &file);
    return closed;
}

/* ---- Removal ---- */

/* Unlinks and returns the entries that are waiting to be removed. Requires the latch. */
static struct nk_mpsc_node *take_removed(struct lsm_files *files)
{
    struct nk_mpsc_node *removed = nk_mpsc_take_all(&files->removed);
    for (struct nk_mpsc_node *node = removed; node != NULL; node = node->next) {
        struct lsm_open_file *open_file = NK_CONTAINER_OF(node, struct lsm_open_file, removed_node);

        /* The entry is already unlinked if its file has been evicted. */
        if (nk_list_linked(&open_file->node)) {
            nk_list_remove(&open_file->node);
            files->count--;
        }
    }
    return removed;
}

static void free_open_file(struct lsm_files *files, struct lsm_open_file *open_file)
{
    struct nk_file *file = atomic_load_explicit(&open_file->file, memory_order_relaxed);
    NK_ASSERT(atomic_load_explicit(&open_file->pins, memory_order_relaxed) == 0);
    nk_fs_close(files->fs, &file);
    nk_free(open_file);
}

static void free_removed(struct lsm_files *files, struct nk_mpsc_node *node)
{
    while (node != NULL) {
        struct lsm_open_file *open_file = NK_CONTAINER_OF(node, struct lsm_open_file, removed_node);
        node = node->next;
        free_open_file(files, open_file);
    }
}

void lsm_files_remove(struct lsm_files *files, struct lsm_open_file **open_file)
{
    struct lsm_open_file *removed = *open_file;
    *open_file = NULL;
    if (!atomic_load_explicit(&removed->listed, memory_order_acquire)) {
        /* The file was never opened or has been evicted, so no other thread can access the
         * entry. */
        free_open_file(files, removed);
        return;
    }
    (void)nk_mpsc_push(&files->removed, &removed->removed_node);
    if (try_latch(files)) {
        struct nk_mpsc_node *all = take_removed(files);
        unlatch(files);
        free_removed(files, all);
    }
}

void lsm_files_deinit(struct lsm_files *files)
{
    free_removed(files, take_removed(files));
    NK_ASSERT(files->count == 0);
}

/* ---- Opening ---- */

struct nk_file *lsm_files_add(struct lsm_files *files, struct lsm_open_file *open_file,
                              struct nk_file **file)
{
    struct nk_file *closed[EVICTIONS_MAX];
    size_t closed_count = 0;
    if (!try_latch(files)) {
        return NULL;
    }
    struct nk_mpsc_node *removed = take_removed(files);
    atomic_fetch_add_explicit(&open_file->pins, 1, memory_order_seq_cst);
    struct nk_file *present = atomic_load_explicit(&open_file->file, memory_order_relaxed);
    if (present == NULL) {
        while (files->count >= files->count_max && closed_count < EVICTIONS_MAX &&
               (closed[closed_count] = evict_file(files)) != NULL) {
            closed_count++;
        }
        list_file(files, open_file, *file);
        present = *file;
        *file = NULL;
    }
    unlatch(files);
    free_removed(files, removed);

    /* Close our duplicate if another thread added the file first. */
    nk_fs_close(files->fs, file);
    for (size_t i = 0; i < closed_count; i++) {
        nk_fs_close(files->fs, &closed[i]);
    }
    return present;
}
