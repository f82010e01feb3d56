/* Implements the file system interface and fault injection. fs_tree.c stores the directory tree,
 * and fs_data.c stores file contents. */

#include "tests/sim/env/fs.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

#include "tests/sim/env/fs_tree.h"

#define PATH_BYTES_MAX 256

struct nk_file {
    struct sim_fs *fs;
    struct sim_inode *node;
    bool writable;

    /* The file system's incarnation when the file was opened. The handle is invalid in later
     * incarnations. */
    uint64_t incarnation;
};

struct sim_fs {
    struct sim_tree tree;
    struct nk_prng prng;
    uint64_t incarnation;
    size_t open_count;
    uint64_t space_limit;
    uint64_t foreign_bytes;
    uint64_t operations;

    /* The number of the operation that will fail, or 0. */
    uint64_t fail_operation;
    enum nk_err fail_err;
    bool descriptors_exhausted;

    /* The number of the last operation before the power cut, or UINT64_MAX if no power cut is
     * scheduled. */
    uint64_t power_cut_operation;

    /* Set if the next operation is in progress when the power fails. */
    bool interrupts_operation;

    /* Set while the interrupted operation is being executed. */
    bool interrupted;

    /* The number of operations that have failed because of the power cut. */
    uint64_t power_failures;
    uint64_t io_faults;
    uint64_t space_faults;
    uint64_t free_bytes_min;
};

/* ---- Fault injection ---- */

/* The resources that an operation needs. */
enum {
    NEEDS_NOTHING = 0,
    NEEDS_SPACE = 1 << 0,
    /* The operation needs a free file descriptor. */
    NEEDS_DESCRIPTOR = 1 << 1,
};

static bool can_fail(enum nk_err err, unsigned needs)
{
    return err == NK_NO_SPACE ? (needs & NEEDS_SPACE) != 0
           : err == NK_BUSY   ? (needs & NEEDS_DESCRIPTOR) != 0
                              : true;
}

/* Counts an operation and returns the error that it must fail with, or NK_OK. */
static enum nk_err begin_operation(struct sim_fs *fs, unsigned needs)
{
    enum nk_err err = NK_OK;
    fs->interrupted = false;
    if (fs->operations >= fs->power_cut_operation) {
        err = NK_IO;
        fs->interrupted = fs->interrupts_operation;
        fs->interrupts_operation = false;
        fs->power_failures++;
    } else {
        fs->operations++;
        if (fs->operations == fs->fail_operation && can_fail(fs->fail_err, needs)) {
            err = fs->fail_err;
        } else if (fs->descriptors_exhausted && (needs & NEEDS_DESCRIPTOR) != 0) {
            err = NK_BUSY;
        }
    }
    fs->io_faults += err == NK_IO;
    fs->space_faults += err == NK_NO_SPACE;
    return err;
}

static enum nk_err begin_file_operation(struct nk_file *file, unsigned needs)
{
    return file->incarnation == file->fs->incarnation ? begin_operation(file->fs, needs) : NK_IO;
}

static bool has_power(const struct sim_fs *fs)
{
    return fs->operations < fs->power_cut_operation;
}

/* Returns whether a failing operation may still take effect, completely or in part. */
static bool reaches_disk(const struct sim_fs *fs)
{
    return has_power(fs) || fs->interrupted;
}

/* Decides whether an operation takes effect. An operation may take effect even if it fails with
 * NK_IO. */
static bool takes_effect(struct sim_fs *fs, enum nk_err fault)
{
    return fault == NK_OK ||
           (fault == NK_IO && reaches_disk(fs) && nk_prng_chance(&fs->prng, 500000));
}

static uint64_t space_used(const struct sim_fs *fs)
{
    uint64_t used = 0;
    NK_LIST_FOR_EACH (const struct sim_inode, node, &fs->tree.nodes, link) {
        if (node->link_count > 0 || node->open_count > 0) {
            used += node->data.size;
        }
    }
    return used;
}

static bool has_space_for(const struct sim_fs *fs, const struct sim_inode *node, uint64_t size)
{
    if (fs->space_limit == UINT64_MAX || size <= node->data.size) {
        return true;
    }
    uint64_t used = space_used(fs);
    return used <= fs->space_limit && size - node->data.size <= fs->space_limit - used;
}

static void record_free_space(struct sim_fs *fs)
{
    if (fs->space_limit != UINT64_MAX) {
        uint64_t free_bytes = fs->space_limit - nk_min_u64(space_used(fs), fs->space_limit);
        fs->free_bytes_min = nk_min_u64(fs->free_bytes_min, free_bytes);
    }
}

/* ---- File system interface ---- */

static enum nk_err fs_open(void *ctx, const char *name, enum nk_fs_open mode,
                           struct nk_file **out_file)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(
        fs, NEEDS_DESCRIPTOR | (mode == NK_FS_CREATE ? NEEDS_SPACE : NEEDS_NOTHING));
    struct nk_bytes last;
    struct sim_inode *directory = sim_tree_find_parent(&fs->tree, name, &last);
    if (directory == NULL) {
        return fault != NK_OK ? fault : NK_NOT_FOUND;
    }
    struct sim_inode *node = nk_map_get(&directory->live, last);
    if (mode == NK_FS_CREATE && node == NULL && takes_effect(fs, fault)) {
        node = sim_inode_new(&fs->tree, false);
        sim_tree_change(&fs->tree, node, NULL, last, directory, last);
    } else if (mode == NK_FS_CREATE && fault == NK_OK) {
        return NK_CONFLICT;
    }
    if (fault != NK_OK) {
        return fault;
    }
    if (node == NULL || node->directory) {
        return NK_NOT_FOUND;
    }
    struct nk_file *file = nk_alloc(sizeof *file);
    file->fs = fs;
    file->node = node;
    file->writable = mode != NK_FS_READ;
    file->incarnation = fs->incarnation;
    node->references++;
    node->open_count++;
    fs->open_count++;
    *out_file = file;
    return NK_OK;
}

static void fs_close(void *ctx, struct nk_file **file)
{
    struct sim_fs *fs = ctx;
    if (*file == NULL) {
        return;
    }
    NK_ASSERT((*file)->fs == fs);
    fs->open_count--;
    (*file)->node->open_count--;
    sim_inode_release((*file)->node);
    nk_free(*file);
    *file = NULL;
}

static enum nk_err fs_pread(void *, struct nk_file *file, uint64_t offset, void *out_data,
                            size_t size, size_t *out_read)
{
    enum nk_err fault = begin_file_operation(file, NEEDS_NOTHING);
    if (fault != NK_OK) {
        return fault;
    }
    const struct sim_data *data = &file->node->data;
    *out_read = offset < data->size ? nk_min_size(size, data->size - (size_t)offset) : 0;
    if (*out_read > 0) {
        memcpy(out_data, data->bytes + offset, *out_read);
    }
    return NK_OK;
}

static enum nk_err fs_pwrite(void *ctx, struct nk_file *file, uint64_t offset,
                             struct nk_bytes bytes)
{
    struct sim_fs *fs = ctx;
    NK_ASSERT(file->writable);
    enum nk_err fault = begin_file_operation(file, NEEDS_SPACE);
    if (fault == NK_OK && !has_space_for(fs, file->node, offset + bytes.size)) {
        fault = NK_NO_SPACE;
        fs->space_faults++;
    }
    if (fault == NK_OK) {
        sim_data_write(&file->node->data, offset, bytes);
        record_free_space(fs);
    } else if (file->incarnation == fs->incarnation && reaches_disk(fs) &&
               has_space_for(fs, file->node, offset + bytes.size)) {
        sim_data_write_partially(&file->node->data, offset, bytes, &fs->prng);
    }
    return fault;
}

static enum nk_err fs_size(void *, struct nk_file *file, uint64_t *out_size)
{
    enum nk_err fault = begin_file_operation(file, NEEDS_NOTHING);
    if (fault == NK_OK) {
        *out_size = file->node->data.size;
    }
    return fault;
}

static enum nk_err fs_truncate(void *ctx, struct nk_file *file, uint64_t size)
{
    struct sim_fs *fs = ctx;
    NK_ASSERT(file->writable);
    enum nk_err fault =
        begin_file_operation(file, size > file->node->data.size ? NEEDS_SPACE : NEEDS_NOTHING);
    if (fault == NK_OK && !has_space_for(fs, file->node, size)) {
        fault = NK_NO_SPACE;
        fs->space_faults++;
    }
    if (file->incarnation == fs->incarnation && takes_effect(fs, fault)) {
        sim_data_resize(&file->node->data, size);
    }
    return fault;
}

static enum nk_err fs_sync(void *ctx, struct nk_file *file)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_file_operation(file, NEEDS_NOTHING);
    if (fault == NK_OK) {
        sim_data_sync(&file->node->data);
    } else if (file->incarnation == fs->incarnation && reaches_disk(fs)) {
        sim_data_sync_partially(&file->node->data, &fs->prng);
    }
    return fault;
}

static enum nk_err fs_rename(void *ctx, const char *from, const char *to)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(fs, NEEDS_SPACE);
    struct nk_bytes from_last;
    struct nk_bytes to_last;
    struct sim_inode *from_directory = sim_tree_find_parent(&fs->tree, from, &from_last);
    struct sim_inode *to_directory = sim_tree_find_parent(&fs->tree, to, &to_last);
    struct sim_inode *node =
        from_directory == NULL ? NULL : nk_map_get(&from_directory->live, from_last);
    if (node == NULL || to_directory == NULL) {
        return fault != NK_OK ? fault : NK_NOT_FOUND;
    }
    struct sim_inode *existing = nk_map_get(&to_directory->live, to_last);
    bool into_own_subtree = strncmp(from, to, strlen(from)) == 0 && to[strlen(from)] == '/';
    if (into_own_subtree ||
        (existing != NULL && existing != node && (existing->directory || node->directory))) {
        return fault != NK_OK ? fault : NK_CONFLICT;
    }
    if (existing != node && takes_effect(fs, fault)) {
        sim_tree_change(&fs->tree, node, from_directory, from_last, to_directory, to_last);
    }
    return fault;
}

static enum nk_err fs_link(void *ctx, const char *from, const char *to)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(fs, NEEDS_SPACE);
    struct nk_bytes last;
    struct sim_inode *node = sim_tree_find(&fs->tree, from);
    struct sim_inode *directory = sim_tree_find_parent(&fs->tree, to, &last);
    if (node == NULL || node->directory || directory == NULL) {
        return fault != NK_OK ? fault : NK_NOT_FOUND;
    }
    if (nk_map_get(&directory->live, last) != NULL) {
        return fault != NK_OK ? fault : NK_CONFLICT;
    }
    if (takes_effect(fs, fault)) {
        sim_tree_change(&fs->tree, node, NULL, last, directory, last);
    }
    return fault;
}

static enum nk_err fs_remove(void *ctx, const char *name)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(fs, NEEDS_NOTHING);
    struct nk_bytes last;
    struct sim_inode *directory = sim_tree_find_parent(&fs->tree, name, &last);
    struct sim_inode *node = directory == NULL ? NULL : nk_map_get(&directory->live, last);
    if (node == NULL) {
        return fault != NK_OK ? fault : NK_NOT_FOUND;
    }
    if (node->live.count > 0) {
        return fault != NK_OK ? fault : NK_CONFLICT;
    }
    if (takes_effect(fs, fault)) {
        sim_tree_change(&fs->tree, node, directory, last, NULL, last);
    }
    return fault;
}

static enum nk_err fs_mkdir(void *ctx, const char *name)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(fs, NEEDS_SPACE);
    struct nk_bytes last;
    struct sim_inode *directory = sim_tree_find_parent(&fs->tree, name, &last);
    if (directory == NULL) {
        return fault != NK_OK ? fault : NK_NOT_FOUND;
    }
    if (nk_map_get(&directory->live, last) != NULL) {
        return fault != NK_OK ? fault : NK_CONFLICT;
    }
    if (takes_effect(fs, fault)) {
        sim_tree_change(&fs->tree, sim_inode_new(&fs->tree, true), NULL, last, directory, last);
    }
    return fault;
}

static enum nk_err fs_sync_dir(void *ctx, const char *name)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(fs, NEEDS_DESCRIPTOR);
    struct sim_inode *directory = sim_tree_find(&fs->tree, name);
    if (directory == NULL || !directory->directory) {
        return fault != NK_OK ? fault : NK_NOT_FOUND;
    }
    if (fault == NK_OK) {
        sim_tree_sync(&fs->tree, directory, SIZE_MAX);
    } else if (fault != NK_BUSY && reaches_disk(fs)) {
        sim_tree_sync(&fs->tree, directory,
                      (size_t)nk_prng_below(&fs->prng, fs->tree.change_count + 1));
    }
    return fault;
}

static enum nk_err fs_list(void *ctx, const char *name,
                           void (*visit)(void *visitor, const char *name), void *visitor)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(fs, NEEDS_DESCRIPTOR);
    if (fault != NK_OK) {
        return fault;
    }
    struct sim_inode *directory = sim_tree_find(&fs->tree, name);
    if (directory == NULL || !directory->directory) {
        return NK_NOT_FOUND;
    }
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&directory->live, &position); entry != NULL;
         entry = nk_map_next(&directory->live, &position)) {
        char *text = sim_name_to_string(nk_bytes_of(entry->key, entry->key_size));
        visit(visitor, text);
        nk_free(text);
    }
    return NK_OK;
}

static enum nk_err fs_space(void *ctx, uint64_t *out_free, uint64_t *out_total)
{
    struct sim_fs *fs = ctx;
    enum nk_err fault = begin_operation(fs, NEEDS_NOTHING);
    if (fault != NK_OK) {
        return fault;
    }
    uint64_t used = space_used(fs);
    *out_total = fs->space_limit + fs->foreign_bytes;
    *out_free = used < fs->space_limit ? fs->space_limit - used : 0;
    return NK_OK;
}

static const struct nk_fs_ops sim_fs_ops = {
    .open = fs_open,
    .close = fs_close,
    .pread = fs_pread,
    .pwrite = fs_pwrite,
    .size = fs_size,
    .truncate = fs_truncate,
    .sync = fs_sync,
    .rename = fs_rename,
    .link = fs_link,
    .remove = fs_remove,
    .mkdir = fs_mkdir,
    .sync_dir = fs_sync_dir,
    .list = fs_list,
    .space = fs_space,
};

/* ---- Test interface ---- */

struct sim_fs *sim_fs_new(uint64_t seed)
{
    struct sim_fs *fs = nk_alloc_zero(1, sizeof *fs);
    sim_tree_init(&fs->tree);
    nk_prng_init(&fs->prng, seed);
    fs->space_limit = UINT64_MAX;
    fs->free_bytes_min = UINT64_MAX;
    fs->power_cut_operation = UINT64_MAX;
    return fs;
}

void sim_fs_free(struct sim_fs **fs)
{
    if (fs == NULL || *fs == NULL) {
        return;
    }
    NK_ASSERT((*fs)->open_count == 0);
    sim_tree_deinit(&(*fs)->tree);
    nk_free(*fs);
    *fs = NULL;
}

struct nk_fs sim_fs_handle(struct sim_fs *fs)
{
    struct nk_fs handle = {&sim_fs_ops, fs};
    return handle;
}

void sim_fs_kill(struct sim_fs *fs)
{
    fs->incarnation++;
    fs->fail_operation = 0;
    fs->power_cut_operation = UINT64_MAX;
    fs->power_failures = 0;
}

void sim_fs_crash(struct sim_fs *fs, struct nk_prng *prng)
{
    sim_fs_kill(fs);
    sim_tree_crash(&fs->tree, prng);
    NK_LIST_FOR_EACH (struct sim_inode, node, &fs->tree.nodes, link) {
        sim_data_crash(&node->data, prng);
    }
}

uint64_t sim_fs_operations(const struct sim_fs *fs)
{
    return fs->operations;
}

void sim_fs_fail_at(struct sim_fs *fs, uint64_t operation, enum nk_err err)
{
    NK_ASSERT(err == NK_IO || nk_err_is_shortage(err));
    fs->fail_operation = operation > 0 ? fs->operations + operation : 0;
    fs->fail_err = err;
}

void sim_fs_exhaust_descriptors(struct sim_fs *fs, bool exhausted)
{
    fs->descriptors_exhausted = exhausted;
}

bool sim_fs_descriptors_exhausted(const struct sim_fs *fs)
{
    return fs->descriptors_exhausted;
}

void sim_fs_cut_power_after(struct sim_fs *fs, uint64_t operations)
{
    fs->power_cut_operation = fs->operations + operations;
    fs->interrupts_operation = operations > 0;
    fs->power_failures = 0;
}

bool sim_fs_power_cut_reached(const struct sim_fs *fs)
{
    return fs->power_failures > 0;
}

uint64_t sim_fs_io_faults(const struct sim_fs *fs)
{
    return fs->io_faults;
}

uint64_t sim_fs_space_faults(const struct sim_fs *fs)
{
    return fs->space_faults;
}

size_t sim_fs_open_files(const struct sim_fs *fs)
{
    return fs->open_count;
}

uint64_t sim_fs_used_bytes(const struct sim_fs *fs)
{
    return space_used(fs);
}

uint64_t sim_fs_take_free_bytes_min(struct sim_fs *fs)
{
    record_free_space(fs);
    uint64_t bytes = fs->free_bytes_min;
    fs->free_bytes_min = UINT64_MAX;
    return bytes;
}

void sim_fs_limit_space(struct sim_fs *fs, uint64_t bytes)
{
    fs->space_limit = bytes;
}

void sim_fs_set_foreign_bytes(struct sim_fs *fs, uint64_t bytes)
{
    fs->foreign_bytes = bytes;
}

void sim_fs_take_space(struct sim_fs *fs, uint64_t bytes)
{
    NK_ASSERT(bytes <= fs->space_limit);
    fs->space_limit -= bytes;
    fs->foreign_bytes += bytes;
}

void sim_fs_add_space(struct sim_fs *fs, uint64_t bytes)
{
    fs->space_limit += bytes < UINT64_MAX - fs->space_limit ? bytes : 0;
    fs->foreign_bytes -= bytes < fs->foreign_bytes ? bytes : fs->foreign_bytes;
}

bool sim_fs_exists(const struct sim_fs *fs, const char *name)
{
    return sim_tree_find(&fs->tree, name) != NULL;
}

void sim_fs_read(const struct sim_fs *fs, const char *name, struct nk_buf *out_contents)
{
    const struct sim_inode *node = sim_tree_find(&fs->tree, name);
    NK_ASSERT(node != NULL);
    NK_ASSERT(!node->directory);
    nk_buf_clear(out_contents);
    nk_buf_append(out_contents, nk_bytes_of(node->data.bytes, node->data.size));
}

static int compare_entries(const void *a, const void *b)
{
    const struct nk_map_entry *const *left = a;
    const struct nk_map_entry *const *right = b;
    return nk_bytes_compare(nk_bytes_of((*left)->key, (*left)->key_size),
                            nk_bytes_of((*right)->key, (*right)->key_size));
}

void sim_fs_list(const struct sim_fs *fs, const char *directory, struct nk_buf *out_names)
{
    const struct sim_inode *node = sim_tree_find(&fs->tree, directory);
    NK_ASSERT(node != NULL);
    NK_ASSERT(node->directory);
    struct nk_map_entry **entries = nk_alloc_zero(node->live.count, sizeof entries[0]);
    size_t count = 0;
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&node->live, &position); entry != NULL;
         entry = nk_map_next(&node->live, &position)) {
        entries[count++] = entry;
    }
    qsort(entries, count, sizeof entries[0], compare_entries);
    nk_buf_clear(out_names);
    for (size_t i = 0; i < count; i++) {
        nk_buf_append(out_names, nk_bytes_of(entries[i]->key, entries[i]->key_size));
        nk_buf_append_u8(out_names, '\n');
    }
    nk_free(entries);
}

static void make_directory(struct sim_fs *fs, const char *path)
{
    struct nk_bytes last;
    struct sim_inode *parent = sim_tree_find_parent(&fs->tree, path, &last);
    sim_tree_change(&fs->tree, sim_inode_new(&fs->tree, true), NULL, last, parent, last);
    sim_tree_sync(&fs->tree, parent, SIZE_MAX);
}

void sim_fs_put(struct sim_fs *fs, const char *name, struct nk_bytes contents)
{
    char *path = nk_strdup(name);
    for (char *slash = strchr(path, '/'); slash != NULL; slash = strchr(slash + 1, '/')) {
        *slash = '\0';
        if (sim_tree_find(&fs->tree, path) == NULL) {
            make_directory(fs, path);
        }
        *slash = '/';
    }
    nk_free(path);
    struct nk_bytes last;
    struct sim_inode *directory = sim_tree_find_parent(&fs->tree, name, &last);
    struct sim_inode *node = sim_inode_new(&fs->tree, false);
    sim_data_write(&node->data, 0, contents);
    sim_data_sync(&node->data);
    sim_tree_change(&fs->tree, node, NULL, last, directory, last);
    sim_tree_sync(&fs->tree, directory, SIZE_MAX);
}

/* Copies the entries of one directory, and appends the paths of its subdirectories to `pending`,
 * each followed by a NUL. */
static void copy_directory(const struct sim_fs *fs, const char *directory, struct sim_fs *copy,
                           struct nk_buf *pending)
{
    struct nk_buf names = {0};
    sim_fs_list(fs, directory, &names);
    nk_buf_append_u8(&names, '\0');
    for (char *name = (char *)names.data, *end; (end = strchr(name, '\n')) != NULL;
         name = end + 1) {
        *end = '\0';
        char path[PATH_BYTES_MAX];
        int size =
            snprintf(path, sizeof path, "%s%s%s", directory, directory[0] != '\0' ? "/" : "", name);
        NK_ASSERT(size > 0 && (size_t)size < sizeof path);
        const struct sim_inode *node = sim_tree_find(&fs->tree, path);
        if (node->directory) {
            make_directory(copy, path);
            nk_buf_append(pending, nk_bytes_of(path, (size_t)size + 1));
        } else {
            sim_fs_put(copy, path, nk_bytes_of(node->data.bytes, node->data.size));
        }
    }
    nk_buf_deinit(&names);
}

struct sim_fs *sim_fs_copy(const struct sim_fs *fs, uint64_t seed)
{
    struct sim_fs *copy = sim_fs_new(seed);
    struct nk_buf pending = {0};
    nk_buf_append_u8(&pending, '\0');
    for (size_t at = 0; at < pending.size;) {
        char directory[PATH_BYTES_MAX];
        at += (size_t)snprintf(directory, sizeof directory, "%s", (const char *)pending.data + at) +
              1;
        copy_directory(fs, directory, copy, &pending);
    }
    nk_buf_deinit(&pending);
    return copy;
}

void sim_fs_remove(struct sim_fs *fs, const char *name)
{
    struct nk_bytes last;
    struct sim_inode *directory = sim_tree_find_parent(&fs->tree, name, &last);
    sim_tree_change(&fs->tree, sim_tree_find(&fs->tree, name), directory, last, NULL, last);
    sim_tree_sync(&fs->tree, directory, SIZE_MAX);
}

void sim_fs_flip_bits(struct sim_fs *fs, const char *name, uint64_t offset, uint8_t mask)
{
    struct sim_inode *node = sim_tree_find(&fs->tree, name);
    NK_ASSERT(node != NULL);
    sim_data_flip(&node->data, offset, mask);
}

uint64_t sim_fs_every_nth_failure(const struct sim_fs_scenario *scenario, enum sim_fs_fault fault,
                                  uint64_t seed)
{
    for (uint64_t n = 1;; n++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed + n);
        struct sim_fs *fs = sim_fs_new(nk_prng_next(&prng));
        if (fault == SIM_FS_FAULT_POWER_CUT) {
            sim_fs_cut_power_after(fs, n - 1);
        } else {
            sim_fs_fail_at(fs, n,
                           fault == SIM_FS_FAULT_IO         ? NK_IO
                           : fault == SIM_FS_FAULT_NO_SPACE ? NK_NO_SPACE
                                                            : NK_BUSY);
        }
        scenario->run(scenario->ctx, fs);
        bool injected = fs->operations >= n || !has_power(fs);
        if (fault == SIM_FS_FAULT_POWER_CUT || nk_prng_chance(&prng, 500000)) {
            sim_fs_crash(fs, &prng);
        } else {
            sim_fs_kill(fs);
        }
        scenario->check(scenario->ctx, fs);
        sim_fs_free(&fs);
        if (!injected) {
            return n;
        }
    }
}
