#pragma once

/* The directory tree of the simulated file system, both as callers see it and as it may be after a
 * power loss. This header is private to the simulated file system.
 *
 * A directory has two maps. `live` holds the current entries, and `durable` holds the entries that
 * survive a crash. Each change is applied to `live` and queued in `changes` until a sync or a crash
 * applies it to `durable`. Any ordered subset of the changes can be applied, because a removal
 * affects only the inode that it originally removed. The two maps are equal unless a pending change
 * involves the directory. */

#include "common/base/list.h"
#include "common/base/map.h"
#include "common/base/units.h"

#include "tests/sim/env/fs_data.h"

struct sim_inode {
    /* Links the inode into sim_tree.nodes. */
    struct nk_list link;

    /* The number of directory entries, pending changes and open files that refer to the inode. */
    size_t references;

    /* The number of entries in `live` maps. */
    size_t link_count;
    size_t open_count;
    bool directory;

    /* A temporary flag that is set on a directory while the pending changes are scanned. */
    bool marked;

    /* The contents of a regular file. */
    struct sim_data data;

    /* The entries of a directory, which map names to inodes and hold references. */
    struct nk_map live;
    struct nk_map durable;
};

/* A pending change, expressed as a rename. A create, link or mkdir has no source, and a remove has
 * no destination. */
struct sim_change {
    struct sim_inode *from_directory;
    char *from;
    struct sim_inode *to_directory;
    char *to;
    struct sim_inode *node;

    /* Set during a sync if the change is to become durable. */
    bool covered_by_sync;
};

struct sim_tree {
    /* All inodes in order of creation. */
    struct nk_list nodes;
    struct sim_inode *root;

    /* The pending changes, oldest first. */
    struct sim_change *changes;
    size_t change_count;
    size_t change_capacity;
};

static inline struct sim_inode *sim_inode_of(struct nk_list *link)
{
    return NK_CONTAINER_OF(link, struct sim_inode, link);
}

void sim_tree_init(struct sim_tree *tree);
void sim_tree_deinit(struct sim_tree *tree);

/* Creates an inode without references. The caller must link it into a directory. */
struct sim_inode *sim_inode_new(struct sim_tree *tree, bool directory);

/* Drops one reference and frees the inode if it was the last one. */
void sim_inode_release(struct sim_inode *node);

/* Returns the parent directory of `path` and stores the last component in *out_last. Returns NULL
 * if a parent does not exist. The path must be well formed. */
struct sim_inode *sim_tree_find_parent(const struct sim_tree *tree, const char *path,
                                       struct nk_bytes *out_last);

/* Returns the inode at `path`, or NULL. The empty path is the root directory. */
struct sim_inode *sim_tree_find(const struct sim_tree *tree, const char *path);

/* Applies a change to the live maps and queues it for the durable maps. Either directory may be
 * NULL. */
void sim_tree_change(struct sim_tree *tree, struct sim_inode *node,
                     struct sim_inode *from_directory, struct nk_bytes from,
                     struct sim_inode *to_directory, struct nk_bytes to);

/* Makes the pending changes that a sync of `directory` covers durable, in order, and stops after
 * `count_max` changes. The other changes remain pending. */
void sim_tree_sync(struct sim_tree *tree, struct sim_inode *directory, size_t count_max);

/* Simulates a power loss. File contents are not affected. */
void sim_tree_crash(struct sim_tree *tree, struct nk_prng *prng);

/* Returns a NUL-terminated copy of `name`, which the caller frees. */
char *sim_name_to_string(struct nk_bytes name);
