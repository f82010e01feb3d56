#include "services/shardhost/lifecycle/data_dir.h"

#include "common/base/alloc.h"

static void collect_tree_directory(void *visitor, const char *name)
{
    static const char prefix[] = "shard-";
    struct data_trees *trees = visitor;
    uint64_t id;
    if (strncmp(name, prefix, sizeof prefix - 1) != 0 ||
        !nk_text_parse_u64(nk_bytes_of_string(name + sizeof prefix - 1), &id)) {
        return;
    }
    trees->any = true;
    if (id < trees->shard_count) {
        trees->seen[id] = true;
    }
}

enum nk_err data_dir_list_trees(const struct host *host, struct data_trees *out_trees)
{
    *out_trees = (struct data_trees){
        .shard_count = host->shard_count,
        .seen = nk_alloc_zero(host->shard_count, sizeof *out_trees->seen),
    };
    enum nk_err err =
        nk_fs_list(&host->env->fs, DATA_TREES_DIRECTORY, collect_tree_directory, out_trees);
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static void collect_store_number(void *visitor, const char *name)
{
    uint64_t number;
    if (nk_text_parse_u64(nk_bytes_of_string(name), &number)) {
        nk_buf_append(visitor, nk_bytes_of(&number, sizeof number));
    }
}

enum nk_err data_dir_list_stores(const struct nk_fs *fs, const char *parent,
                                 struct nk_buf *out_numbers)
{
    return nk_fs_list(fs, parent, collect_store_number, out_numbers);
}

/* Checks whether the data directory contains a Raft log, and any other data. */
static enum nk_err find_data(const struct host *host, bool *out_log, bool *out_other,
                             struct nk_text *reason)
{
    struct data_trees trees;
    enum nk_err err = data_dir_list_trees(host, &trees);
    *out_other = trees.any;
    nk_free(trees.seen);
    if (err == NK_OK && !trees.any) {
        err = raftlog_exists(&host->env->fs, DATA_NEW_LOG_DIRECTORY, out_other);
    }
    if (err == NK_OK) {
        err = raftlog_exists(&host->env->fs, DATA_LOG_DIRECTORY, out_log);
    }
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to list the data directory: %s", nk_err_name(err));
    }
    return err;
}

enum nk_err data_dir_check(const struct host *host, bool is_new, struct nk_text *reason)
{
    bool log;
    bool other;
    enum nk_err err = find_data(host, &log, &other, reason);
    if (err != NK_OK) {
        return err;
    }
    if (is_new && (log || other)) {
        nk_text_add(reason, "data_dir contains data, but its identity (meta/shardhost) is missing; "
                            "restore it if you can");
        return NK_NOT_FOUND;
    }
    if (!log && (host->identity.log_created || other)) {
        nk_text_add(reason, "the raft log (data_dir/" DATA_LOG_DIRECTORY
                            ") is missing or empty, so acknowledged writes may be lost; restore "
                            "it if you can");
        return NK_NOT_FOUND;
    }
    return NK_OK;
}
