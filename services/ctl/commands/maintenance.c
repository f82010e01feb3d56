/* Implements "norikvctl flush" and "norikvctl compact".
 *
 * Each shard, or each round of --all, is one operation of the admin process. A scheduled
 * backup can therefore run between two rounds. The requests have no idempotency key, but flushing
 * or compacting a shard twice is harmless. */

#include <limits.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/units.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/view.h"

#define TEXT_BYTES_MAX       1024

/* The maximum number of replicas that a node compacts in one round. */
#define ROUND_REPLICAS_MAX   2

/* The number of remaining shards from which a round is chosen. */
#define ROUND_CANDIDATES_MAX ((size_t)512)

#define MAINTENANCE_OPTIONS_HELP                                                                   \
    "  --all             process every shard\n" CTL_ADDRESS_HELP                                   \
    "  --timeout TIME    timeout for each request, not for the whole command; default 30s\n"       \
    "  --json            print one line of JSON for each operation\n" CTL_CREDENTIALS_HELP "\n"    \
    "The command prints a line for each operation, and stops at the first failure. With --all,\n"  \
    "it skips the shards that have a replica on a node that is down, and continues if such a\n"    \
    "node has made an operation fail. It does not wait for a new replica that is still\n"          \
    "receiving its data.\n"                                                                        \
    "\n"                                                                                           \
    "Exit status: 0 on success; 1 if an operation failed or a shard was skipped; 2 on any other\n" \
    "error.\n"

static const char flush_help[] =
    "Usage: norikvctl flush [OPTION...] SHARD... | --all\n"
    "\n"
    "Flush the given shards and wait for the flush to complete. Each replica writes its\n"
    "memtables (in-memory write buffers) to table files on disk.\n"
    "\n"
    "Flushing frees memory and speeds up the next restart. It is not required for durability,\n"
    "because every acknowledged write is already stored in the Raft log.\n"
    "\n"
    "Listed shards are flushed one at a time. With --all, they are flushed in groups of 64.\n"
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
    "background, this command is mainly useful after you have deleted many keys, changed\n"
    "lsm.compression, or upgraded to a release with a new table format.\n"
    "\n"
    "Listed shards are compacted one at a time. With --all, an operation includes further shards\n"
    "if they have replicas on nodes that would otherwise be idle, up to two shards per node. If\n"
    "every node stores every shard, the shards are therefore compacted one at a time.\n"
    "\n" MAINTENANCE_OPTIONS_HELP "\n"
    "Examples:\n"
    "  norikvctl compact 7\n"
    "  norikvctl compact --all\n";

/* Shards that are flushed or compacted concurrently. */
struct round {
    const Norikv__V1__ShardInfo *shards[NK_COMPACT_SHARDS_MAX];
    size_t count;
};

struct maintenance {
    const char *name;
    const char *help;
    bool flush_only;

    /* Removes the next round of --all from `pending`, runs it and returns it. */
    struct round (*process_round)(struct ctl_admin *command, const Norikv__V1__ShardInfo **pending,
                                  size_t *pending_count);
};

/* The progress of --all. */
struct sweep {
    uint32_t total_shards;

    /* For each shard, whether it has been processed or skipped. */
    bool *finished;
    size_t skipped_count;
};

static void run_round(struct ctl_admin *command, const struct round *round, bool flush_only)
{
    uint32_t ids[NK_COMPACT_SHARDS_MAX];
    for (size_t i = 0; i < round->count; i++) {
        ids[i] = round->shards[i]->id;
    }
    Norikv__V1__CompactShardsRequest request = NORIKV__V1__COMPACT_SHARDS_REQUEST__INIT;
    request.shards = ids;
    request.n_shards = round->count;
    request.flush_only = flush_only;
    ctl_admin_operate(command, "CompactShards", &request.base);
    (void)fflush(stdout);
}

/* An operation costs far more than the flush of a small memtable, so each round is as large as
 * possible. */
static struct round flush_round(struct ctl_admin *command, const Norikv__V1__ShardInfo **pending,
                                size_t *pending_count)
{
    struct round round = {0};
    do {
        round.shards[round.count++] = pending[--*pending_count];
    } while (*pending_count > 0 && round.count < NK_COMPACT_SHARDS_MAX);
    run_round(command, &round, true);
    return round;
}

static bool has_replica_on(const Norikv__V1__ShardInfo *shard, const char *node_id)
{
    for (size_t i = 0; i < shard->n_replicas; i++) {
        if (strcmp(shard->replicas[i]->node_id, node_id) == 0) {
            return true;
        }
    }
    return false;
}

static size_t count_replicas_on(const struct round *round, const char *node_id)
{
    size_t count = 0;
    for (size_t i = 0; i < round->count; i++) {
        count += has_replica_on(round->shards[i], node_id);
    }
    return count;
}

/* Returns whether the shard would occupy an idle node without giving any node more than `limit`
 * replicas. An empty round accepts any shard, even if its replicas are unknown. */
static bool fits_round(const struct round *round, const Norikv__V1__ShardInfo *shard, size_t limit)
{
    bool uses_idle_node = round->count == 0;
    for (size_t i = 0; i < shard->n_replicas; i++) {
        size_t count = count_replicas_on(round, shard->replicas[i]->node_id);
        if (count >= limit) {
            return false;
        }
        uses_idle_node |= count == 0;
    }
    return uses_idle_node && round->count < NK_COMPACT_SHARDS_MAX;
}

/* Takes the next round from the end of `pending`. It prefers shards that share no node, and then
 * adds shards for the nodes that would be idle. */
static struct round take_round(const Norikv__V1__ShardInfo **pending, size_t *pending_count)
{
    struct round round = {0};
    for (size_t limit = 1; limit <= ROUND_REPLICAS_MAX; limit++) {
        size_t first = *pending_count - nk_min_size(*pending_count, ROUND_CANDIDATES_MAX);
        for (size_t i = *pending_count; i-- > first;) {
            if (fits_round(&round, pending[i], limit)) {
                round.shards[round.count++] = pending[i];
                memmove(&pending[i], &pending[i + 1], (--*pending_count - i) * sizeof *pending);
            }
        }
    }
    return round;
}

static struct round compact_round(struct ctl_admin *command, const Norikv__V1__ShardInfo **pending,
                                  size_t *pending_count)
{
    struct round round = take_round(pending, pending_count);
    run_round(command, &round, false);
    return round;
}

/* Returns the ID of a node that is down and may have a replica of the shard, or NULL. The replicas
 * of a shard are unknown if it has had no leader since the cluster was restarted. */
static const char *find_down_replica(const Norikv__V1__ClusterView *view,
                                     const Norikv__V1__ShardInfo *shard, bool includes_suspects)
{
    for (size_t i = 0; i < view->n_nodes; i++) {
        const char *state = ctl_view_node_state(view->nodes[i]);
        if ((includes_suspects ? strcmp(state, "up") != 0 : strcmp(state, "down") == 0) &&
            (shard->n_replicas == 0 || has_replica_on(shard, view->nodes[i]->id))) {
            return view->nodes[i]->id;
        }
    }
    return NULL;
}

/* Prints a skipped shard. The node that is down is named only if it is known to have a replica. */
static void print_skipped_shard(const struct ctl_admin *command, const Norikv__V1__ShardInfo *shard,
                                const char *node_id)
{
    bool is_known = shard->n_replicas > 0;
    if (!command->common.json) {
        if (is_known) {
            (void)printf("shard %u was skipped, because %s is down\n", shard->id, node_id);
        } else {
            (void)printf("shard %u was skipped, because its replicas are unknown\n", shard->id);
        }
        return;
    }
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "shard", shard->id);
    ctl_json_text(&json, "state", "skipped");
    if (is_known) {
        ctl_json_text(&json, "node_id", node_id);
    }
    ctl_json_end(&json);
}

/* Processes the unfinished shards whose nodes are running, so that one node that is down does not
 * prevent the maintenance of a large cluster. Returns true if an operation has failed.
 *
 * The cause may be a node that `status` does not report as down yet, so the caller repeats the call
 * with a newer view. That call continues only if it finds further shards to skip. */
static bool process_available_shards(struct ctl_admin *command,
                                     const struct maintenance *maintenance,
                                     const struct ctl_view *status, struct sweep *sweep)
{
    const Norikv__V1__ClusterView *view = &status->cluster;
    uint32_t total_shards = sweep->total_shards;
    Norikv__V1__ShardInfo *shards = nk_alloc_zero(total_shards, sizeof *shards);
    const Norikv__V1__ShardInfo **pending = nk_alloc_zero(total_shards, sizeof *pending);
    for (size_t i = 0; i < view->n_shards; i++) {
        if (view->shards[i]->id < total_shards) {
            shards[view->shards[i]->id] = *view->shards[i];
        }
    }
    bool follows_failure = command->exit != CTL_OK;
    size_t first = total_shards;
    for (uint32_t id = 0; id < total_shards; id++) {
        if (sweep->finished[id]) {
            continue;
        }
        shards[id].id = id;
        const char *down = find_down_replica(view, &shards[id], follows_failure);
        if (down != NULL) {
            print_skipped_shard(command, &shards[id], down);
            sweep->finished[id] = true;
            sweep->skipped_count++;
            command->exit = CTL_OK;
        } else {
            pending[--first] = &shards[id];
        }
    }
    bool has_failed = false;
    for (size_t count = total_shards - first; count > 0 && command->exit == CTL_OK;) {
        struct round round = maintenance->process_round(command, pending + first, &count);
        for (size_t i = 0; i < round.count; i++) {
            sweep->finished[round.shards[i]->id] = command->exit == CTL_OK;
        }
        has_failed = command->exit == CTL_BAD;
    }
    nk_free(pending);
    nk_free(shards);
    return has_failed;
}

static void process_all_shards(struct ctl_admin *command, const struct maintenance *maintenance)
{
    char line[TEXT_BYTES_MAX];
    const struct client client = ctl_client(&command->common, NULL);
    struct sweep sweep = {0};
    bool has_failed;
    do {
        has_failed = false;
        struct nk_text reason;
        nk_text_init(&reason, line, sizeof line);
        struct ctl_view view;
        if (!ctl_view_fetch(&client, NULL, &view, &reason)) {
            command->exit = ctl_fail(command->name, line);
        } else if (ctl_view_total_shards(&view) == 0) {
            command->exit = ctl_fail(command->name, "the cluster has not reported its shards yet");
        } else {
            if (sweep.finished == NULL) {
                sweep.total_shards = ctl_view_total_shards(&view);
                sweep.finished = nk_alloc_zero(sweep.total_shards, sizeof *sweep.finished);
            }
            has_failed = process_available_shards(command, maintenance, &view, &sweep);
        }
        ctl_view_deinit(&view);
    } while (has_failed);
    if (sweep.skipped_count > 0 && command->exit == CTL_OK) {
        (void)snprintf(line, sizeof line,
                       "skipped %zu of %u shards; repeat the command when all nodes are up",
                       sweep.skipped_count, sweep.total_shards);
        (void)ctl_fail(command->name, line);
        command->exit = CTL_BAD;
    }
    nk_free(sweep.finished);
}

static bool parse_shard_id(const char *text, uint32_t *out_shard)
{
    uint64_t shard = 0;
    bool valid = nk_text_parse_u64(nk_bytes_of_string(text), &shard) && shard <= UINT32_MAX;
    *out_shard = (uint32_t)shard;
    return valid;
}

static enum ctl_exit run_maintenance(const struct maintenance *maintenance, int argc, char **argv)
{
    struct ctl_admin command = {.name = maintenance->name};
    bool all = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--all", CTL_OPTION_FLAG, &all},
    };
    if (!ctl_admin_begin(&command, maintenance->help, options, NK_COUNT_OF(options), argc, argv, 0,
                         INT_MAX)) {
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
        process_all_shards(&command, maintenance);
    }
    for (int i = 0; i < command.argument_count && command.exit == CTL_OK; i++) {
        Norikv__V1__ShardInfo info = NORIKV__V1__SHARD_INFO__INIT;
        (void)parse_shard_id(argv[i], &info.id);
        run_round(&command, &(struct round){.shards = {&info}, .count = 1},
                  maintenance->flush_only);
    }
    if (command.exit == CTL_BAD) {
        (void)fprintf(stderr,
                      "The command requires all replicas of a shard. To check whether a node is "
                      "down, run " CTL_PROGRAM " status%s\n",
                      ctl_cluster_options(&command.common));
    }
    return ctl_admin_end(&command);
}

enum ctl_exit ctl_flush(int argc, char **argv)
{
    static const struct maintenance flush = {"flush", flush_help, true, flush_round};
    return run_maintenance(&flush, argc, argv);
}

enum ctl_exit ctl_compact(int argc, char **argv)
{
    static const struct maintenance compact = {"compact", compact_help, false, compact_round};
    return run_maintenance(&compact, argc, argv);
}
