#include "services/admin/recovery/plan.h"

#include <criterion/criterion.h>

#include "common/registry/replica_id.h"
#include "common/registry/users.h"
#include "common/service/version.h"
#include "proto/binary.h"

#define WALL_SECONDS ((uint64_t)1800000000)

/* The store of n2 is lost, which had the only replica of the system shard. An earlier recovery has
 * banned n3 and another store of n2, and has re-created shard 0 on n1. */
struct situation {
    /* Whether the system shard has yet to store the registry of the earlier recovery. */
    bool unfinished;
    bool names_n3;
    bool closed;
    bool has_secret;

    /* Whether the lost store has replaced the banned store of n2, instead of preceding it. */
    bool replacement_lost;

    /* Whether n1 has a replica of the system shard, and the number of its additional entries. */
    bool system_survivor;
    uint64_t extra_entries;
    bool has_backup;

    /* Whether a recovery has already banned the lost store, and saved a term of 1000. */
    bool banned;

    /* Whether shard 0 has a leader. Its group has no member on a lost store. */
    bool data_shard_available;

    /* The current term of n1's replica of the system shard. */
    uint64_t system_term;

    /* The highest ID that a replica of shard 0 has had on n1, if it is not 1. */
    uint64_t highest_id;

    /* Whether each replica of n1 already leads its shard as the only voter. */
    bool restarted;

    /* Whether n1 has a new store, which the registry does not list, and whether it has no data. */
    bool new_store;
    bool empty;

    /* The last usable and the last intact index of the system shard in n1's directory lost/. */
    uint64_t set_aside_usable;
    uint64_t set_aside_newest;

    /* The fields of the request. `plan_id` may be NULL. */
    bool confirm;
    char *plan_id;
    uint64_t after_term;
};

struct outcome {
    enum nk_err err;
    size_t recreated_count;
    uint64_t term;
    bool version_held;
    char plan_id[17];
    bool system_survivor_is_behind;
};

/* Appends the steps of the restart stage to `out_steps`, unless it is NULL. */
static struct outcome plan_recovery(struct situation situation, struct nk_buf *out_steps)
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
        .leads = situation.restarted || situation.data_shard_available,
        .awaiting_restore = situation.closed ? &no_survivor : NULL,
    };
    struct nk_buf system_configuration = {0};
    const struct raft_configuration two_voters = {
        .count = 2, .members = {{1, 1, RAFT_VOTER, RAFT_VOTER}, {2, 2, RAFT_VOTER, RAFT_VOTER}}};
    raft_configuration_encode(situation.restarted ? &sole_voter : &two_voters,
                              &system_configuration);
    Norikv__Internal__V1__RecoveryReplica system_replica = {
        .shard = 1,
        .id = 1,
        .term = situation.system_term,
        .last_term = 1,
        .last_index = 1 + situation.extra_entries,
        .leads = situation.restarted,
        .configuration = nk_binary_of(nk_buf_bytes(&system_configuration)),
    };
    Norikv__Internal__V1__SetAsideShard set_aside = {
        .shard = 1,
        .usable_term = 1,
        .usable_index = situation.set_aside_usable,
        .newest_term = 1,
        .newest_index = situation.set_aside_newest,
    };
    const Norikv__Internal__V1__RecoveryReport message = {
        .n_set_aside = 1,
        .set_aside = (Norikv__Internal__V1__SetAsideShard *[]){&set_aside},
        .store = situation.new_store ? 5 : 1,
        .n_replicas = situation.empty ? 0 : 1 + (size_t)situation.system_survivor,
        .replicas = (Norikv__Internal__V1__RecoveryReplica *[]){&replica, &system_replica},
        .n_highest_replica_ids = 2,
        .highest_replica_ids = (uint64_t[]){nk_max_u64(situation.highest_id, 1), 0},
    };
    struct nk_store_record stores[] = {
        {.store = 1, .node_id = "n1", .state = NK_STORE_ACTIVE},
        {.store = 2, .node_id = "n2", .state = NK_STORE_ACTIVE},
        {.store = 3, .node_id = "n3", .state = NK_STORE_REMOVED, .banned = true},
        {.store = 4, .node_id = "n2", .state = NK_STORE_REMOVED, .banned = true},
    };
    if (situation.banned) {
        stores[1].state = NK_STORE_REMOVED;
        stores[1].banned = true;
    }
    if (situation.replacement_lost) {
        struct nk_store_record lost = stores[1];
        stores[1] = stores[3];
        stores[3] = lost;
    }
    struct nk_first_configuration first = {.member_count = 1, .voter_count = 1};
    struct recovery_report report = {.node_id = "n1", .message = &message};
    report.registry = (struct nk_cluster_registry){
        .version = {.recovery = 1, .index = situation.unfinished ? 0 : 7},
        .cluster_version = nk_version_current(),
        .recovery_term = situation.banned ? 1000 : 0,
        .settings.total_shards = 1,
        .recreated_shards = (uint32_t[]){0},
        .recreated_count = 1,
        .stores = stores,
        .store_count = 4,
        .first_configurations = &first,
    };
    const struct recovery_reports reports = {.total_shards = 1, .items = &report, .count = 1};
    const Norikv__V1__RecoverRequest request = {
        .confirm = situation.confirm,
        .plan_id = situation.plan_id != NULL ? situation.plan_id : (char[]){""},
        .after_term = situation.after_term,
        .n_lost_nodes = situation.names_n3 || situation.new_store ? 2 : 1,
        .lost_nodes = (char *[]){stores[1].node_id, stores[situation.new_store ? 0 : 2].node_id}};
    struct nk_cluster *gossip;
    nk_cluster_new(&gossip);
    struct shard_backup no_backup[2] = {0};
    struct shard_backup backup[2] = {{.id = situation.has_backup ? "backup" : NULL}};
    const struct newest_backups backups = {.shards = backup, .corrupt_shards = no_backup};
    const struct recovery_input input = {.request = &request,
                                         .previous = &reports,
                                         .current = &reports,
                                         .gossip = gossip,
                                         .backups = &backups,
                                         .wall_ms = WALL_SECONDS * 1000,
                                         .has_secret = situation.has_secret};

    char text[256];
    struct nk_text reason;
    nk_text_init(&reason, text, sizeof text);
    struct recovery_plan plan = {0};
    struct outcome outcome = {.err = recovery_plan_init(&input, &plan, &reason)};
    outcome.recreated_count = plan.registry.recreated_count;
    outcome.term = plan.registry.recovery_term;
    outcome.version_held = plan.registry.version_held;
    memcpy(outcome.plan_id, plan.id, sizeof plan.id);
    outcome.system_survivor_is_behind = outcome.err == NK_OK && plan.shards[1].best_is_behind;
    if (out_steps != NULL) {
        cr_assert_eq(outcome.err, NK_OK, "%s", text);
        plan.stage = RECOVERY_RESTART;
        recovery_plan_encode_steps(&plan, &report, out_steps);
    }
    recovery_plan_deinit(&plan);
    nk_cluster_free(&gossip);
    nk_buf_deinit(&configuration);
    nk_buf_deinit(&system_configuration);
    return outcome;
}

#define PLAN(...) plan_recovery((struct situation){__VA_ARGS__}, NULL)

Test(recovery_plan, term_exceeds_the_elections_after_a_restore_that_the_survivors_missed)
{
    cr_expect_gt(PLAN(0).term, WALL_SECONDS + 1000);
}

Test(recovery_plan, term_exceeds_that_of_a_lost_replica_that_a_recovery_has_created)
{
    uint64_t term = 4000000000;
    cr_expect_gt(
        PLAN(.empty = true, .highest_id = REPLICA_IDS_ADDED_MIN + term * REPLICA_IDS_PER_TERM).term,
        term);
}

Test(recovery_plan, survivor_is_behind_newer_data_that_was_set_aside)
{
    cr_expect_not(PLAN(.system_survivor = true, .set_aside_newest = 1).system_survivor_is_behind);
    cr_expect(PLAN(.system_survivor = true, .set_aside_newest = 2).system_survivor_is_behind);
}

Test(recovery_plan, only_a_reviewed_plan_gives_up_data_that_a_salvage_could_use)
{
    struct situation situation = {
        .system_survivor = true, .set_aside_usable = 1, .set_aside_newest = 2, .confirm = true};
    cr_expect_eq(plan_recovery(situation, NULL).err, NK_OK);
    situation.set_aside_usable = 2;
    cr_expect_eq(plan_recovery(situation, NULL).err, NK_CONFLICT);
    situation.confirm = false;
    struct outcome preview = plan_recovery(situation, NULL);
    situation.confirm = true;
    situation.plan_id = preview.plan_id;
    cr_expect_eq(plan_recovery(situation, NULL).err, NK_OK);
}

Test(recovery_plan, proceeds_without_any_member_only_if_a_new_store_has_data)
{
    cr_expect_eq(PLAN(.new_store = true).err, NK_OK);
    cr_expect_eq(PLAN(.new_store = true, .empty = true).err, NK_CONFLICT);
}

Test(recovery_plan, keeps_the_recreated_shards_of_an_unfinished_recovery)
{
    cr_expect_eq(PLAN(.unfinished = true).recreated_count, 2);
}

Test(recovery_plan, replaces_the_recreated_shards_of_a_finished_recovery)
{
    cr_expect_eq(PLAN(0).recreated_count, 1);
}

Test(recovery_plan, keeps_the_recreated_shards_if_a_node_is_added_to_the_command)
{
    cr_expect_eq(PLAN(.names_n3 = true).recreated_count, 2);
}

Test(recovery_plan, keeps_the_recreated_shards_while_one_of_them_is_closed)
{
    cr_expect_eq(PLAN(.closed = true).recreated_count, 2);
}

Test(recovery_plan, keeps_the_recreated_shards_when_no_shard_is_left_to_restart)
{
    struct outcome outcome = PLAN(.unfinished = true, .system_survivor = true, .restarted = true);
    cr_expect_eq(outcome.err, NK_OK);
    cr_expect_eq(outcome.recreated_count, 1);
}

Test(recovery_plan, a_recreated_system_shard_denies_anonymous_access_if_there_is_a_secret)
{
    for (size_t has_secret = 0; has_secret < 2; has_secret++) {
        struct nk_buf bytes = {0};
        (void)plan_recovery((struct situation){.has_secret = has_secret}, &bytes);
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

static bool records_lost_users(struct situation situation)
{
    struct nk_buf bytes = {0};
    situation.has_secret = true;
    cr_assert_eq(plan_recovery(situation, &bytes).err, NK_OK);
    Norikv__Internal__V1__RecoverySteps *steps =
        norikv__internal__v1__recovery_steps__unpack(NULL, bytes.size, bytes.data);
    const Norikv__Internal__V1__RestoreCommand *command =
        steps->steps[steps->n_steps - 1]->first_command;
    ProtobufCBinaryData value = command->records[command->n_records - 1]->value;
    Norikv__Internal__V1__UserList *list =
        norikv__internal__v1__user_list__unpack(NULL, value.len, value.data);
    bool has_both = list->has_had_tenants && list->has_had_certificates;
    norikv__internal__v1__user_list__free_unpacked(list, NULL);
    norikv__internal__v1__recovery_steps__free_unpacked(steps, NULL);
    nk_buf_deinit(&bytes);
    return has_both;
}

Test(recovery_plan, a_restarted_system_shard_assumes_that_it_has_lost_tenants_and_certificates)
{
    cr_expect(records_lost_users((struct situation){0}));
    cr_expect(records_lost_users((struct situation){.system_survivor = true}));
}

Test(recovery_plan, bans_a_replacement_only_with_the_id_of_the_plan)
{
    cr_expect_eq(PLAN(.confirm = true).err, NK_OK);
    cr_expect_eq(PLAN(.replacement_lost = true, .confirm = true).err, NK_CONFLICT);
    struct outcome preview = PLAN(.replacement_lost = true);
    cr_assert_eq(preview.err, NK_OK);
    cr_expect_eq(PLAN(.replacement_lost = true, .confirm = true, .plan_id = preview.plan_id).err,
                 NK_OK);
}

Test(recovery_plan, rejects_the_id_of_a_plan_whose_survivor_has_changed)
{
    struct outcome preview = PLAN(.system_survivor = true);
    cr_expect_eq(PLAN(.system_survivor = true, .confirm = true, .plan_id = preview.plan_id).err,
                 NK_OK);
    cr_expect_eq(PLAN(.system_survivor = true, .extra_entries = 1, .confirm = true,
                      .plan_id = preview.plan_id)
                     .err,
                 NK_CONFLICT);
}

Test(recovery_plan, an_outdated_id_only_completes_its_own_recovery)
{
    struct outcome preview = PLAN(.system_survivor = true);
    const struct situation interrupted = {.system_survivor = true,
                                          .data_shard_available = true,
                                          .banned = true,
                                          .unfinished = true,
                                          .confirm = true,
                                          .plan_id = preview.plan_id};
    cr_expect_eq(plan_recovery(interrupted, NULL).err, NK_OK);

    struct situation finished = interrupted;
    finished.restarted = true;
    cr_expect_eq(plan_recovery(finished, NULL).err, NK_OK);

    struct situation other_bans = interrupted;
    other_bans.plan_id = (char[]){"0123456789abcdef"};
    cr_expect_eq(plan_recovery(other_bans, NULL).err, NK_CONFLICT);

    struct situation failed_again = interrupted;
    failed_again.system_term = 1000;
    cr_expect_eq(plan_recovery(failed_again, NULL).err, NK_CONFLICT);

    struct situation other_failure = interrupted;
    other_failure.data_shard_available = false;
    other_failure.extra_entries = 1;
    cr_expect_eq(plan_recovery(other_failure, NULL).err, NK_CONFLICT);

    /* A plan that bans no further store can be reviewed and confirmed as well. */
    other_failure.plan_id = NULL;
    preview = plan_recovery(other_failure, NULL);
    cr_assert_str_not_empty(preview.plan_id);
    other_failure.plan_id = preview.plan_id;
    cr_expect_eq(plan_recovery(other_failure, NULL).err, NK_OK);
}

Test(recovery_plan, term_exceeds_the_term_in_the_request)
{
    cr_expect_gt(PLAN(.after_term = 2 * WALL_SECONDS).term, 2 * WALL_SECONDS + 1000);
    cr_expect_gt(PLAN(.after_term = 1).term, WALL_SECONDS + 1000);
    cr_expect_eq(PLAN(.after_term = UINT64_MAX).err, NK_CONFLICT);
}

Test(recovery_plan, holds_the_cluster_version_if_the_system_shard_has_no_leader)
{
    cr_expect(PLAN(0).version_held);
    cr_expect(PLAN(.system_survivor = true).version_held);
}

/* Returns the number of records in the first command of the system shard. */
static size_t count_amended_records(struct situation situation)
{
    struct nk_buf bytes = {0};
    situation.system_survivor = true;
    (void)plan_recovery(situation, &bytes);
    Norikv__Internal__V1__RecoverySteps *steps =
        norikv__internal__v1__recovery_steps__unpack(NULL, bytes.size, bytes.data);
    const Norikv__Internal__V1__RestoreCommand *command =
        steps->steps[steps->n_steps - 1]->first_command;
    size_t count = command != NULL ? command->n_records : 0;
    norikv__internal__v1__recovery_steps__free_unpacked(steps, NULL);
    nk_buf_deinit(&bytes);
    return count;
}

Test(recovery_plan, suspends_deletion_if_the_cluster_has_backups)
{
    cr_expect_eq(count_amended_records((struct situation){0}), 0);
    cr_expect_eq(count_amended_records((struct situation){.has_backup = true}), 1);
    struct situation secured = {.has_backup = true, .has_secret = true};
    cr_expect_eq(count_amended_records(secured), 2);
}
