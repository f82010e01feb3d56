#include "services/admin/recovery/plan.h"

#include <criterion/criterion.h>

#include "common/registry/users.h"
#include "common/service/version.h"
#include "proto/binary.h"

#define WALL_SECONDS ((uint64_t)1800000000)

struct outcome {
    size_t recreated_count;
    uint64_t term;
};

/* Plans a recovery from the loss of n2, which had the only replica of the system shard. An earlier
 * recovery has banned n3 and a previous store of n2, and has re-created shard 0 on n1. Appends the
 * steps of the restart stage to `out_steps`, unless it is NULL. */
static struct outcome plan_recovery(uint64_t registry_index, bool names_n3, bool closed,
                                    bool has_secret, struct nk_buf *out_steps)
{
    struct nk_buf configuration = {0};
    const struct raft_configuration sole_voter = {.count = 1,
                                                  .members = {{1, 1, RAFT_VOTER, RAFT_VOTER}}};
    raft_configuration_encode(&sole_voter, &configuration);
    Norikv__Internal__V1__SurvivorPosition no_survivor = {.index = 0};
    Norikv__Internal__V1__RecoveryReplica replica = {
        .id = 1,
        .last_term = 1,
        .last_index = 1,
        .configuration = nk_binary_of(nk_buf_bytes(&configuration)),
        .awaiting_restore = closed ? &no_survivor : NULL,
    };
    const Norikv__Internal__V1__RecoveryReport message = {
        .store = 1,
        .n_replicas = 1,
        .replicas = (Norikv__Internal__V1__RecoveryReplica *[]){&replica},
        .n_highest_replica_ids = 2,
        .highest_replica_ids = (uint64_t[]){1, 0},
    };
    struct nk_store_record stores[] = {
        {.store = 1, .node_id = "n1", .state = NK_STORE_ACTIVE},
        {.store = 2, .node_id = "n2", .state = NK_STORE_ACTIVE},
        {.store = 3, .node_id = "n3", .state = NK_STORE_REMOVED, .banned = true},
        {.store = 4, .node_id = "n2", .state = NK_STORE_REMOVED, .banned = true},
    };
    struct nk_first_configuration first = {.member_count = 1, .voter_count = 1};
    struct recovery_report report = {.node_id = "n1", .message = &message};
    report.registry = (struct nk_cluster_registry){
        .version = {.recovery = 1, .index = registry_index},
        .cluster_version = nk_version_current(),
        .settings.total_shards = 1,
        .recreated_shards = (uint32_t[]){0},
        .recreated_count = 1,
        .stores = stores,
        .store_count = 4,
        .first_configurations = &first,
    };
    const struct recovery_reports reports = {.total_shards = 1, .items = &report, .count = 1};
    const Norikv__V1__RecoverRequest request = {
        .n_lost_nodes = names_n3 ? 2 : 1,
        .lost_nodes = (char *[]){stores[1].node_id, stores[2].node_id}};
    struct nk_cluster *gossip;
    nk_cluster_new(&gossip);
    struct shard_backup no_backup[2] = {0};
    const struct newest_backups backups = {.shards = no_backup, .corrupt_shards = no_backup};
    const struct recovery_input input = {.request = &request,
                                         .previous = &reports,
                                         .current = &reports,
                                         .gossip = gossip,
                                         .backups = &backups,
                                         .wall_ms = WALL_SECONDS * 1000,
                                         .has_secret = has_secret};

    char text[256];
    struct nk_text reason;
    nk_text_init(&reason, text, sizeof text);
    struct recovery_plan plan;
    cr_assert_eq(recovery_plan_init(&input, &plan, &reason), NK_OK, "%s", text);
    struct outcome outcome = {plan.registry.recreated_count, plan.registry.recovery_term};
    if (out_steps != NULL) {
        plan.stage = RECOVERY_RESTART;
        recovery_plan_encode_steps(&plan, &report, out_steps);
    }
    recovery_plan_deinit(&plan);
    nk_cluster_free(&gossip);
    nk_buf_deinit(&configuration);
    return outcome;
}

static size_t count_recreated_shards(uint64_t registry_index, bool names_n3, bool closed)
{
    return plan_recovery(registry_index, names_n3, closed, false, NULL).recreated_count;
}

Test(recovery_plan, term_exceeds_the_elections_after_a_restore_that_the_survivors_missed)
{
    cr_expect_gt(plan_recovery(7, false, false, false, NULL).term, WALL_SECONDS + 1000);
}

Test(recovery_plan, keeps_the_recreated_shards_of_an_unfinished_recovery)
{
    cr_expect_eq(count_recreated_shards(0, false, false), 2);
}

Test(recovery_plan, replaces_the_recreated_shards_of_a_finished_recovery)
{
    cr_expect_eq(count_recreated_shards(7, false, false), 1);
}

Test(recovery_plan, keeps_the_recreated_shards_if_a_node_is_added_to_the_command)
{
    cr_expect_eq(count_recreated_shards(7, true, false), 2);
}

Test(recovery_plan, keeps_the_recreated_shards_while_one_of_them_is_closed)
{
    cr_expect_eq(count_recreated_shards(7, false, true), 2);
}

Test(recovery_plan, a_recreated_system_shard_denies_anonymous_access_if_there_is_a_secret)
{
    for (size_t has_secret = 0; has_secret < 2; has_secret++) {
        struct nk_buf bytes = {0};
        (void)plan_recovery(7, false, false, has_secret, &bytes);
        Norikv__Internal__V1__RecoverySteps *steps =
            norikv__internal__v1__recovery_steps__unpack(NULL, bytes.size, bytes.data);
        const Norikv__Internal__V1__RestoreCommand *command =
            steps->steps[steps->n_steps - 1]->first_command;
        cr_assert_eq(command->n_records, 1 + has_secret);
        if (has_secret) {
            const Norikv__Internal__V1__RestoredRecord *record = command->records[1];
            cr_expect(
                nk_bytes_equal(nk_bytes_of_binary(record->key), nk_bytes_of_string(NK_USERS_KEY)));
            Norikv__Internal__V1__UserList *list = norikv__internal__v1__user_list__unpack(
                NULL, record->value.len, record->value.data);
            cr_assert_eq(list->n_users, 1);
            cr_expect_str_eq(list->users[0]->name, NK_USER_ANONYMOUS);
            cr_expect_not(list->users[0]->admin);
            norikv__internal__v1__user_list__free_unpacked(list, NULL);
        }
        norikv__internal__v1__recovery_steps__free_unpacked(steps, NULL);
        nk_buf_deinit(&bytes);
    }
}
