/* Implements "norikvctl flush" and "norikvctl compact".
 *
 * Each shard is one operation of the admin process. The requests have no idempotency key, but
 * flushing or compacting a shard twice is harmless. */

#include <limits.h>
#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/json/json.h"
#include "services/ctl/view.h"

#define TEXT_BYTES_MAX 1024

#define MAINTENANCE_OPTIONS_HELP                                                                   \
    "  --all             process every shard\n" CTL_ADMIN_HELP "\n"                                \
    "The command processes the shards one at a time and prints a line for each shard. It\n"        \
    "stops at the first failure, for example if a replica is down.\n"                              \
    "\n"                                                                                           \
    "Exit status: 0 on success; 1 if an operation failed; 2 on any other error.\n"

static const char flush_help[] =
    "Usage: norikvctl flush [OPTION...] SHARD... | --all\n"
    "\n"
    "Flush the given shards and wait for the flush to complete. Each replica writes its\n"
    "memtables (in-memory write buffers) to table files on disk.\n"
    "\n"
    "Flushing frees memory and speeds up the next restart. It is not required for durability,\n"
    "because every acknowledged write is already stored in the Raft log.\n"
    "\n" MAINTENANCE_OPTIONS_HELP "\n"
    "Examples:\n"
    "  norikvctl flush 7 8\n"
    "  norikvctl flush --all\n";

static const char compact_help[] =
    "Usage: norikvctl compact [OPTION...] SHARD... | --all\n"
    "\n"
    "Compact the given shards and wait for the compaction to complete. Each replica flushes its\n"
    "memtables and then merges all of its tables into the last level of the LSM tree.\n"
    "\n"
    "Compaction reclaims the disk space used by deleted, overwritten and expired keys, but it\n"
    "rewrites all data in the shard. Because compaction also runs automatically in the\n"
    "background, this command is mainly useful after you have deleted many keys.\n"
    "\n" MAINTENANCE_OPTIONS_HELP "\n"
    "Examples:\n"
    "  norikvctl compact 7\n"
    "  norikvctl compact --all\n";

static void process_shard(struct ctl_admin *command, const char *method, uint32_t shard)
{
    Norikv__V1__ShardInfo request = NORIKV__V1__SHARD_INFO__INIT;
    request.id = shard;
    ctl_admin_operate(command, method, &request.base);
    (void)fflush(stdout);
}

static void process_all_shards(struct ctl_admin *command, const char *method)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    const struct client client = ctl_client(&command->common, NULL);
    struct ctl_view view;
    if (!ctl_view_fetch(&client, NULL, &view, &reason)) {
        command->exit = ctl_fail(command->name, line);
    } else {
        /* The view may omit shards without a leader, and /health may be unreachable. */
        size_t count = view.cluster.n_shards;
        uint32_t total_shards = view.health->total_shards;
        if (total_shards == 0 && count > 0) {
            total_shards = view.cluster.shards[count - 1]->id + 1;
        }
        if (total_shards == 0) {
            command->exit = ctl_fail(command->name, "the cluster has not reported its shards yet");
        }
        for (uint32_t shard = 0; shard < total_shards && command->exit == CTL_OK; shard++) {
            process_shard(command, method, shard);
        }
    }
    ctl_view_deinit(&view);
}

static bool parse_shard_id(const char *text, uint32_t *out_shard)
{
    uint64_t shard = 0;
    bool valid = nk_text_parse_u64(nk_bytes_of_string(text), &shard) && shard <= UINT32_MAX;
    *out_shard = (uint32_t)shard;
    return valid;
}

static enum ctl_exit run_maintenance(const char *name, const char *help, const char *method,
                                     int argc, char **argv)
{
    struct ctl_admin command = {.name = name};
    bool all = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--all", CTL_OPTION_FLAG, &all},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, INT_MAX)) {
        return ctl_admin_end(&command);
    }
    uint32_t shard;
    bool valid = all == (command.argument_count == 0);
    for (int i = 0; i < command.argument_count; i++) {
        valid &= parse_shard_id(argv[i], &shard);
    }
    if (!valid) {
        ctl_admin_usage_error(&command, "expected either shard IDs or --all");
    } else if (all) {
        process_all_shards(&command, method);
    }
    for (int i = 0; i < command.argument_count && command.exit == CTL_OK; i++) {
        (void)parse_shard_id(argv[i], &shard);
        process_shard(&command, method, shard);
    }
    return ctl_admin_end(&command);
}

enum ctl_exit ctl_flush(int argc, char **argv)
{
    return run_maintenance("flush", flush_help, "FlushShard", argc, argv);
}

enum ctl_exit ctl_compact(int argc, char **argv)
{
    return run_maintenance("compact", compact_help, "CompactShard", argc, argv);
}
