#pragma once

/* A cache of open table files, shared by all databases of an engine. A file is opened when it is
 * first read, and closed when more than `count_max` files would be open.
 *
 * All functions are thread-safe and never wait for another thread. If the cache is contended, the
 * caller uses its file without caching it. */

#include <stdatomic.h>

#include "common/base/list.h"
#include "common/base/mpsc.h"
#include "common/env/fs.h"

struct lsm_files {
    const struct nk_fs *fs;
    size_t count_max;

    /* Entries that are waiting to be removed by the next thread that acquires the latch. */
    struct nk_mpsc removed;

    /* Protects the fields below. */
    atomic_flag latch;

    /* The open files in CLOCK order. The front of the list is the position of the clock hand. */
    struct nk_list open;
    size_t count;
};

/* The cache entry for one table's file. */
struct lsm_open_file {
    /* NULL while the file is closed. */
    _Atomic(struct nk_file *) file;

    /* The number of readers. A pinned file is never closed. */
    _Atomic uint32_t pins;

    /* The CLOCK reference bit. */
    _Atomic bool used;

    /* Set while the entry is in the list, where other threads can access it. */
    _Atomic bool listed;

    /* A node in files->open, protected by the latch. */
    struct nk_list node;
    struct nk_mpsc_node removed_node;
};

void lsm_files_init(struct lsm_files *files, const struct nk_fs *fs, size_t count_max);

/* Destroys the cache. All entries must have been removed. */
void lsm_files_deinit(struct lsm_files *files);

/* Creates an entry whose file is closed. */
struct lsm_open_file *lsm_open_file_new(void);

/* Pins and returns the file, or returns NULL if it is closed. After a successful call, the caller
 * must call lsm_open_file_unpin. */
struct nk_file *lsm_open_file_pin(struct lsm_open_file *open_file);
void lsm_open_file_unpin(struct lsm_open_file *open_file);

/* Adds a newly opened file to the cache, evicting other files if necessary, and returns the pinned
 * file. If another thread has already added the same file, *file is closed and the cached file is
 * returned. If the cache is contended, returns NULL and the caller retains ownership of *file. */
struct nk_file *lsm_files_add(struct lsm_files *files, struct lsm_open_file *open_file,
                              struct nk_file **file);

/* Closes one unused file to free a descriptor after NK_BUSY. Returns false if all files are pinned
 * or the cache is contended. */
bool lsm_files_close_one(struct lsm_files *files);

/* Closes and frees an entry, which must not be pinned, and sets *open_file to NULL. If the cache is
 * contended, the work is deferred to a later call. */
void lsm_files_remove(struct lsm_files *files, struct lsm_open_file **open_file);
