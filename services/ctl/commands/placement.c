/* Implements "norikvctl placement". */

#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#include "common/base/limits.h"

#include "services/ctl/placement_wait.h"

/* The number of steps and blocked shards that a plan lists without --all. */
#define LISTED_MAX ((uint32_t)20)

static const char help[] =
    "Usage: norikvctl placement [COMMAND] [OPTION...]\n"
    "\n"
    "  plan              show the nodes, their zones and the pending steps (default)\n"
    "  pause             stop moving and removing replicas, including those of dead nodes\n"
    "  resume            end a pause\n"
    "  set-replication-factor N\n"
    "                    change the number of replicas of each shard, from 1 to 7\n"
    "\n"
    "The cluster places replicas automatically. During a pause, it still completes the moves\n"
    "in progress and adds missing replicas. With a replication factor below 3, the loss of one\n"
    "node can lose data. The counts in a plan include the system shard.\n"
    "\n"
    "  --all             plan: list all steps instead of the first 20\n"
    "  --wait            plan: first wait until no step is pending and no shard is blocked\n"
    "  --only-nodes LIST\n"
    "                    plan: fail if the cluster has a member that is not in the\n"
    "                    comma-separated LIST; use it before you delete the other machines\n"
    "  --for TIME        pause: resume automatically after this time, such as 1h\n"
    "  --yes             set-replication-factor: do not ask for confirmation of a value below 3;\n"
    "                    required without a terminal\n"
    "  --no-wait         set-replication-factor: exit once the value is recorded\n" CTL_ADMIN_HELP
    "\n"
    "Exit status: 0 on success; 1 if the request was rejected or a member is not listed in\n"
    "--only-nodes; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl placement plan --wait\n"
    "  norikvctl placement pause --for 1h\n"
    "  norikvctl placement set-replication-factor 5\n";

/* ---- Plans ---- */

static const char *or_dash(const char *text)
{
    return text[0] != '\0' ? text : "-";
}

static int compare_nodes(const void *a, const void *b)
{
    return strverscmp((*(Norikv__V1__PlacementNode *const *)a)->node_id,
                      (*(Norikv__V1__PlacementNode *const *)b)->node_id);
}

static void print_nodes(const Norikv__V1__Placement *placement)
{
    static const char *const headers[] = {"NODE", "ZONE", "STATE", "REPLICAS", "LEADERS", "SIZE"};
    struct ctl_table table;
    qsort(placement->nodes, placement->n_nodes, sizeof *placement->nodes, compare_nodes);
    (void)putchar('\n');
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < placement->n_nodes; i++) {
        const Norikv__V1__PlacementNode *node = placement->nodes[i];
        char cell[CTL_CELL_SIZE];
        char state[2 * CTL_CELL_SIZE];
        (void)snprintf(state, sizeof state, "%s%s%s%s", node->down ? "down" : "up",
                       node->decommissioning ? ",decommissioning" : "",
                       node->copies_stalled ? ",stalled" : "",
                       node->above_watermark ? ",above-watermark" : "");
        ctl_table_add(&table, node->node_id);
        ctl_table_add(&table, or_dash(node->zone));
        ctl_table_add(&table, state);
        ctl_table_add_number(&table, node->replica_count);
        ctl_table_add_number(&table, node->leader_count);
        ctl_table_add(&table, ctl_bytes(node->replica_bytes, cell));
    }
    ctl_table_end(&table);
}

static void print_steps(const Norikv__V1__Placement *placement)
{
    static const char *const headers[] = {"SHARD", "FROM", "TO", "STATE", "REASON"};
    struct ctl_table table;
    char cell[CTL_CELL_SIZE];
    (void)putchar('\n');
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < placement->n_steps; i++) {
        const Norikv__V1__PlannedStep *step = placement->steps[i];
        ctl_table_add(&table, ctl_placement_shard(placement, step->shard, cell));
        ctl_table_add(&table, or_dash(step->from_node));
        ctl_table_add(&table, or_dash(step->to_node));
        ctl_table_add(&table, step->queued ? "queued" : "running");
        ctl_table_add(&table, step->reason);
    }
    for (size_t i = 0; i < placement->n_blocked; i++) {
        ctl_table_add(&table, ctl_placement_shard(placement, placement->blocked[i]->shard, cell));
        ctl_table_add(&table, "-");
        ctl_table_add(&table, "-");
        ctl_table_add(&table, "blocked");
        ctl_table_add(&table, ctl_placement_explain(placement->blocked[i]->reason));
    }
    ctl_table_end(&table);
    size_t omitted = placement->step_count + placement->blocked_count - placement->n_steps -
                     placement->n_blocked;
    if (omitted > 0) {
        (void)printf("and %zu more; use --all to list them\n", omitted);
    }
}

/* `until_ms` is 0 for an indefinite pause. */
static void print_pause(uint64_t until_ms)
{
    char cell[CTL_CELL_SIZE];
    if (until_ms != 0) {
        (void)printf("placement is paused until %s UTC\n", ctl_time(until_ms, cell));
    } else {
        (void)puts("placement is paused");
    }
}

static void print_plan(const struct ctl_admin *command, const Norikv__V1__Placement *placement)
{
    if (command->common.json) {
        ctl_json_message(&placement->base);
        return;
    }
    (void)printf("replication factor: %" PRIu32 "; pending steps: %" PRIu32
                 "; blocked shards: %" PRIu32 "\n",
                 placement->replication_factor, placement->step_count, placement->blocked_count);
    if (placement->paused) {
        print_pause(placement->paused_until_ms);
    }
    if (placement->postponed && placement->step_count > 0) {
        (void)puts(CTL_POSTPONED_TEXT);
    }
    for (size_t i = 0; i < placement->n_nodes; i++) {
        if (placement->nodes[i]->copies_stalled) {
            (void)printf("copies to %s have stalled and will be retried later; check its log\n",
                         placement->nodes[i]->node_id);
        }
    }
    print_nodes(placement);
    if (placement->step_count + placement->blocked_count > 0) {
        print_steps(placement);
    }
}

static struct ctl_placement_work measure_plan(const Norikv__V1__Placement *placement, const void *)
{
    return (struct ctl_placement_work){
        .finished = placement->step_count + placement->blocked_count == 0,
        .remaining = placement->step_count + placement->blocked_count,
        .blocked_count = placement->blocked_count,
        .first_blocked = placement->n_blocked > 0 ? placement->blocked[0] : NULL,
    };
}

/* Returns whether the comma-separated list contains the node ID. */
static bool is_listed(const char *list, const char *node_id)
{
    for (;;) {
        size_t size = strcspn(list, ",");
        if (size == strlen(node_id) && memcmp(list, node_id, size) == 0) {
            return true;
        }
        if (list[size] == '\0') {
            return false;
        }
        list += size + 1;
    }
}

/* Prints an error and sets the exit status for each member that is not in the list. */
static void reject_unlisted_members(struct ctl_admin *command,
                                    const Norikv__V1__Placement *placement, const char *list)
{
    for (size_t i = 0; i < placement->n_nodes; i++) {
        const Norikv__V1__PlacementNode *node = placement->nodes[i];
        if (!is_listed(list, node->node_id)) {
            struct nk_buf message = {0};
            nk_buf_printf(&message,
                          "%s is still a member and has %" PRIu32
                          " replicas; first run " CTL_PROGRAM " decommission",
                          node->node_id, node->replica_count);
            ctl_append_argument(&message, node->node_id);
            nk_buf_printf(&message, "%s", ctl_cluster_options(&command->common));
            (void)ctl_fail(command->name, (const char *)message.data);
            nk_buf_deinit(&message);
            command->exit = CTL_BAD;
        }
    }
}

/* `only_nodes` is NULL if the members are not checked. */
static void show_plan(struct ctl_admin *command, bool all, bool wait, const char *only_nodes)
{
    const Norikv__V1__Placement *placement =
        wait ? ctl_placement_wait(command, measure_plan, NULL)
             : ctl_placement_fetch(command, all ? UINT32_MAX : LISTED_MAX);
    if (placement != NULL) {
        print_plan(command, placement);
    }
    if (placement != NULL && only_nodes != NULL) {
        reject_unlisted_members(command, placement, only_nodes);
    }
}

/* ---- Changes ---- */

/* A pause is indefinite if `duration_ms` is 0. */
static void set_paused(struct ctl_admin *command, bool paused, uint64_t duration_ms)
{
    uint64_t until_ms = duration_ms != 0 ? ((uint64_t)time(NULL) + 1) * 1000 + duration_ms : 0;
    Norikv__V1__PausePlacementRequest request = NORIKV__V1__PAUSE_PLACEMENT_REQUEST__INIT;
    request.until_ms = paused && until_ms == 0 ? UINT64_MAX : until_ms;
    if (ctl_admin_call(command, "PausePlacement", &request.base,
                       &norikv__v1__pause_placement_response__descriptor) == NULL) {
        return;
    }
    if (command->common.json) {
        (void)printf("{\"paused\":%s,\"paused_until_ms\":%" PRIu64 "}\n", paused ? "true" : "false",
                     until_ms);
    } else if (paused) {
        print_pause(until_ms);
    } else {
        (void)puts("placement is running");
    }
}

/* `ctx` points to the oldest registry index that the plan may be based on. */
static struct ctl_placement_work measure_replication(const Norikv__V1__Placement *placement,
                                                     const void *ctx)
{
    struct ctl_placement_work work = measure_plan(placement, NULL);
    work.remaining = placement->replica_difference;
    work.finished = work.remaining == 0 && placement->registry_index >= *(const uint64_t *)ctx;
    return work;
}

static void set_replication_factor(struct ctl_admin *command, const char *text, bool yes)
{
    uint64_t factor;
    if (!nk_text_parse_u64(nk_bytes_of_string(text), &factor) || factor == 0 ||
        factor > NK_REPLICAS_MAX) {
        ctl_admin_usage_error(command, "the replication factor must be from 1 to 7");
        return;
    }
    if (factor < 3 &&
        !ctl_admin_confirm(command, yes,
                           "With fewer than 3 replicas, the loss of one disk can lose data.")) {
        return;
    }
    Norikv__V1__SetReplicationFactorRequest request =
        NORIKV__V1__SET_REPLICATION_FACTOR_REQUEST__INIT;
    request.replication_factor = (uint32_t)factor;
    const Norikv__V1__SetReplicationFactorResponse *response =
        ctl_admin_call(command, "SetReplicationFactor", &request.base,
                       &norikv__v1__set_replication_factor_response__descriptor);
    if (response == NULL) {
        return;
    }
    if (!command->no_wait) {
        const Norikv__V1__Placement *placement =
            ctl_placement_wait(command, measure_replication, &(uint64_t){response->registry_index});
        if (placement == NULL) {
            return;
        }

        /* Another operator may have changed the value in the meantime. */
        request.replication_factor = placement->replication_factor;
        if (placement->n_nodes < placement->replication_factor) {
            (void)fputs(
                "warning: the cluster has too few nodes, so each shard has one replica per node\n",
                stderr);
        }
    }
    if (command->common.json) {
        ctl_json_message(&request.base);
    } else {
        (void)printf("the replication factor is %" PRIu32 "\n", request.replication_factor);
    }
}

enum ctl_exit ctl_placement(int argc, char **argv)
{
    struct ctl_admin command = {.name = "placement"};
    bool all = false;
    bool wait = false;
    bool yes = false;
    uint64_t duration_ms = 0;
    const char *only_nodes = NULL;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        CTL_NO_WAIT_OPTION(&command),
        {"--all", CTL_OPTION_FLAG, &all},
        {"--wait", CTL_OPTION_FLAG, &wait},
        {"--yes", CTL_OPTION_FLAG, &yes},
        {"--for", CTL_OPTION_DURATION, &duration_ms},
        {"--only-nodes", CTL_OPTION_TEXT, &only_nodes},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 2)) {
        return ctl_admin_end(&command);
    }
    static const char *const subcommands[] = {"plan", "pause", "resume", "set-replication-factor",
                                              NULL};
    const char *verb = command.argument_count > 0 ? argv[0] : "plan";
    bool is_plan = strcmp(verb, "plan") == 0;
    bool is_pause = strcmp(verb, "pause") == 0;
    bool sets_factor = strcmp(verb, "set-replication-factor") == 0;
    if (!ctl_is_subcommand(verb, subcommands)) {
        command.exit = ctl_fail_subcommand(command.name, verb, subcommands);
    } else if (sets_factor != (command.argument_count == 2)) {
        ctl_admin_usage_error(&command, "expected plan, pause, resume or set-replication-factor N");
    } else if (((all || wait || only_nodes != NULL) && !is_plan) ||
               (duration_ms != 0 && !is_pause) || ((command.no_wait || yes) && !sets_factor)) {
        ctl_admin_usage_error(&command, "an option does not apply to this command; see --help");
    } else if (is_plan) {
        show_plan(&command, all, wait, only_nodes);
    } else if (sets_factor) {
        set_replication_factor(&command, argv[1], yes);
    } else {
        set_paused(&command, is_pause, duration_ms);
    }
    return ctl_admin_end(&command);
}
