/* A script language that describes a cluster and prints the placement planner's decisions.
 *
 *   cluster shards=4 factor=3        Creates a cluster with no nodes and unreported shards.
 *   set factor=5 paused=1            Changes settings. Also `max_copies`.
 *   node n1 n2 zone=a                Adds or changes nodes. The watermark is at 1000 GiB.
 *   node n1 used=850                 Sets the size of the replicas or the `capacity` in GiB.
 *   node n1 down                     Also `up`, `active`, `decommissioning`, `lost` and `full`.
 *   shard 0 n1 n2 n3 size=10         Sets the replicas and the size in GiB. The first voter leads.
 *   shard 1-3 n1 n2:lagging          Sets a range of shards. Also `system` and `all`.
 *   shard 0 n1 n2:learner n3:copying A learner that has caught up, and a learner that has not.
 *   shard 0 n1:leaving n2:copying    The learner was added to replace n1.
 *   shard 0 n1 n2 n3 joint           Marks the group as joint. Also `leaderless`, `diverged`.
 *   shard 0 n1 n2 n3 postponed       The leader postpones moves because of ok-to-stop or a flush.
 *   shard 0 n1 n2 n3 cannot-flush    The leader postpones moves, and no node is about to stop.
 *   avoid n1 n4                      Makes a copy from n1 to n4 stall. Add all nodes first.
 *   unlink n1 n4                     Removes the link from n1 to n4. Add all nodes first.
 *   wait 600s                        Advances the clock. A node is dead after 600 seconds.
 *   plan                             Prints the steps, the blockers and the decommissions.
 *   round                            Advances every step that is not queued by one stage.
 *   converge                         Runs rounds until no step can run.
 *   can-decommission n1              Prints whether the request would be accepted.
 *   spare                            Prints whether the loss of a node could be repaired.
 *   nodes | shards | tolerance       Prints the state of the cluster.
 *
 * A script fails if a step violates one of the safety rules in cluster_model.c. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "tests/unit/placement/cluster_model.h"

#include "script.h"

#define NAME_BYTES 16
#define ROUNDS_MAX ((size_t)10000)

struct script {
    struct nk_buf *out;

    /* NULL until the `cluster` command has run. */
    struct model *model;
    char names[MODEL_NODES_MAX][NAME_BYTES];
    char zones[MODEL_NODES_MAX][NAME_BYTES];
};

/* The words that follow the name of a command. */
struct arguments {
    char *const *words;
    size_t count;
};

static void *placement_open_script(struct nk_buf *out)
{
    struct script *script = nk_alloc_zero(1, sizeof *script);
    script->out = out;
    return script;
}

static bool placement_close_script(void *ctx, struct nk_text *)
{
    struct script *script = ctx;
    model_free(script->model);
    nk_free(script);
    return true;
}

/* Returns the node whose name is the part of `word` before any colon, or PLANNER_NO_NODE. */
static uint16_t find_node(const struct script *script, const char *word)
{
    struct nk_bytes name = nk_bytes_of(word, strcspn(word, ":"));
    for (uint16_t i = 0; i < script->model->cluster.node_count; i++) {
        if (nk_bytes_equal(name, nk_bytes_of_string(script->names[i]))) {
            return i;
        }
    }
    return PLANNER_NO_NODE;
}

/* ---- Describing the cluster ---- */

static bool run_set(struct script *script, struct arguments arguments)
{
    struct planner_settings *settings = &script->model->cluster.settings;
    for (size_t i = 0; i < arguments.count; i++) {
        uint64_t value;
        if (script_parse_option(arguments.words[i], "factor=", &value)) {
            settings->replication_factor = (uint32_t)value;
        } else if (script_parse_option(arguments.words[i], "paused=", &value)) {
            settings->paused = value != 0;
        } else if (script_parse_option(arguments.words[i], "max_copies=", &value)) {
            settings->max_concurrent_copies = (uint32_t)value;
        } else {
            return false;
        }
    }
    return true;
}

static bool run_cluster(struct script *script, struct arguments arguments)
{
    uint64_t shards;
    if (arguments.count == 0 || !script_parse_option(arguments.words[0], "shards=", &shards) ||
        shards > NK_SHARDS_MAX) {
        return false;
    }
    model_free(script->model);
    script->model = model_new(shards, 3);
    return run_set(script, (struct arguments){arguments.words + 1, arguments.count - 1});
}

static bool set_node_attribute(struct script *script, uint16_t position, const char *word)
{
    struct planner_node *node = &script->model->nodes[position];
    uint64_t gib;
    if (strncmp(word, "zone=", strlen("zone=")) == 0) {
        (void)snprintf(script->zones[position], NAME_BYTES, "%s", word + strlen("zone="));
        node->zone = script->zones[position];
    } else if (script_parse_option(word, "used=", &gib)) {
        node->used_bytes = gib * NK_GIB;
        node->disk_full = false;
    } else if (strcmp(word, "full") == 0) {
        node->disk_full = true;
    } else if (script_parse_option(word, "capacity=", &gib)) {
        node->capacity_bytes = gib * NK_GIB;
    } else if (strcmp(word, "down") == 0 || strcmp(word, "up") == 0) {
        node->down = strcmp(word, "down") == 0;
        node->down_since_ms = script->model->cluster.now_ms;
        model_elect_leaders(script->model);
    } else if (strcmp(word, "active") == 0) {
        node->state = PLANNER_NODE_ACTIVE;
    } else if (strcmp(word, "decommissioning") == 0) {
        node->state = PLANNER_NODE_DECOMMISSIONING;
    } else if (strcmp(word, "lost") == 0) {
        node->state = PLANNER_NODE_LOST;
        model_elect_leaders(script->model);
    } else {
        return false;
    }
    return true;
}

static bool run_node(struct script *script, struct arguments arguments)
{
    /* The names of the nodes start with 'n', and the names of the attributes do not. */
    size_t name_count = 0;
    while (name_count < arguments.count && arguments.words[name_count][0] == 'n') {
        name_count++;
    }
    for (size_t i = 0; i < name_count; i++) {
        uint16_t node = find_node(script, arguments.words[i]);
        if (node == PLANNER_NO_NODE) {
            node = model_add_node(script->model, NULL);
            (void)snprintf(script->names[node], NAME_BYTES, "%s", arguments.words[i]);
        }
        for (size_t j = name_count; j < arguments.count; j++) {
            if (!set_node_attribute(script, node, arguments.words[j])) {
                return false;
            }
        }
    }
    return name_count > 0;
}

static bool add_replica(struct script *script, size_t id, const char *word)
{
    const char *role = word + strcspn(word, ":");
    bool copying = strcmp(role, ":copying") == 0;
    struct planner_replica replica = {
        .node = find_node(script, word),
        .voter = !copying && strcmp(role, ":learner") != 0,
        .lagging = copying || strcmp(role, ":lagging") == 0,
        .leaving = strcmp(role, ":leaving") == 0,
    };
    if (replica.node == PLANNER_NO_NODE ||
        (role[0] != '\0' && replica.voter && !replica.lagging && !replica.leaving)) {
        return false;
    }
    model_add_replica(script->model, id, replica);
    return true;
}

static bool set_shard(struct script *script, size_t id, struct arguments arguments)
{
    struct planner_shard *shard = &script->model->shards[id];
    uint64_t size_gib = 0;
    if (script_parse_option(arguments.words[arguments.count - 1], "size=", &size_gib)) {
        arguments.count--;
    }
    model_clear_shard(script->model, id);
    shard->size_bytes = size_gib * NK_GIB;
    shard->configuration_id = 1;
    shard->joint = false;
    shard->diverged = false;
    shard->postponed = false;
    shard->cannot_flush = false;
    for (size_t i = 1; i < arguments.count; i++) {
        if (strcmp(arguments.words[i], "joint") == 0) {
            shard->joint = true;
        } else if (strcmp(arguments.words[i], "postponed") == 0) {
            shard->postponed = true;
        } else if (strcmp(arguments.words[i], "cannot-flush") == 0) {
            shard->postponed = true;
            shard->cannot_flush = true;
        } else if (strcmp(arguments.words[i], "diverged") == 0) {
            shard->diverged = true;
        } else if (strcmp(arguments.words[i], "leaderless") == 0) {
            shard->leader = PLANNER_NO_NODE;
        } else if (!add_replica(script, id, arguments.words[i])) {
            return false;
        }
    }
    return true;
}

static bool run_shard(struct script *script, struct arguments arguments)
{
    if (arguments.count == 0) {
        return false;
    }
    const char *range = arguments.words[0];
    size_t system = script->model->cluster.shard_count - 1;
    size_t first = system;
    size_t last = system;
    if (strcmp(range, "all") == 0) {
        first = 0;
    } else if (strcmp(range, "system") != 0) {
        int parsed = sscanf(range, "%zu-%zu", &first, &last);
        last = parsed == 1 ? first : last;
        if (parsed < 1 || last >= system) {
            return false;
        }
    }
    for (size_t id = first; id <= last; id++) {
        if (!set_shard(script, id, arguments)) {
            return false;
        }
    }
    return true;
}

static bool run_unlink(struct script *script, struct arguments arguments)
{
    struct model *model = script->model;
    if (arguments.count != 2) {
        return false;
    }
    uint16_t leader = find_node(script, arguments.words[0]);
    uint16_t target = find_node(script, arguments.words[1]);
    if (leader == PLANNER_NO_NODE || target == PLANNER_NO_NODE) {
        return false;
    }
    model->avoided_targets[leader * model->cluster.node_count + target] = true;
    model->cluster.avoided_targets = model->avoided_targets;
    return true;
}

static bool run_avoid(struct script *script, struct arguments arguments)
{
    if (!run_unlink(script, arguments)) {
        return false;
    }
    script->model->nodes[find_node(script, arguments.words[1])].copies_stalled = true;
    return true;
}

static bool run_wait(struct script *script, struct arguments arguments)
{
    uint64_t span_ms;
    if (arguments.count != 1 || !script_parse_span(arguments.words[0], &span_ms)) {
        return false;
    }
    script->model->cluster.now_ms += span_ms;
    return true;
}

/* ---- Planning ---- */

static void print_shard_name(const struct script *script, size_t id)
{
    if (id + 1 == script->model->cluster.shard_count) {
        nk_buf_printf(script->out, "system:");
    } else {
        nk_buf_printf(script->out, "shard %zu:", id);
    }
}

static void print_step(const struct script *script, const struct planner_step *step)
{
    static const char *const states[] = {
        [PLANNER_STEP_RUNNING] = ", running",
        [PLANNER_STEP_READY] = "",
        [PLANNER_STEP_QUEUED] = ", queued",
    };
    print_shard_name(script, step->shard);
    if (step->from == PLANNER_NO_NODE) {
        nk_buf_printf(script->out, " add %s", script->names[step->to]);
    } else if (step->to == PLANNER_NO_NODE) {
        nk_buf_printf(script->out, " remove %s", script->names[step->from]);
    } else {
        nk_buf_printf(script->out, " move %s -> %s", script->names[step->from],
                      script->names[step->to]);
    }
    nk_buf_printf(script->out, " at index %" PRIu64 " (%s%s)\n", step->configuration_id,
                  planner_reason_name(step->reason), states[step->state]);
}

static void print_drain(const struct script *script, size_t node, const struct planner_drain *drain)
{
    nk_buf_printf(script->out, "decommission %s: %" PRIu32 " remaining", script->names[node],
                  drain->remaining_count);
    if (drain->blocked_count > 0) {
        nk_buf_printf(script->out, ", %" PRIu32 " blocked (%s)", drain->blocked_count,
                      planner_blocker_name(drain->blocker));
    }
    nk_buf_printf(script->out, "\n");
}

static void print_plan(struct script *script)
{
    const struct planner_cluster *cluster = &script->model->cluster;
    struct planner_plan plan;
    planner_plan(cluster, &plan);
    for (size_t i = 0; i < plan.step_count; i++) {
        print_step(script, &plan.steps[i]);
    }
    if (plan.step_count == 0) {
        nk_buf_printf(script->out, "no steps\n");
    }
    for (size_t i = 0; i < cluster->shard_count; i++) {
        if (plan.blockers[i] != PLANNER_NOT_BLOCKED) {
            print_shard_name(script, i);
            nk_buf_printf(script->out, " blocked (%s)\n", planner_blocker_name(plan.blockers[i]));
        }
    }
    for (size_t i = 0; i < cluster->node_count; i++) {
        if (cluster->nodes[i].state == PLANNER_NODE_DECOMMISSIONING) {
            print_drain(script, i, &plan.drains[i]);
        }
    }
    planner_plan_deinit(&plan);
}

static void run_round(struct script *script)
{
    model_run_round(script->model, NULL);
}

static void run_converge(struct script *script)
{
    struct model *model = script->model;
    model->copy_count = 0;
    model->removal_count = 0;
    model_converge(model, NULL, ROUNDS_MAX);
    nk_buf_printf(script->out, "converged: copies=%zu removals=%zu\n", model->copy_count,
                  model->removal_count);
}

static bool run_can_decommission(struct script *script, struct arguments arguments)
{
    uint16_t node = arguments.count == 1 ? find_node(script, arguments.words[0]) : PLANNER_NO_NODE;
    if (node == PLANNER_NO_NODE) {
        return false;
    }
    bool accepted = planner_can_decommission(&script->model->cluster, node);
    nk_buf_printf(script->out, "decommission %s: %s\n", script->names[node],
                  accepted ? "accepted" : "rejected");
    return true;
}

/* ---- Printing the cluster ---- */

static void print_nodes(struct script *script)
{
    nk_buf_printf(script->out, "replicas:");
    for (size_t i = 0; i < script->model->cluster.node_count; i++) {
        nk_buf_printf(script->out, " %s=%zu", script->names[i],
                      model_replicas_on(script->model, i));
    }
    nk_buf_printf(script->out, "\n");
}

static void print_shards(struct script *script)
{
    for (size_t id = 0; id < script->model->cluster.shard_count; id++) {
        const struct planner_shard *shard = &script->model->shards[id];
        print_shard_name(script, id);
        for (size_t i = 0; i < shard->replica_count; i++) {
            static const char *const roles[2][2] = {{":learner", ":copying"}, {"", ":lagging"}};
            struct planner_replica replica = shard->replicas[i];
            nk_buf_printf(script->out, " %s%s", script->names[replica.node],
                          roles[replica.voter][replica.lagging]);
        }
        nk_buf_printf(script->out, "\n");
    }
}

static void print_tolerance(struct script *script)
{
    struct planner_plan plan;
    planner_plan(&script->model->cluster, &plan);
    nk_buf_printf(script->out, "shards at risk: %zu from a zone failure\n",
                  plan.shards_at_zone_risk);
    planner_plan_deinit(&plan);
}

static void print_spare_capacity(struct script *script)
{
    struct planner_plan plan;
    planner_plan(&script->model->cluster, &plan);
    nk_buf_printf(script->out, "spare capacity: %s, shortfall=%" PRIu64 "\n",
                  planner_spare_capacity_name(plan.spare_capacity),
                  plan.capacity_shortfall_bytes / NK_GIB);
    planner_plan_deinit(&plan);
}

static bool placement_command(void *ctx, char *const *words, size_t word_count,
                              struct nk_text *problem)
{
    static const struct {
        const char *name;

        /* One of the handlers is set, depending on whether the command takes arguments. */
        bool (*run_with)(struct script *script, struct arguments arguments);
        void (*run)(struct script *script);
    } commands[] = {
        {"cluster", .run_with = run_cluster},
        {"set", .run_with = run_set},
        {"node", .run_with = run_node},
        {"shard", .run_with = run_shard},
        {"wait", .run_with = run_wait},
        {"avoid", .run_with = run_avoid},
        {"unlink", .run_with = run_unlink},
        {"can-decommission", .run_with = run_can_decommission},
        {"plan", .run = print_plan},
        {"round", .run = run_round},
        {"converge", .run = run_converge},
        {"nodes", .run = print_nodes},
        {"shards", .run = print_shards},
        {"spare", .run = print_spare_capacity},
        {"tolerance", .run = print_tolerance},
    };
    struct script *script = ctx;
    if (script->model == NULL && strcmp(words[0], "cluster") != 0) {
        nk_text_add(problem, "the first command must be `cluster`");
        return false;
    }
    for (size_t i = 0; i < NK_COUNT_OF(commands); i++) {
        if (strcmp(commands[i].name, words[0]) != 0) {
            continue;
        }
        if (commands[i].run != NULL && word_count == 1) {
            commands[i].run(script);
        } else if (commands[i].run != NULL ||
                   !commands[i].run_with(script, (struct arguments){words + 1, word_count - 1})) {
            nk_text_printf(problem, "invalid arguments for `%s`", words[0]);
            return false;
        }
        if (script->model->violation != NULL) {
            nk_text_add(problem, script->model->violation);
        }
        return script->model->violation == NULL;
    }
    nk_text_printf(problem, "unknown command `%s`", words[0]);
    return false;
}

const struct script_language script_placement = {"placement", placement_open_script,
                                                 placement_command, placement_close_script};
