/* Implements "norikvctl compare". */

#include <inttypes.h>
#include <poll.h>
#include <stdio.h>

#include "common/base/backoff.h"
#include "common/service/shard_list.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/client/client.h"
#include "services/ctl/record_diff.h"
#include "services/ctl/view.h"

#define REASON(name) NORIKV__V1__COMPARED_REPLICA__REASON__##name

static const char help[] =
    "Usage: norikvctl compare [OPTION...] --shards LIST | --all\n"
    "\n"
    "Check that the replicas of each shard store the same data. Every replica reads the whole\n"
    "shard at the same log index, without the rate limit of the periodic comparisons. The shards\n"
    "are compared one at a time. If replicas differ, the cluster rebuilds them automatically,\n"
    "provided that a majority of independent replicas agree.\n"
    "\n"
    "  --shards LIST     the shards to compare, such as 3,17,40-45\n"
    "  --all             compare every shard, including the system shard\n"
    "  --last            print the time of the last comparison instead of starting one\n"
    "  --keys            also print each key that differs, with its value on each "
    "node\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 if the replicas are equal or a shard has only one; 1 if they differ, or if\n"
    "a replica could not be compared; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl compare --all\n"
    "  norikvctl compare --all --last\n"
    "  norikvctl compare --shards 7 --keys\n";

typedef Norikv__V1__CompareShardResponse comparison;

static const comparison *call_compare(struct ctl_admin *command, uint32_t shard, bool start)
{
    Norikv__V1__CompareShardRequest request = NORIKV__V1__COMPARE_SHARD_REQUEST__INIT;
    request.shard = shard;
    request.start = start;
    return ctl_admin_call(command, "CompareShard", &request.base,
                          &norikv__v1__compare_shard_response__descriptor);
}

/* Starts a comparison and returns its result. A new leader may report an older comparison, so the
 * function starts again if the ID changes, unless the replicas are already known to differ. */
static const comparison *await_comparison(struct ctl_admin *command, uint32_t shard)
{
    const comparison *result = call_compare(command, shard, true);
    for (uint32_t polls = 0; result != NULL && result->running; polls++) {
        uint64_t id = result->comparison_id;
        (void)poll(NULL, 0, (int)nk_backoff(1, CLIENT_BACKOFF_MAX_MS, polls));
        result = call_compare(command, shard, false);
        if (result != NULL && result->comparison_id != id && !result->diverged) {
            result = call_compare(command, shard, true);
        }
    }
    return result;
}

/* Returns "equal", "diverged", "incomplete" or "single_replica". */
static const char *describe_result(const comparison *result, bool is_last)
{
    bool diverged = result->diverged;
    bool complete = true;
    for (size_t i = 0; i < result->n_replicas; i++) {
        const Norikv__V1__ComparedReplica *replica = result->replicas[i];
        complete &= replica->compared;
        for (size_t k = 0; k < i; k++) {
            diverged |= replica->compared && result->replicas[k]->compared &&
                        replica->data_hash != result->replicas[k]->data_hash;
        }
    }
    if (!diverged && result->n_replicas == 1) {
        return "single_replica";
    }
    complete = is_last ? result->last_match_ms != 0 : complete;
    return diverged ? "diverged" : complete ? "equal" : "incomplete";
}

struct reason_name {
    const char *code;
    const char *text;
};

static struct reason_name describe_reason(const Norikv__V1__ComparedReplica *replica)
{
    switch (replica->reason) {
    case REASON(UNREACHABLE):
        return (struct reason_name){"unreachable", "the node is down or unreachable"};
    case REASON(DISK_FULL):
        return (struct reason_name){"disk_full", "the node has too little disk space"};
    case REASON(CATCHING_UP):
        return (struct reason_name){"catching_up", "the replica is catching up or being rebuilt"};
    default:
        return (struct reason_name){"no_response", "the replica did not respond in time"};
    }
}

static void print_json(uint32_t shard, const char *state, const comparison *result)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "shard", shard);
    nk_json_name(&json, "system_shard");
    nk_json_bool(&json, result->system_shard);
    ctl_json_text(&json, "state", state);
    ctl_json_number(&json, "last_match_ms", result->last_match_ms);
    nk_json_name(&json, "replicas");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < result->n_replicas; i++) {
        const Norikv__V1__ComparedReplica *replica = result->replicas[i];
        nk_json_open(&json, '{');
        ctl_json_text(&json, "node_id", replica->node_id);
        if (replica->compared) {
            char hash[CTL_CELL_SIZE];
            (void)snprintf(hash, sizeof hash, "%016" PRIx64, replica->data_hash);
            ctl_json_text(&json, "data_hash", hash);
            nk_json_name(&json, "independent");
            nk_json_bool(&json, replica->independent);
        } else {
            ctl_json_text(&json, "reason", describe_reason(replica).code);
        }
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_end(&json);
}

static void print_text(uint32_t shard, const char *state, const comparison *result, bool is_last)
{
    char cell[CTL_CELL_SIZE];
    bool is_diverged = strcmp(state, "diverged") == 0;
    (void)printf("shard %u%s: ", shard, result->system_shard ? " (system)" : "");
    if (strcmp(state, "single_replica") == 0) {
        (void)puts("only one replica, so there is nothing to compare");
        return;
    }
    if (is_last && !is_diverged && result->last_match_ms == 0) {
        (void)puts("not compared since its leader started");
        return;
    }
    if (is_last && !is_diverged) {
        (void)printf("equal at %s\n", ctl_time(result->last_match_ms, cell));
        return;
    }
    (void)puts(state);
    for (size_t i = 0; i < result->n_replicas; i++) {
        const Norikv__V1__ComparedReplica *replica = result->replicas[i];
        if (!replica->compared) {
            (void)printf("  %s: not compared, because %s\n", replica->node_id,
                         describe_reason(replica).text);
        } else if (is_diverged) {
            (void)printf("  %s: data hash %016" PRIx64 "%s\n", replica->node_id, replica->data_hash,
                         replica->independent ? "" : ", copied from another replica");
        }
    }
}

/* Prints the keys that differ between the replicas that have taken part in the comparison. */
static void compare_keys(struct ctl_admin *command, uint32_t shard, const comparison *result)
{
    char *nodes[RECORD_DIFF_NODES_MAX];
    size_t node_count = 0;
    for (size_t i = 0; i < result->n_replicas; i++) {
        if (result->replicas[i]->compared && node_count < NK_COUNT_OF(nodes)) {
            nodes[node_count++] = result->replicas[i]->node_id;
        }
    }
    size_t count = record_diff_print(command, shard, nodes, node_count);
    if (command->exit == CTL_OK && !command->common.json) {
        (void)printf("shard %u: %zu %s between %zu of %zu replicas\n", shard, count,
                     count == 1 ? "key differs" : "keys differ", node_count, result->n_replicas);
    }
}

/* Returns whether the replicas were found to be equal, or the shard has only one replica. */
static bool compare_shard(struct ctl_admin *command, uint32_t shard, bool is_last, bool keys)
{
    const comparison *result =
        is_last ? call_compare(command, shard, false) : await_comparison(command, shard);
    if (result == NULL) {
        return false;
    }
    const char *state = describe_result(result, is_last);
    bool is_equal = strcmp(state, "equal") == 0 || strcmp(state, "single_replica") == 0;
    if (command->common.json) {
        print_json(shard, state, result);
    } else {
        print_text(shard, state, result, is_last);
    }
    if (keys && strcmp(state, "diverged") == 0) {
        compare_keys(command, shard, result);
    }
    (void)fflush(stdout);
    return is_equal;
}

/* Lists the data shards and the system shard. Sets the exit status on failure. */
static void list_all_shards(struct ctl_admin *command, uint32_t **out_shards, size_t *out_count)
{
    char line[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    const struct client client = ctl_client(&command->common, NULL);
    struct ctl_view view;
    if (!ctl_view_fetch(&client, NULL, &view, &reason)) {
        command->exit = ctl_fail(command->name, line);
    } else if (ctl_view_total_shards(&view) == 0) {
        command->exit = ctl_fail(command->name, "the cluster has not reported its shards yet");
    } else {
        *out_count = ctl_view_total_shards(&view) + 1;
        *out_shards = nk_arena_alloc(&command->arena, *out_count * sizeof **out_shards);
        for (uint32_t id = 0; id < *out_count; id++) {
            (*out_shards)[id] = id;
        }
    }
    ctl_view_deinit(&view);
}

enum ctl_exit ctl_compare(int argc, char **argv)
{
    struct ctl_admin command = {.name = "compare"};
    const char *list = NULL;
    bool all = false;
    bool last = false;
    bool keys = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common), {"--shards", CTL_OPTION_TEXT, &list},
        {"--all", CTL_OPTION_FLAG, &all},    {"--last", CTL_OPTION_FLAG, &last},
        {"--keys", CTL_OPTION_FLAG, &keys},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 0)) {
        return ctl_admin_end(&command);
    }
    uint32_t *shards = NULL;
    size_t count = 0;
    if (all == (list != NULL)) {
        ctl_admin_usage_error(&command, "expected either --shards or --all");
    } else if (all) {
        list_all_shards(&command, &shards, &count);
    } else if (!nk_shard_list_parse(list, &command.arena, &shards, &count)) {
        ctl_admin_usage_error(&command,
                              "--shards requires a list of shard IDs, such as 3,17,40-45");
    }
    bool all_equal = true;
    for (size_t i = 0; i < count && command.exit == CTL_OK; i++) {
        all_equal &= compare_shard(&command, shards[i], last, keys);
    }
    if (command.exit == CTL_OK && !all_equal) {
        command.exit = CTL_BAD;
    }
    return ctl_admin_end(&command);
}
