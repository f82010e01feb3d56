/* Implements "norikvctl recover". */

#include <limits.h>
#include <poll.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/clock.h"
#include "services/ctl/shard_list.h"

#define POLL_INTERVAL_MS 200

/* The command fails if no shard becomes available for this long. */
#define STALL_TIMEOUT_US (60 * NK_US_PER_SEC)

#define ACTION(name)     NORIKV__V1__UNAVAILABLE_SHARD__ACTION__##name

typedef Norikv__V1__RecoverResponse recover_response;

static const char help[] =
    "Usage: norikvctl recover [OPTION...] --lost NODE[,NODE...]\n"
    "\n"
    "Recover shards that have permanently lost a majority of their replicas. Each such shard\n"
    "restarts from its most up-to-date surviving replica, or empty if no replica has survived.\n"
    "This can lose acknowledged writes, and the data directories of the lost nodes can never be\n"
    "used again. If a lost node can be repaired, start it instead.\n"
    "\n"
    "Without --confirm, the command only prints the plan. All other nodes must be running, so\n"
    "check that the plan lists all of them as surviving nodes. If the command is interrupted,\n"
    "repeat it.\n"
    "\n"
    "On a secured cluster, use the token of root (auth.admin_token_file) or the cluster secret.\n"
    "Without the system shard, a gateway accepts other users only until it restarts or its\n"
    "cached user list expires, which takes ten minutes by default (auth.users_max_age_ms).\n"
    "\n"
    "  --lost NODES      the comma-separated IDs of the nodes whose data is lost\n"
    "  --confirm         carry out the plan, and wait until the shards are available\n"
    "  --discard-corrupt\n"
    "                    if all surviving replicas of a shard are corrupt, delete them and\n"
    "                    re-create the shard empty\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the request was rejected, or if shards are still\n"
    "unavailable after --confirm; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl recover --lost n2,n3\n"
    "  norikvctl recover --lost n2,n3 --confirm --secret-file cluster.secret\n";

static size_t count_action(const recover_response *plan,
                           Norikv__V1__UnavailableShard__Action action)
{
    size_t count = 0;
    for (size_t i = 0; i < plan->n_unavailable; i++) {
        count += plan->unavailable[i]->action == action;
    }
    return count;
}

static bool has_changes(const recover_response *plan)
{
    return count_action(plan, ACTION(PROMOTE)) + count_action(plan, ACTION(RECREATE)) > 0;
}

static bool is_complete(const recover_response *plan)
{
    return plan->banned && plan->n_unavailable == 0;
}

/* ---- Output ---- */

/* Returns the number of data shards in an ascending list. The system shard has the highest ID. */
static size_t count_data_shards(const recover_response *plan, const uint32_t *shards, size_t count)
{
    return count - (count > 0 && shards[count - 1] == plan->total_shards);
}

static void print_shard_ids(const uint32_t *shards, size_t count)
{
    struct nk_buf list = {0};
    shard_list_format(&list, shards, count);
    (void)fputs((const char *)list.data, stdout);
    nk_buf_deinit(&list);
}

static void print_action(const Norikv__V1__UnavailableShard *shard)
{
    if (shard->action == ACTION(PROMOTE)) {
        (void)printf("Restart from the replica on %s%s", shard->node_id,
                     shard->learner ? ", which was not a voter and may be incomplete" : "");
    } else if (shard->action == ACTION(RECREATE)) {
        (void)fputs("Re-create as empty shards, because no intact replica has survived", stdout);
    } else if (shard->action == ACTION(SKIP_CORRUPT)) {
        (void)fputs("Leave unavailable, because only corrupt replicas have survived", stdout);
    } else {
        (void)fputs("Wait for an election, because a quorum has survived", stdout);
    }
}

static bool has_same_action(const Norikv__V1__UnavailableShard *a,
                            const Norikv__V1__UnavailableShard *b)
{
    return a->action == b->action && a->learner == b->learner &&
           strcmp(a->node_id, b->node_id) == 0;
}

/* Prints the unavailable shards, grouped by their action. */
static void print_actions(const recover_response *plan)
{
    bool *printed = nk_alloc_zero(plan->n_unavailable, sizeof *printed);
    uint32_t *shards = nk_alloc_zero(plan->n_unavailable, sizeof *shards);
    for (size_t first = 0; first < plan->n_unavailable; first++) {
        if (printed[first]) {
            continue;
        }
        size_t count = 0;
        for (size_t i = first; i < plan->n_unavailable; i++) {
            if (has_same_action(plan->unavailable[first], plan->unavailable[i])) {
                printed[i] = true;
                shards[count++] = plan->unavailable[i]->shard;
            }
        }
        print_action(plan->unavailable[first]);
        (void)puts(":");
        size_t data_count = count_data_shards(plan, shards, count);
        if (data_count > 0) {
            (void)printf("  %zu of %" PRIu32 " data shards: ", data_count, plan->total_shards);
            print_shard_ids(shards, data_count);
            (void)putchar('\n');
        }
        if (data_count < count) {
            (void)puts("  the system shard");
        }
    }
    nk_free(shards);
    nk_free(printed);
}

static void print_surviving_nodes(const recover_response *plan)
{
    (void)fputs("\nSurviving nodes: ", stdout);
    for (size_t i = 0; i < plan->n_surviving_nodes; i++) {
        (void)printf("%s%s", i > 0 ? ", " : "", plan->surviving_nodes[i]);
    }
    (void)putchar('\n');
}

static void print_warnings(const recover_response *plan)
{
    (void)puts("\nWarning: A recovery can lose acknowledged writes and changes to users.\n"
               "Warning: A recovery discards the data of every node not listed as surviving.\n"
               "Warning: Wipe the data directories of the lost nodes before you start them again,\n"
               "because together they may still form a quorum.");
    if (count_data_shards(plan, plan->recreated_shards, plan->n_recreated_shards) <
        plan->n_recreated_shards) {
        (void)puts(
            "Warning: All users and backup schedules are lost with the system shard. Unless\n"
            "auth.required is set, anonymous clients have full access after the recovery.");
    }
}

static void print_plan(const recover_response *plan)
{
    print_actions(plan);
    if (is_complete(plan)) {
        /* The warnings are omitted, because healthy replacements may now have the same node IDs. */
        (void)puts("The recovery is already complete, and every shard is available.");
    } else if (has_changes(plan) || plan->banned) {
        print_surviving_nodes(plan);
        print_warnings(plan);
    } else if (count_action(plan, ACTION(SKIP_CORRUPT)) == 0) {
        (void)puts(
            "No shard has lost its quorum. Use \"norikvctl remove\" to remove the lost nodes.");
    }
    (void)fflush(stdout);
}

static void print_outcome(const recover_response *result, bool was_complete)
{
    if (!result->banned) {
        return;
    }
    if (is_complete(result) && !was_complete) {
        (void)puts("\nThe recovery is complete, and every shard is available.");
    }
    size_t count = count_data_shards(result, result->recreated_shards, result->n_recreated_shards);
    if (count > 0) {
        (void)fputs("If you have not yet refilled the shards without survivors, run:\n"
                    "  norikvctl restore BACKUP --shards ",
                    stdout);
        print_shard_ids(result->recreated_shards, count);
        (void)putchar('\n');
    }
}

/* ---- Requests ---- */

/* Invalidates the previous response. */
static const recover_response *call_recover(struct ctl_admin *command,
                                            const Norikv__V1__RecoverRequest *request)
{
    nk_arena_reset(&command->arena);
    return ctl_admin_call(command, "Recover", &request->base,
                          &norikv__v1__recover_response__descriptor);
}

/* Repeats the confirmed request until it has finished or stalled. Returns the last response, or
 * NULL after an error. */
static const recover_response *run_recovery(struct ctl_admin *command,
                                            Norikv__V1__RecoverRequest *request)
{
    request->confirm = true;
    command->waiting = true;
    size_t fewest = SIZE_MAX;
    uint64_t deadline_us = 0;
    const recover_response *response;
    while ((response = call_recover(command, request)) != NULL) {
        if (response->n_unavailable < fewest) {
            fewest = response->n_unavailable;
            deadline_us = ctl_now_us() + STALL_TIMEOUT_US;
        }
        if (response->n_unavailable == count_action(response, ACTION(SKIP_CORRUPT)) ||
            ctl_now_us() >= deadline_us) {
            break;
        }
        (void)poll(NULL, 0, POLL_INTERVAL_MS);
    }
    return response;
}

static void recover(struct ctl_admin *command, Norikv__V1__RecoverRequest *request, bool confirm)
{
    const recover_response *response = call_recover(command, request);
    bool was_complete = response != NULL && is_complete(response);
    if (response != NULL && !command->common.json) {
        print_plan(response);
    }
    if (response != NULL && confirm && !was_complete) {
        response = run_recovery(command, request);
    }
    if (response == NULL) {
        return;
    }
    if (command->common.json) {
        ctl_json_message(&response->base);
    } else if (!confirm && has_changes(response)) {
        (void)puts("\nNothing was changed. To carry out this plan, add --confirm.");
    } else {
        print_outcome(response, was_complete);
    }
    if (confirm && response->n_unavailable > 0) {
        (void)fflush(stdout);
        (void)ctl_fail(command->name,
                       response->n_unavailable == count_action(response, ACTION(SKIP_CORRUPT))
                           ? "some shards have only corrupt replicas; add --discard-corrupt to "
                             "re-create them empty"
                           : "some shards are still unavailable; check the disks of the surviving "
                             "nodes and the network between them, and repeat the command");
        command->exit = CTL_BAD;
    }
}

/* Appends the items of a comma-separated list to request->lost_nodes. */
static void add_lost_nodes(const char *list, struct nk_arena *arena,
                           Norikv__V1__RecoverRequest *request)
{
    char *rest = memcpy(nk_arena_alloc(arena, strlen(list) + 1), list, strlen(list) + 1);
    while (rest != NULL) {
        request->lost_nodes =
            nk_realloc(request->lost_nodes, (request->n_lost_nodes + 1) * sizeof(char *));
        request->lost_nodes[request->n_lost_nodes++] = strsep(&rest, ",");
    }
}

enum ctl_exit ctl_recover(int argc, char **argv)
{
    struct ctl_admin command = {.name = "recover"};
    struct ctl_texts lost = {0};
    bool confirm = false;
    bool discard_corrupt = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--lost", CTL_OPTION_TEXTS, &lost},
        {"--confirm", CTL_OPTION_FLAG, &confirm},
        {"--discard-corrupt", CTL_OPTION_FLAG, &discard_corrupt},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, INT_MAX)) {
        return ctl_admin_end(&command);
    }
    if (lost.count == 0) {
        ctl_admin_usage_error(&command, "--lost is required");
        return ctl_admin_end(&command);
    }
    if (command.argument_count > 0) {
        ctl_admin_usage_error(
            &command, "unexpected argument; separate node IDs with commas, as in --lost n2,n3");
        return ctl_admin_end(&command);
    }
    struct nk_arena names;
    nk_arena_init(&names, NK_KIB, 0);
    Norikv__V1__RecoverRequest request = NORIKV__V1__RECOVER_REQUEST__INIT;
    request.discard_corrupt = discard_corrupt;
    for (size_t i = 0; i < lost.count; i++) {
        add_lost_nodes(lost.items[i], &names, &request);
    }
    recover(&command, &request, confirm);
    nk_free(request.lost_nodes);
    nk_arena_deinit(&names);
    return ctl_admin_end(&command);
}
