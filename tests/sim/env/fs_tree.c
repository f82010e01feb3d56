#include "tests/sim/env/fs_tree.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* ---- Inodes ---- */

struct sim_inode *sim_inode_new(struct sim_tree *tree, bool directory)
{
    struct sim_inode *node = nk_alloc_zero(1, sizeof *node);
    nk_list_init(&node->link);
    nk_list_append(&tree->nodes, &node->link);
    node->directory = directory;
    sim_data_init(&node->data);
    nk_map_init(&node->live);
    nk_map_init(&node->durable);
    return node;
}

static void free_inode(struct sim_inode *node)
{
    nk_list_remove(&node->link);
    sim_data_deinit(&node->data);
    nk_map_deinit(&node->live);
    nk_map_deinit(&node->durable);
    nk_free(node);
}

static void drop_reference(struct sim_inode *node, struct nk_list *unreferenced)
{
    NK_ASSERT(node->references > 0);
    node->references--;
    if (node->references == 0) {
        nk_list_remove(&node->link);
        nk_list_append(unreferenced, &node->link);
    }
}

void sim_inode_release(struct sim_inode *node)
{
    struct nk_list unreferenced;
    nk_list_init(&unreferenced);
    drop_reference(node, &unreferenced);
    while (!nk_list_empty(&unreferenced)) {
        struct sim_inode *victim = sim_inode_of(unreferenced.next);
        size_t position = 0;
        for (struct nk_map_entry *entry = nk_map_next(&victim->live, &position); entry != NULL;
             entry = nk_map_next(&victim->live, &position)) {
            ((struct sim_inode *)entry->value)->link_count--;
            drop_reference(entry->value, &unreferenced);
        }
        position = 0;
        for (struct nk_map_entry *entry = nk_map_next(&victim->durable, &position); entry != NULL;
             entry = nk_map_next(&victim->durable, &position)) {
            drop_reference(entry->value, &unreferenced);
        }
        free_inode(victim);
    }
}

static void live_put(struct sim_inode *directory, struct nk_bytes name, struct sim_inode *node)
{
    node->references++;
    node->link_count++;
    struct sim_inode *replaced = nk_map_put(&directory->live, name, node);
    if (replaced != NULL) {
        replaced->link_count--;
        sim_inode_release(replaced);
    }
}

static void live_remove(struct sim_inode *directory, struct nk_bytes name)
{
    struct sim_inode *replaced = nk_map_remove(&directory->live, name);
    NK_ASSERT(replaced != NULL);
    replaced->link_count--;
    sim_inode_release(replaced);
}

void sim_tree_init(struct sim_tree *tree)
{
    memset(tree, 0, sizeof *tree);
    nk_list_init(&tree->nodes);
    tree->root = sim_inode_new(tree, true);
    tree->root->references = 1;
}

void sim_tree_deinit(struct sim_tree *tree)
{
    for (size_t i = 0; i < tree->change_count; i++) {
        nk_free(tree->changes[i].from);
        nk_free(tree->changes[i].to);
    }
    nk_free(tree->changes);
    while (!nk_list_empty(&tree->nodes)) {
        free_inode(sim_inode_of(tree->nodes.next));
    }
}

/* ---- Paths ---- */

struct sim_inode *sim_tree_find_parent(const struct sim_tree *tree, const char *path,
                                       struct nk_bytes *out_last)
{
    struct sim_inode *directory = tree->root;
    const char *part = path;
    for (;;) {
        const char *slash = strchr(part, '/');
        struct nk_bytes name =
            nk_bytes_of(part, slash != NULL ? (size_t)(slash - part) : strlen(part));
        NK_ASSERT(name.size > 0);
        NK_ASSERT(part[0] != '.' || (name.size > 1 && part[1] != '.'));
        if (slash == NULL) {
            *out_last = name;
            return directory;
        }
        directory = nk_map_get(&directory->live, name);
        if (directory == NULL || !directory->directory) {
            return NULL;
        }
        part = slash + 1;
    }
}

struct sim_inode *sim_tree_find(const struct sim_tree *tree, const char *path)
{
    if (path[0] == '\0') {
        return tree->root;
    }
    struct nk_bytes name;
    struct sim_inode *directory = sim_tree_find_parent(tree, path, &name);
    return directory == NULL ? NULL : nk_map_get(&directory->live, name);
}

/* ---- Directory changes ---- */

char *sim_name_to_string(struct nk_bytes name)
{
    char *text = nk_alloc(name.size + 1);
    memcpy(text, name.data, name.size);
    text[name.size] = '\0';
    return text;
}

void sim_tree_change(struct sim_tree *tree, struct sim_inode *node,
                     struct sim_inode *from_directory, struct nk_bytes from,
                     struct sim_inode *to_directory, struct nk_bytes to)
{
    tree->changes =
        nk_grow(tree->changes, tree->change_count, &tree->change_capacity, sizeof tree->changes[0]);
    struct sim_change *change = &tree->changes[tree->change_count++];
    memset(change, 0, sizeof *change);
    change->node = node;
    node->references++;
    if (from_directory != NULL) {
        change->from_directory = from_directory;
        change->from = sim_name_to_string(from);
        from_directory->references++;
        live_remove(from_directory, from);
    }
    if (to_directory != NULL) {
        change->to_directory = to_directory;
        change->to = sim_name_to_string(to);
        to_directory->references++;
        live_put(to_directory, to, node);
    }
}

static void make_durable(const struct sim_change *change)
{
    if (change->from_directory != NULL) {
        struct nk_map *map = &change->from_directory->durable;
        struct nk_bytes name = nk_bytes_of_string(change->from);
        if (nk_map_get(map, name) == change->node) {
            (void)nk_map_remove(map, name);
            sim_inode_release(change->node);
        }
    }
    if (change->to_directory != NULL) {
        change->node->references++;
        struct sim_inode *replaced = nk_map_put(&change->to_directory->durable,
                                                nk_bytes_of_string(change->to), change->node);
        if (replaced != NULL) {
            sim_inode_release(replaced);
        }
    }
}

static void change_deinit(struct sim_change *change)
{
    nk_free(change->from);
    nk_free(change->to);
    if (change->from_directory != NULL) {
        sim_inode_release(change->from_directory);
    }
    if (change->to_directory != NULL) {
        sim_inode_release(change->to_directory);
    }
    sim_inode_release(change->node);
}

static void mark_directories(const struct sim_change *change, bool marked)
{
    if (change->from_directory != NULL) {
        change->from_directory->marked = marked;
    }
    if (change->to_directory != NULL) {
        change->to_directory->marked = marked;
    }
}

/* Marks the changes that a sync of `directory` makes durable. These include the earlier changes in
 * the other directory of a rename, because the rename must not be reordered before them. */
static void mark_synced_changes(struct sim_tree *tree, struct sim_inode *directory)
{
    directory->marked = true;
    for (size_t i = tree->change_count; i-- > 0;) {
        struct sim_change *change = &tree->changes[i];
        struct sim_inode *from = change->from_directory;
        struct sim_inode *to = change->to_directory;
        change->covered_by_sync = (from != NULL && from->marked) || (to != NULL && to->marked);
        if (change->covered_by_sync) {
            mark_directories(change, true);
        }
    }
    for (size_t i = 0; i < tree->change_count; i++) {
        mark_directories(&tree->changes[i], false);
    }
    directory->marked = false;
}

void sim_tree_sync(struct sim_tree *tree, struct sim_inode *directory, size_t count_max)
{
    mark_synced_changes(tree, directory);
    size_t remaining = 0;
    size_t count = 0;
    for (size_t i = 0; i < tree->change_count; i++) {
        struct sim_change *change = &tree->changes[i];
        if (change->covered_by_sync && count < count_max) {
            make_durable(change);
            change_deinit(change);
            count++;
        } else {
            tree->changes[remaining++] = *change;
        }
    }
    tree->change_count = remaining;
}

/* Resets the directory's current entries to its durable entries. */
static void revert_directory(struct sim_inode *directory)
{
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&directory->live, &position); entry != NULL;
         entry = nk_map_next(&directory->live, &position)) {
        ((struct sim_inode *)entry->value)->link_count--;
        sim_inode_release(entry->value);
    }
    nk_map_deinit(&directory->live);
    position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&directory->durable, &position); entry != NULL;
         entry = nk_map_next(&directory->durable, &position)) {
        live_put(directory, nk_bytes_of(entry->key, entry->key_size), entry->value);
    }
}

void sim_tree_crash(struct sim_tree *tree, struct nk_prng *prng)
{
    struct sim_survivors survivors = sim_survivors_draw(tree->change_count, prng);
    for (size_t i = 0; i < tree->change_count; i++) {
        if (sim_survives(&survivors, i, prng)) {
            make_durable(&tree->changes[i]);
        }
    }
    for (size_t i = 0; i < tree->change_count; i++) {
        struct sim_inode *directories[2] = {tree->changes[i].from_directory,
                                            tree->changes[i].to_directory};
        for (size_t j = 0; j < NK_COUNT_OF(directories); j++) {
            if (directories[j] != NULL && !directories[j]->marked) {
                directories[j]->marked = true;
                revert_directory(directories[j]);
            }
        }
    }
    for (size_t i = 0; i < tree->change_count; i++) {
        mark_directories(&tree->changes[i], false);
        change_deinit(&tree->changes[i]);
    }
    tree->change_count = 0;
}
