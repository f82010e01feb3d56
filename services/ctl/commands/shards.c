/* Implements "norikvctl shards". */

#include <stdlib.h>

#include "common/base/arena.h"
#include "common/base/limits.h"
#include "common/base/units.h"

#include "services/ctl/json/json.h"
#include "services/ctl/output.h"
#include "services/ctl/view.h"

static const char help[] =
    "Usage: norikvctl shards [OPTION...]\n"
    "\n"
    "List every shard with its leader and the nodes that host its replicas. A shard is reported\n"
    "as degraded if one of its replicas is missing, unreachable or lagging behind the leader.\n"
    "\n"
    "If a shard has a leader but has never received a write, its health is shown as \"-\". Use\n"
    "the status command to check the health of such shards.\n"
    "\n"
    "  --by node         list the shards that each node leads and follows\n"
    "  --sort size       list the largest shards first\n" CTL_WATCH_HELP CTL_COMMON_HELP "\n"
    "Exit status: 0 if every shard has a leader; 1 if a shard has no leader; 2 on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl shards --by node\n"
    "  norikvctl shards --sort size | head\n";

/* The values of the options, or NULL for an option that was not given. */
struct shards_options {
    const char *by;
    const char *sort;
};

struct sized_shard {
    uint64_t bytes;
    Norikv__V1__ShardInfo *shard;
};

enum replica_role { ROLE_LEADER, ROLE_FOLLOWER };

static bool has_role(const Norikv__V1__ShardInfo *shard, const char *node_id,
                     enum replica_role role)
{
    for (size_t i = 0; i < shard->n_replicas; i++) {
        const Norikv__V1__ShardReplica *replica = shard->replicas[i];
        if (strcmp(replica->node_id, node_id) == 0 && replica->leader == (role == ROLE_LEADER)) {
            return true;
        }
    }
    return false;
}

/* ---- By shard ---- */

static const char *shard_status(const struct ctl_health *health, const Norikv__V1__ShardInfo *shard)
{
    return ctl_view_leader(shard)[0] == '\0' ? "unavailable"
                                             : ctl_health_shard_status(health, shard->id);
}

static void print_shards_json(const Norikv__V1__ClusterView *cluster,
                              const struct ctl_health *health)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    nk_json_name(&json, "shards");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < cluster->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = cluster->shards[i];
        nk_json_open(&json, '{');
        ctl_json_number(&json, "id", shard->id);
        ctl_json_text(&json, "leader", ctl_view_leader(shard));
        const char *status = shard_status(health, shard);
        ctl_json_text(&json, "health", status);
        ctl_json_number(&json, "bytes", ctl_health_shard_bytes(health, shard->id));
        nk_json_name(&json, "replicas");
        nk_json_open(&json, '[');
        for (size_t k = 0; k < shard->n_replicas; k++) {
            nk_json_text(&json, shard->replicas[k]->node_id);
        }
        nk_json_close(&json, ']');
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_end(&json);
}

static void print_shards(const Norikv__V1__ClusterView *cluster, const struct ctl_health *health)
{
    static const char *const headers[] = {"SHARD", "HEALTH", "SIZE", "LEADER", "REPLICAS"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    struct nk_buf replicas;
    nk_buf_init(&replicas);
    for (size_t i = 0; i < cluster->n_shards; i++) {
        const Norikv__V1__ShardInfo *shard = cluster->shards[i];
        const char *leader = ctl_view_leader(shard);
        nk_buf_clear(&replicas);
        for (size_t k = 0; k < shard->n_replicas; k++) {
            nk_buf_append(&replicas, nk_bytes_of_string(k > 0 ? " " : ""));
            nk_buf_append(&replicas, nk_bytes_of_string(shard->replicas[k]->node_id));
        }
        nk_buf_append_u8(&replicas, 0);
        const char *status = shard_status(health, shard);
        ctl_table_add_number(&table, shard->id);
        ctl_table_add(&table, status);
        char size[CTL_CELL_SIZE];
        uint64_t bytes = ctl_health_shard_bytes(health, shard->id);
        ctl_table_add(&table, bytes > 0 ? ctl_bytes(bytes, size) : "-");
        ctl_table_add(&table, leader[0] != '\0' ? leader : "-");
        ctl_table_add(&table, (const char *)replicas.data);
    }
    nk_buf_deinit(&replicas);
    ctl_table_end(&table);
}

static int compare_by_descending_size(const void *a, const void *b)
{
    const struct sized_shard *left = a;
    const struct sized_shard *right = b;
    if (left->bytes != right->bytes) {
        return left->bytes > right->bytes ? -1 : 1;
    }
    return (left->shard->id > right->shard->id) - (left->shard->id < right->shard->id);
}

/* Replaces the view's list of shards with a sorted copy in `arena`. */
static void sort_by_size(Norikv__V1__ClusterView *cluster, const struct ctl_health *health,
                         struct nk_arena *arena)
{
    size_t count = cluster->n_shards;
    struct sized_shard *sized = nk_arena_alloc(arena, (count + 1) * sizeof *sized);
    for (size_t i = 0; i < count; i++) {
        Norikv__V1__ShardInfo *shard = cluster->shards[i];
        sized[i] = (struct sized_shard){ctl_health_shard_bytes(health, shard->id), shard};
    }
    qsort(sized, count, sizeof *sized, compare_by_descending_size);
    cluster->shards = nk_arena_alloc(arena, (count + 1) * sizeof(void *));
    for (size_t i = 0; i < count; i++) {
        cluster->shards[i] = sized[i].shard;
    }
}

/* ---- By node ---- */

/* Fills `out` with the ascending uint32_t IDs of the shards that the node leads or follows. */
static void list_shards_with_role(const Norikv__V1__ClusterView *cluster, const char *node_id,
                                  enum replica_role role, struct nk_buf *out)
{
    nk_buf_clear(out);
    for (size_t i = 0; i < cluster->n_shards; i++) {
        if (has_role(cluster->shards[i], node_id, role)) {
            nk_buf_append(out, nk_bytes_of(&cluster->shards[i]->id, sizeof(uint32_t)));
        }
    }
}

static void print_nodes_json(const Norikv__V1__ClusterView *cluster)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    struct nk_buf ids = {0};
    nk_json_name(&json, "nodes");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        const char *node_id = cluster->nodes[i]->id;
        nk_json_open(&json, '{');
        ctl_json_text(&json, "id", node_id);
        list_shards_with_role(cluster, node_id, ROLE_LEADER, &ids);
        ctl_json_numbers(&json, "leads", (const uint32_t *)(void *)ids.data, ids.size / 4);
        list_shards_with_role(cluster, node_id, ROLE_FOLLOWER, &ids);
        ctl_json_numbers(&json, "follows", (const uint32_t *)(void *)ids.data, ids.size / 4);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    nk_buf_deinit(&ids);
    ctl_json_end(&json);
}

static void print_nodes(const Norikv__V1__ClusterView *cluster)
{
    static const char *const headers[] = {"NODE", "LEADS", "FOLLOWS"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    struct nk_buf ids = {0};
    for (size_t i = 0; i < cluster->n_nodes; i++) {
        const char *node_id = cluster->nodes[i]->id;
        ctl_table_add(&table, node_id);
        list_shards_with_role(cluster, node_id, ROLE_LEADER, &ids);
        ctl_table_add_ranges(&table, (const uint32_t *)(void *)ids.data, ids.size / 4);
        list_shards_with_role(cluster, node_id, ROLE_FOLLOWER, &ids);
        ctl_table_add_ranges(&table, (const uint32_t *)(void *)ids.data, ids.size / 4);
    }
    nk_buf_deinit(&ids);
    ctl_table_end(&table);
}

/* The view omits the shards that have had no leader since gossip started. This function adds them,
 * without replicas, so that the view lists every shard below `total_shards`. */
static void add_missing_shards(Norikv__V1__ClusterView *cluster, uint32_t total_shards,
                               struct nk_arena *arena)
{
    if (cluster->n_shards >= total_shards || total_shards > NK_SHARDS_MAX) {
        return;
    }
    Norikv__V1__ShardInfo **shards = nk_arena_alloc(arena, total_shards * sizeof(void *));
    size_t listed = 0;
    for (uint32_t id = 0; id < total_shards; id++) {
        if (listed < cluster->n_shards && cluster->shards[listed]->id == id) {
            shards[id] = cluster->shards[listed++];
        } else {
            shards[id] = nk_arena_alloc(arena, sizeof *shards[id]);
            norikv__v1__shard_info__init(shards[id]);
            shards[id]->id = id;
        }
    }
    cluster->shards = shards;
    cluster->n_shards = total_shards;
}

static enum ctl_exit print_shard_list(const struct ctl_view_command *command,
                                      const struct ctl_view *view)
{
    const struct shards_options *options = command->ctx;
    const struct ctl_health *health = view->health;
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, SIZE_MAX);
    Norikv__V1__ClusterView cluster = view->cluster;
    add_missing_shards(&cluster, health->has_replication ? health->total_shards : 0, &arena);
    if (options->sort != NULL) {
        sort_by_size(&cluster, health, &arena);
    }
    if (options->by != NULL) {
        (command->common.json ? print_nodes_json : print_nodes)(&cluster);
    } else {
        (command->common.json ? print_shards_json : print_shards)(&cluster, health);
    }
    size_t leaderless = ctl_view_leaderless(&cluster);
    nk_arena_deinit(&arena);
    return leaderless == 0 ? CTL_OK : CTL_BAD;
}

enum ctl_exit ctl_shards(int argc, char **argv)
{
    struct shards_options given = {0};
    struct ctl_view_command command = {
        .name = "shards", .help = help, .print = print_shard_list, .ctx = &given};
    const struct ctl_option options[] = {
        {"--by", CTL_OPTION_TEXT, &given.by},
        {"--sort", CTL_OPTION_TEXT, &given.sort},
        CTL_VIEW_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (!ctl_view_begin(&command, options, NK_COUNT_OF(options), argc, argv, &code)) {
        return code;
    }
    if (given.by != NULL && strcmp(given.by, "node") != 0) {
        return ctl_fail(command.name, "the only valid value for --by is node");
    }
    if (given.sort != NULL && strcmp(given.sort, "size") != 0) {
        return ctl_fail(command.name, "the only valid value for --sort is size");
    }
    if (given.sort != NULL && given.by != NULL) {
        return ctl_fail(command.name, "--sort cannot be combined with --by");
    }
    return ctl_view_show(&command);
}
