/* Implements "norikvctl recover". */

#include <limits.h>
#include <poll.h>
#include <stdio.h>
#include <time.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/units.h"
#include "common/service/shard_list.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/client/clock.h"

/* The pause between rounds, which doubles while no shard becomes available. */
#define PAUSE_MS_MIN     ((uint64_t)100)
#define PAUSE_MS_MAX     ((uint64_t)2000)

/* The command fails if no shard becomes available for this long. */
#define STALL_TIMEOUT_US (60 * NK_US_PER_SEC)

#define ACTION(name)     NORIKV__V1__UNAVAILABLE_SHARD__ACTION__##name
#define REASON(name)     NORIKV__V1__CLOSED_SHARD__REASON__##name
#define REMEDY(name)     NORIKV__V1__CLOSED_SHARD__REMEDY__##name

typedef Norikv__V1__RecoverResponse recover_response;
typedef Norikv__V1__ClosedShard closed_shard;

static const char help[] =
    "Usage: norikvctl recover [OPTION...] [--lost NODE[,NODE...]]\n"
    "\n"
    "Recover shards that have permanently lost a majority of their replicas. Each such shard\n"
    "restarts from its most up-to-date surviving replica, or empty if no replica has survived.\n"
    "This can lose acknowledged writes, and the data directories of the lost nodes can never be\n"
    "used again. If a lost node can be repaired, start it instead. A running node that has reset\n"
    "itself counts as lost, but the intact part of its data is a survivor.\n"
    "\n"
    "A shard whose survivor is missing or is known to be outdated rejects clients until you\n"
    "restore or accept it. The command prints the commands for these shards. To print them\n"
    "again after the recovery, run the command without --lost.\n"
    "\n"
    "Without --confirm, the command only prints the plan, and the command that carries out\n"
    "exactly that plan. All other nodes must be running, so check that the plan lists all of\n"
    "them as surviving nodes. If the printed command is interrupted, repeat it.\n"
    "\n"
    "If the system shard restarts, the cluster version is held and the deletion of backups is\n"
    "suspended. If the cluster has a secret, anonymous clients also lose all access. The\n"
    "command prints how to undo each of these changes.\n"
    "\n"
    "On a secured cluster, use the token of root (auth.admin_token_file) or the cluster secret.\n"
    "Without the system shard, a gateway accepts other users only until it restarts or its\n"
    "cached user list expires, which takes ten minutes by default (auth.users_max_age_ms).\n"
    "\n"
    "  --lost NODES      the comma-separated IDs of the nodes whose data is lost\n"
    "  --confirm         carry out the plan, and wait until every shard has a leader\n"
    "  --plan ID         fail if the situation has changed since the plan with this ID was\n"
    "                    printed; required if a lost node has had another data directory\n"
    "  --after-version VERSION\n"
    "                    give the restarted shards versions above VERSION, such as the highest\n"
    "                    fencing token that your applications have received\n"
    "  --discard-corrupt\n"
    "                    if all up-to-date replicas of a shard are corrupt, delete them, and\n"
    "                    restart the shard from an older replica or empty; omit --lost if no\n"
    "                    node is lost\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the request was rejected, or if shards are still\n"
    "unavailable after --confirm; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl recover --lost n2,n3\n"
    "  norikvctl recover --lost n2,n3 --plan 5d1f0c27a9e3b846 --confirm\n";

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
    nk_shard_list_format(&list, shards, count);
    (void)fputs((const char *)list.data, stdout);
    nk_buf_deinit(&list);
}

struct age {
    uint64_t count;

    /* One of 'd', 'h', 'm' and 's'. */
    char unit;
};

static struct age age_of(uint64_t wall_ms)
{
    static const struct {
        uint64_t seconds;
        char suffix;
    } units[] = {{86400, 'd'}, {3600, 'h'}, {60, 'm'}, {1, 's'}};
    uint64_t now_s = (uint64_t)time(NULL);
    uint64_t age_s = now_s - nk_min_u64(wall_ms / NK_MS_PER_SEC, now_s);
    size_t unit = 0;
    while (unit + 1 < NK_COUNT_OF(units) && age_s < 2 * units[unit].seconds) {
        unit++;
    }
    return (struct age){age_s / units[unit].seconds, units[unit].suffix};
}

/* `current_ms` is the earliest value of that field among the shards with the same action. */
static void print_action(const Norikv__V1__UnavailableShard *shard, uint64_t current_ms)
{
    if (shard->action == ACTION(PROMOTE)) {
        (void)printf("Restart from the replica on %s%s", shard->node_id,
                     shard->salvaged  ? ", which is the intact part of its corrupt store"
                     : shard->learner ? ", which was not a voter and may be incomplete"
                                      : "");
        struct age age = age_of(current_ms);
        if (current_ms != 0) {
            (void)printf(" (last known to be current %" PRIu64 "%c ago)", age.count, age.unit);
        } else {
            (void)fputs(" (not known to have been current)", stdout);
        }
    } else if (shard->action == ACTION(RECREATE)) {
        (void)fputs("Re-create as empty shards, because no intact replica has survived", stdout);
    } else if (shard->action == ACTION(SKIP_CORRUPT)) {
        (void)fputs("Leave unavailable, because all up-to-date replicas are corrupt", stdout);
    } else {
        (void)fputs("Wait for an election, because a quorum has survived", stdout);
    }
}

static bool has_same_action(const Norikv__V1__UnavailableShard *a,
                            const Norikv__V1__UnavailableShard *b)
{
    return a->action == b->action && a->learner == b->learner && a->salvaged == b->salvaged &&
           strcmp(a->node_id, b->node_id) == 0 && (a->current_ms == 0) == (b->current_ms == 0) &&
           age_of(a->current_ms).unit == age_of(b->current_ms).unit;
}

/* Prints an ascending list, which may end with the system shard, on indented lines. */
static void print_shards(const recover_response *plan, const uint32_t *shards, size_t count)
{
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

/* Prints the unavailable shards, grouped by their action and the magnitude of their age. */
static void print_actions(const recover_response *plan)
{
    bool *printed = nk_alloc_zero(plan->n_unavailable, sizeof *printed);
    uint32_t *shards = nk_alloc_zero(plan->n_unavailable, sizeof *shards);
    for (size_t first = 0; first < plan->n_unavailable; first++) {
        if (printed[first]) {
            continue;
        }
        size_t count = 0;
        uint64_t current_ms = UINT64_MAX;
        for (size_t i = first; i < plan->n_unavailable; i++) {
            if (i == first ||
                (!printed[i] && has_same_action(plan->unavailable[first], plan->unavailable[i]))) {
                printed[i] = true;
                shards[count++] = plan->unavailable[i]->shard;
                current_ms = nk_min_u64(current_ms, plan->unavailable[i]->current_ms);
            }
        }
        print_action(plan->unavailable[first], current_ms);
        (void)puts(":");
        print_shards(plan, shards, count);
    }
    nk_free(shards);
    nk_free(printed);
}

static const char *describe_reason(const closed_shard *shard)
{
    switch (shard->reason) {
    case REASON(NO_SURVIVOR):
        return "no survivor";
    case REASON(REPLACED):
        return "survivor was replaced";
    case REASON(SALVAGED):
        return "survivor was salvaged";
    case REASON(BEHIND_BACKUP):
        return "survivor is behind the backup";
    case REASON(BEHIND_REPLICA):
        return "survivor is behind another replica";
    case REASON(MISSED_WRITES):
        return "survivor has missed writes";
    case REASON(MEMBERS_UNKNOWN):
        return "survivor may have been replaced";
    case REASON(BACKUPS_UNREADABLE):
        return "backups are unreadable";
    default:
        return shard->remedy == REMEDY(REPEAT_RESTORE) ? "restore is unfinished"
                                                       : "closed by an earlier command";
    }
}

static void add_age(struct ctl_table *table, uint64_t wall_ms)
{
    struct age age = age_of(wall_ms);
    char cell[CTL_CELL_SIZE];
    (void)snprintf(cell, sizeof cell, "%" PRIu64 "%c ago", age.count, age.unit);
    ctl_table_add(table, wall_ms != 0 ? cell : "-");
}

/* Collects the shards from closed_shards[first] onward that are in the same group as that shard,
 * and marks them as printed. Returns their number, and the time of their latest write. */
static size_t collect_group(const recover_response *plan, size_t first,
                            bool (*same_group)(const closed_shard *a, const closed_shard *b),
                            bool *printed, uint32_t *out_shards, uint64_t *out_last_write_ms)
{
    size_t count = 0;
    *out_last_write_ms = 0;
    for (size_t i = first; i < plan->n_closed_shards; i++) {
        const closed_shard *shard = plan->closed_shards[i];
        if (same_group(plan->closed_shards[first], shard)) {
            printed[i] = true;
            out_shards[count++] = shard->shard;
            *out_last_write_ms = nk_max_u64(*out_last_write_ms, shard->last_write_ms);
        }
    }
    return count;
}

static bool has_same_row(const closed_shard *a, const closed_shard *b)
{
    return a->reason == b->reason && a->remedy == b->remedy &&
           strcmp(a->backup_id, b->backup_id) == 0;
}

static void print_closed_shards(const recover_response *plan)
{
    static const char *const headers[] = {"REASON", "SURVIVOR'S LAST WRITE", "NEWEST BACKUP",
                                          "REMEDY", "SHARDS"};
    if (plan->n_closed_shards == 0) {
        return;
    }

    /* A shard does not record why it was closed, so only the plan that closes it has a reason. */
    bool closes = false;
    for (size_t i = 0; i < plan->n_closed_shards; i++) {
        closes |= plan->closed_shards[i]->reason != REASON(ALREADY_CLOSED);
    }
    (void)printf("\n%s until you restore or accept them:\n",
                 closes ? "The recovery closes these shards" : "These shards remain closed");
    struct ctl_table table;
    size_t first_column = closes ? 0 : 1;
    ctl_table_init(&table, headers + first_column, NK_COUNT_OF(headers) - first_column);
    bool *printed = nk_alloc_zero(plan->n_closed_shards, sizeof *printed);
    uint32_t *shards = nk_alloc_zero(plan->n_closed_shards, sizeof *shards);
    for (size_t first = 0; first < plan->n_closed_shards; first++) {
        if (printed[first]) {
            continue;
        }
        const closed_shard *shard = plan->closed_shards[first];
        uint64_t last_write_ms;
        size_t count = collect_group(plan, first, has_same_row, printed, shards, &last_write_ms);
        if (closes) {
            ctl_table_add(&table, describe_reason(shard));
        }
        add_age(&table, last_write_ms);
        add_age(&table, shard->backup_ms);
        ctl_table_add(&table, shard->remedy == REMEDY(READ_BACKUPS) ? "unknown"
                              : shard->remedy == REMEDY(ACCEPT)     ? "accept"
                                                                    : "restore");
        ctl_table_add_ranges(&table, shards, count);
    }
    ctl_table_end(&table);
    nk_free(shards);
    nk_free(printed);
}

static bool lacks_backup(const closed_shard *shard)
{
    return shard->remedy == REMEDY(ACCEPT) && shard->backup_id[0] == '\0' &&
           shard->corrupt_backup_id[0] == '\0';
}

static bool has_same_command(const closed_shard *a, const closed_shard *b)
{
    bool names_backup = a->remedy == REMEDY(RESTORE) || a->remedy == REMEDY(REPLACE);
    return a->remedy == b->remedy && strcmp(a->corrupt_backup_id, b->corrupt_backup_id) == 0 &&
           (names_backup ? strcmp(a->backup_id, b->backup_id) == 0
                         : lacks_backup(a) == lacks_backup(b));
}

static void print_remedy(const closed_shard *shard, const char *list, const char *options)
{
    if (shard->corrupt_backup_id[0] != '\0') {
        (void)printf("Warning: Backup %s has newer data for shards %s, but that data is corrupt.\n"
                     "If you can repair its files, verify the backup and repeat this command.\n",
                     shard->corrupt_backup_id, list);
    }
    switch (shard->remedy) {
    case REMEDY(RESTORE):
        (void)printf("To refill the empty shards from their newest backup, run:\n"
                     "  norikvctl restore %s --shards %s%s\n",
                     shard->backup_id, list, options);
        break;
    case REMEDY(REPLACE):
        (void)printf("To replace the shards whose newest backup is ahead of their data, run:\n"
                     "  norikvctl restore %s --shards %s --replace%s\n",
                     shard->backup_id, list, options);
        break;
    case REMEDY(ACCEPT):
        if (lacks_backup(shard)) {
            (void)printf(
                "Warning: No backup of this cluster contains shards %s.\n"
                "If you expected one, check backup.target and repeat this command. If this "
                "cluster\n"
                "was created from a backup, you can restore the shards without survivors from it.\n"
                "To reopen the shards with their current contents, which may be empty, run:\n",
                list);
        } else {
            (void)puts("To reopen the shards for which this cluster has no newer backup, run:");
        }
        (void)printf("  norikvctl accept --shards %s%s\n", list, options);
        break;
    case REMEDY(REPEAT_RESTORE):
        (void)printf(
            "A restore of shards %s is unfinished. Unless it is still running, repeat it, or\n"
            "see \"Finish an interrupted restore\" in the manual.\n",
            list);
        break;
    default:
        (void)printf(
            "Make the backup target readable, and repeat this command to see whether shards %s\n"
            "need a restore. If the backups are lost, reopen the shards with the accept command.\n",
            list);
        break;
    }
}

static void print_remedies(const recover_response *result, const char *options)
{
    bool *printed = nk_alloc_zero(result->n_closed_shards + 1, sizeof *printed);
    uint32_t *shards = nk_alloc_zero(result->n_closed_shards + 1, sizeof *shards);
    for (size_t first = 0; first < result->n_closed_shards; first++) {
        if (!printed[first]) {
            uint64_t last_write_ms;
            size_t count =
                collect_group(result, first, has_same_command, printed, shards, &last_write_ms);
            struct nk_buf list = {0};
            nk_shard_list_format(&list, shards, count);
            (void)putchar('\n');
            print_remedy(result->closed_shards[first], (const char *)list.data, options);
            nk_buf_deinit(&list);
        }
    }
    nk_free(shards);
    nk_free(printed);
}

static void print_stores(const recover_response *plan)
{
    (void)fputs("\nSurviving nodes: ", stdout);
    for (size_t i = 0; i < plan->n_surviving_nodes; i++) {
        (void)printf("%s%s", i > 0 ? ", " : "", plan->surviving_nodes[i]);
    }
    (void)putchar('\n');
    for (size_t i = 0; i < plan->n_lost_stores; i++) {
        (void)printf("%-17s%s on %s\n", i == 0 ? "Lost stores:" : "",
                     plan->lost_stores[i]->store_id, plan->lost_stores[i]->node_id);
    }
}

/* The warnings that have been printed about the settings that a recovery changes because the
 * survivors may have missed a change to them. */
struct precautions {
    bool holds_version;
    bool suspends_deletion;
    bool denies_anonymous;
};

/* Prints the warnings of the plan that are not yet in *printed, and adds them. */
static void print_precautions(const recover_response *plan, struct precautions *printed,
                              const struct ctl_common *common)
{
    FILE *stream = common->json ? stderr : stdout;
    const char *options = ctl_cluster_options(common);
    if (!has_changes(plan) && !plan->banned) {
        return;
    }
    if (plan->version_held && !is_complete(plan) && !printed->holds_version) {
        printed->holds_version = true;
        (void)fprintf(
            stream,
            "Warning: The cluster version is held after the recovery, so no upgrade becomes\n"
            "final until you run: norikvctl cluster-version release%s\n",
            options);
    }
    if (plan->suspends_deletion && !printed->suspends_deletion) {
        printed->suspends_deletion = true;
        (void)fprintf(
            stream,
            "Warning: No backups are deleted after the recovery. Review the schedules, and\n"
            "then run: norikvctl backup resume-deletion%s\n",
            options);
    }
    if (plan->denies_anonymous && !printed->denies_anonymous) {
        printed->denies_anonymous = true;
        (void)fprintf(
            stream,
            "Warning: Restarting the system shard of a cluster with a secret denies all\n"
            "anonymous access, so norikvctl needs --secret-file or --token-file. To grant the\n"
            "access again, first add any missing tenants. If etcd clients have no credentials,\n"
            "add \"--keyspace default\" to this command: norikvctl user set anonymous --admin%s\n",
            options);
    }
    (void)fflush(stream);
}

static void warn_about_replacements(const recover_response *plan)
{
    for (size_t i = 0; i < plan->n_lost_stores; i++) {
        const Norikv__V1__LostStore *lost = plan->lost_stores[i];
        if (lost->node_id_reused) {
            (void)printf("Warning: Store %s has replaced an earlier store of %s. If it is only\n"
                         "unreachable, this plan discards the writes that it has acknowledged.\n",
                         lost->store_id, lost->node_id);
        }
    }
}

static bool is_surviving_node(const recover_response *plan, const char *node_id)
{
    bool found = false;
    for (size_t i = 0; i < plan->n_surviving_nodes; i++) {
        found |= strcmp(plan->surviving_nodes[i], node_id) == 0;
    }
    return found;
}

static void warn_about_stopped_nodes(const recover_response *plan)
{
    bool any_stopped = false;
    for (size_t i = 0; i < plan->n_lost_stores; i++) {
        any_stopped |= !is_surviving_node(plan, plan->lost_stores[i]->node_id);
    }
    if (any_stopped) {
        (void)puts(
            "Warning: A recovery discards the data of every node not listed as surviving, "
            "including\n"
            "data_dir/lost. If such a node's disk is readable, start the node first, even if its\n"
            "data is corrupt. Otherwise, wipe its data directory before you start it again, "
            "because\n"
            "the lost nodes may still form a quorum.");
    }
}

static void warn_about_set_aside_data(const recover_response *plan)
{
    for (size_t i = 0; i < plan->n_set_aside; i++) {
        const Norikv__V1__SetAsideData *data = plan->set_aside[i];
        if (data->n_salvageable_shards > 0) {
            (void)printf("Warning: This plan loses newer writes that %s has set aside, for:\n",
                         data->node_id);
            print_shards(plan, data->salvageable_shards, data->n_salvageable_shards);
            (void)printf(
                "To keep them, stop %s, run \"norikv-server --salvage\" with its usual settings,\n"
                "start it, and review the plan again with %s in --lost. If the salvage does not\n"
                "change the store, the data is corrupt.\n",
                data->node_id, data->node_id);
        }
        if (data->n_unusable_shards > 0) {
            (void)printf(
                "Warning: This plan loses newer writes that follow corrupt data on %s. They\n"
                "remain in its data_dir/lost or data_dir/salvaged, for:\n",
                data->node_id);
            print_shards(plan, data->unusable_shards, data->n_unusable_shards);
        }
    }
}

static void print_warnings(const recover_response *plan)
{
    warn_about_set_aside_data(plan);
    warn_about_replacements(plan);
    warn_about_stopped_nodes(plan);
    (void)puts("Warning: A recovery can lose acknowledged writes, and changes to users, backup\n"
               "schedules and placement. It cancels all decommissions.");
    if (!plan->has_backup && plan->backup_error[0] == '\0') {
        (void)puts("Warning: No backup of this cluster was found. If you expected one, make sure\n"
                   "that backup.target is mounted, because a backup may be newer than a survivor.");
    }
    if (count_data_shards(plan, plan->recreated_shards, plan->n_recreated_shards) <
        plan->n_recreated_shards) {
        (void)puts("Warning: All users and backup schedules are lost with the system shard.");
    }
}

static const char *describe_availability(const recover_response *result)
{
    return result->n_closed_shards > 0 ? "but some shards are closed"
                                       : "and every shard is available";
}

/* `is_reviewed` omits the general warnings, which the preview of the plan has printed. */
static void print_plan(const recover_response *plan, bool is_reviewed)
{
    print_actions(plan);
    if (is_complete(plan)) {
        /* The warnings are omitted, because healthy replacements may now have the same node IDs. */
        (void)printf("The recovery is already complete, %s.\n", describe_availability(plan));
        print_closed_shards(plan);
    } else if (has_changes(plan) || plan->banned) {
        print_closed_shards(plan);
        print_stores(plan);
        (void)putchar('\n');
        if (!is_reviewed) {
            print_warnings(plan);
        }
    } else if (count_action(plan, ACTION(SKIP_CORRUPT)) == 0) {
        (void)puts(
            "No shard has lost its quorum. Use the remove command to remove the lost nodes.");
    }
    if (plan->backup_error[0] != '\0' && plan->n_closed_shards > 0) {
        (void)printf("Warning: The backups cannot be read: %s\n", plan->backup_error);
    }
    (void)fflush(stdout);
}

static void print_outcome(const recover_response *result, const Norikv__V1__RecoverRequest *request,
                          bool was_complete, const char *options)
{
    if (!result->banned) {
        return;
    }
    if (is_complete(result) && !was_complete) {
        (void)printf("\nThe recovery is complete, %s.\n", describe_availability(result));

        /* A lost node that is running may hold the only replicas of the restarted shards. */
        for (size_t i = 0; i < request->n_lost_nodes; i++) {
            if (!is_surviving_node(result, request->lost_nodes[i])) {
                (void)printf("To restore redundancy, replace %s with a node whose data directory "
                             "is empty.\n",
                             request->lost_nodes[i]);
            }
        }
    }
    print_remedies(result, options);
}

/* Prints the command that carries out the plan. */
static void print_confirmation(const struct ctl_common *common, const recover_response *plan,
                               const Norikv__V1__RecoverRequest *request)
{
    struct nk_buf line = {0};
    nk_buf_printf(&line, CTL_PROGRAM " recover");
    if (request->n_lost_nodes > 0) {
        struct nk_buf nodes = {0};
        for (size_t i = 0; i < request->n_lost_nodes; i++) {
            nk_buf_printf(&nodes, "%s%s", i > 0 ? "," : "", request->lost_nodes[i]);
        }
        nk_buf_printf(&line, " --lost");
        ctl_append_argument(&line, (const char *)nodes.data);
        nk_buf_deinit(&nodes);
    }
    if (request->discard_corrupt) {
        nk_buf_printf(&line, " --discard-corrupt");
    }

    /* Only the term of the version matters. */
    if (request->after_term != 0) {
        nk_buf_printf(&line, " --after-version %" PRIu64 ".0", request->after_term);
    }
    const char *plan_id = request->plan_id[0] != '\0' ? request->plan_id : plan->plan_id;
    if (plan_id[0] != '\0') {
        nk_buf_printf(&line, " --plan");
        ctl_append_argument(&line, plan_id);
    }
    if (common->timeout_ms != 0) {
        nk_buf_printf(&line, " --timeout %" PRIu64 "ms", common->timeout_ms);
    }
    (void)printf("\nNothing was changed. To carry out this plan%s, run:\n  %s%s --confirm\n",
                 plan->n_set_aside > 0 ? " and lose the writes named above" : "",
                 (const char *)line.data, ctl_cluster_options(common));
    nk_buf_deinit(&line);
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
 * NULL after an error. Prints the precautions that a later round adds. */
static const recover_response *run_recovery(struct ctl_admin *command,
                                            Norikv__V1__RecoverRequest *request,
                                            struct precautions *precautions)
{
    request->confirm = true;
    command->waiting = true;
    size_t fewest = SIZE_MAX;
    uint64_t deadline_us = 0;
    uint64_t idle_rounds = 0;
    const recover_response *response;
    while ((response = call_recover(command, request)) != NULL) {
        print_precautions(response, precautions, &command->common);
        if (response->n_unavailable < fewest) {
            fewest = response->n_unavailable;
            idle_rounds = 0;
            deadline_us = ctl_now_us() + STALL_TIMEOUT_US;
        }
        if (response->n_unavailable == count_action(response, ACTION(SKIP_CORRUPT)) ||
            ctl_now_us() >= deadline_us) {
            break;
        }
        (void)poll(NULL, 0, (int)nk_backoff(PAUSE_MS_MIN, PAUSE_MS_MAX, idle_rounds++));
    }
    return response;
}

static void recover(struct ctl_admin *command, Norikv__V1__RecoverRequest *request, bool confirm)
{
    const recover_response *response = call_recover(command, request);
    if (response == NULL) {
        return;
    }
    bool was_complete = is_complete(response);
    if (!command->common.json) {
        print_plan(response, confirm && request->plan_id[0] != '\0');
    }
    struct precautions precautions = {0};
    print_precautions(response, &precautions, &command->common);
    if (confirm && !was_complete) {
        response = run_recovery(command, request, &precautions);
    }
    if (response == NULL) {
        return;
    }
    if (command->common.json) {
        ctl_json_message(&response->base);
    } else if (!confirm && has_changes(response)) {
        print_confirmation(&command->common, response, request);
    } else {
        print_outcome(response, request, was_complete, ctl_cluster_options(&command->common));
    }
    if (confirm && response->n_unavailable > 0) {
        (void)fflush(stdout);
        (void)ctl_fail(command->name,
                       response->n_unavailable == count_action(response, ACTION(SKIP_CORRUPT))
                           ? "all up-to-date replicas of some shards are corrupt; add "
                             "--discard-corrupt to delete those replicas"
                           : "some shards are still unavailable; resolve any divergence that "
                             "the status command reports, check the disks of the surviving "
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
    const char *plan_id = NULL;
    struct ctl_version after_version = {0};
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--lost", CTL_OPTION_TEXTS, &lost},
        {"--confirm", CTL_OPTION_FLAG, &confirm},
        {"--plan", CTL_OPTION_TEXT, &plan_id},
        {"--after-version", CTL_OPTION_VERSION, &after_version},
        {"--discard-corrupt", CTL_OPTION_FLAG, &discard_corrupt},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, INT_MAX)) {
        return ctl_admin_end(&command);
    }
    if (command.argument_count > 0) {
        ctl_admin_usage_error(
            &command, "unexpected argument; separate node IDs with commas, as in --lost n2,n3");
        return ctl_admin_end(&command);
    }
    if (plan_id != NULL && plan_id[0] == '\0') {
        ctl_admin_usage_error(&command, "--plan requires the ID of a plan");
        return ctl_admin_end(&command);
    }
    struct nk_arena names;
    nk_arena_init(&names, NK_KIB, 0);
    Norikv__V1__RecoverRequest request = NORIKV__V1__RECOVER_REQUEST__INIT;
    request.discard_corrupt = discard_corrupt;
    request.plan_id = plan_id != NULL ? (char *)plan_id : request.plan_id;
    request.after_term = after_version.term;
    for (size_t i = 0; i < lost.count; i++) {
        add_lost_nodes(lost.items[i], &names, &request);
    }
    recover(&command, &request, confirm);
    nk_free(request.lost_nodes);
    nk_arena_deinit(&names);
    return ctl_admin_end(&command);
}
