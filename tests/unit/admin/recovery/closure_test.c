#include "services/admin/recovery/closure.h"

#include <criterion/criterion.h>

#include "common/base/hash.h"
#include "proto/binary.h"

#define REASON(name) NORIKV__V1__CLOSED_SHARD__REASON__##name
#define REMEDY(name) NORIKV__V1__CLOSED_SHARD__REMEDY__##name
#define OPEN         (-1)

/* The survivor is on n1. Its log ends at term 2 and index 10, and lists n1, n2 and n3. */
struct situation {
    /* The term of the group in the views of n1 and n4, or 0, and whether each view lists n1. */
    uint64_t view_terms[2];
    bool listed[2];

    /* The write that the view of n4 has, or zeros. */
    uint64_t write_term;
    uint64_t write_index;

    /* Whether the cluster consists of n1 to n3 only. */
    bool three_nodes;

    /* Whether n4 is lost too. Otherwise, `spare_id` is the highest replica ID that it has had. */
    bool spare_lost;
    uint64_t spare_id;

    /* Whether the replication factor is 2 instead of 3. */
    bool factor_lowered;

    /* The last index, in term 2, of a backup in which the shard is corrupt, or 0. */
    uint64_t corrupt_index;
    uint64_t backup_term;
    uint64_t backup_index;
    bool backups_unreadable;
    bool no_survivor;
};

/* `reason` is OPEN if the shard must not be closed. */
static void expect_closure(struct situation situation, int reason, int remedy)
{
    struct nk_buf encoded = {0};
    struct raft_configuration configuration = {.count = 3};
    for (size_t i = 0; i < configuration.count; i++) {
        configuration.members[i] = (struct raft_member){i + 1, i + 1, RAFT_VOTER, RAFT_VOTER};
    }
    raft_configuration_encode(&configuration, &encoded);
    Norikv__Internal__V1__RecoveryReplica replica = {.id = 1,
                                                     .last_term = 2,
                                                     .last_index = 10,
                                                     .configuration =
                                                         nk_binary_of(nk_buf_bytes(&encoded))};
    uint32_t hash = (uint32_t)nk_xxh64(nk_bytes_of_string("n1"), 0);
    Norikv__Internal__V1__GossipedGroup groups[2];
    Norikv__Internal__V1__GossipedGroup *lists[2] = {&groups[0], &groups[1]};
    Norikv__Internal__V1__RecoveryReport messages[2];
    struct recovery_report items[2] = {{.node_id = "n1"}, {.node_id = "n4"}};
    for (size_t i = 0; i < 2; i++) {
        groups[i] = (Norikv__Internal__V1__GossipedGroup){.term = situation.view_terms[i],
                                                          .node_hashes = &hash,
                                                          .n_node_hashes = situation.listed[i]};
        messages[i] = (Norikv__Internal__V1__RecoveryReport){
            .store = 1 + 3 * i, .groups = &lists[i], .n_groups = situation.view_terms[i] != 0};
        messages[i].highest_replica_ids = &situation.spare_id;
        items[i].message = &messages[i];
    }
    groups[1].write_term = situation.write_term;
    groups[1].write_index = situation.write_index;
    struct nk_store_record stores[] = {
        {.store = 1, .node_id = "n1", .state = NK_STORE_ACTIVE},
        {.store = 2, .node_id = "n2", .state = NK_STORE_REMOVED, .banned = true},
        {.store = 3, .node_id = "n3", .state = NK_STORE_REMOVED, .banned = true},
        {.store = 4, .node_id = "n4", .state = NK_STORE_ACTIVE, .banned = situation.spare_lost},
    };
    const struct nk_cluster_registry registry = {.settings.replication_factor =
                                                     situation.factor_lowered ? 2 : 3,
                                                 .stores = stores,
                                                 .store_count = situation.three_nodes ? 3 : 4};
    const struct recovery_reports reports = {
        .items = items, .count = situation.three_nodes || situation.spare_lost ? 1 : 2};
    struct shard_backup backup = {.id = situation.backup_term != 0 ? "backup" : NULL,
                                  .term = situation.backup_term,
                                  .index = situation.backup_index};
    struct shard_backup corrupt = {0};
    if (situation.corrupt_index != 0) {
        corrupt =
            (struct shard_backup){.id = "corrupt", .term = 2, .index = situation.corrupt_index};
    }
    const struct newest_backups backups = {.shards = &backup,
                                           .corrupt_shards = &corrupt,
                                           .error = {situation.backups_unreadable ? 'x' : '\0'}};
    const struct closure_input input = {&reports, &registry, &backups};
    const struct shard_plan plan = {.best = {.store = 1, .replica = &replica}};
    struct closure closure;
    bool closed = closure_of_restart(&input, 0, situation.no_survivor ? NULL : &plan, &closure);
    cr_expect_eq(closed ? (int)closure.description.reason : OPEN, reason);
    cr_expect_eq(closed ? (int)closure.description.remedy : OPEN, remedy);
    nk_buf_deinit(&encoded);
}

#define EXPECT(reason, remedy, ...) expect_closure((struct situation){__VA_ARGS__}, reason, remedy)
#define CURRENT                     .view_terms = {2, 2}, .listed = {true, true}

Test(recovery_closure, shard_without_a_survivor_is_closed)
{
    EXPECT(REASON(NO_SURVIVOR), REMEDY(RESTORE), .no_survivor = true, .backup_term = 1);
    EXPECT(REASON(NO_SURVIVOR), REMEDY(ACCEPT), .no_survivor = true);
}

Test(recovery_closure, survivor_is_compared_with_the_log_position_of_the_backup)
{
    EXPECT(OPEN, OPEN, CURRENT, .backup_term = 2, .backup_index = 10);
    EXPECT(OPEN, OPEN, CURRENT, .backup_term = 1, .backup_index = 99);
    EXPECT(REASON(BEHIND_BACKUP), REMEDY(REPLACE), CURRENT, .backup_term = 2, .backup_index = 11);
    EXPECT(REASON(BEHIND_BACKUP), REMEDY(REPLACE), CURRENT, .backup_term = 3, .backup_index = 5);
    EXPECT(REASON(BACKUPS_UNREADABLE), REMEDY(READ_BACKUPS), CURRENT, .backups_unreadable = true);
}

Test(recovery_closure, corrupt_backup_closes_the_shard_but_is_not_recommended)
{
    EXPECT(REASON(BEHIND_BACKUP), REMEDY(ACCEPT), CURRENT, .corrupt_index = 11, .backup_term = 1);
    EXPECT(OPEN, OPEN, CURRENT, .corrupt_index = 10);
}

Test(recovery_closure, newest_view_of_any_node_reveals_a_replaced_survivor)
{
    EXPECT(REASON(REPLACED), REMEDY(ACCEPT), .view_terms = {0, 2});
    EXPECT(REASON(REPLACED), REMEDY(ACCEPT), .view_terms = {2, 2}, .listed = {true, false});
    EXPECT(REASON(REPLACED), REMEDY(ACCEPT), .view_terms = {2, 2}, .listed = {false, true});
    EXPECT(REASON(REPLACED), REMEDY(REPLACE), .view_terms = {0, 3}, .backup_term = 3);
    EXPECT(OPEN, OPEN, .view_terms = {2, 3}, .listed = {false, true});
}

Test(recovery_closure, unknown_members_close_the_shard_only_if_a_replacement_was_possible)
{
    EXPECT(REASON(MEMBERS_UNKNOWN), REMEDY(ACCEPT), .view_terms = {0, 1}, .listed = {true, true},
           .spare_id = 4);
    EXPECT(REASON(MEMBERS_UNKNOWN), REMEDY(ACCEPT), .spare_lost = true);
    EXPECT(REASON(MEMBERS_UNKNOWN), REMEDY(ACCEPT), .three_nodes = true, .factor_lowered = true);
    EXPECT(OPEN, OPEN, .three_nodes = true);
    EXPECT(OPEN, OPEN, .spare_id = 0);
    EXPECT(OPEN, OPEN, .spare_id = 2);
}

Test(recovery_closure, survivor_that_lacks_a_reported_write_is_closed)
{
    EXPECT(REASON(MISSED_WRITES), REMEDY(ACCEPT), CURRENT, .write_term = 2, .write_index = 11);
    EXPECT(REASON(MISSED_WRITES), REMEDY(ACCEPT), CURRENT, .write_term = 3, .write_index = 5);
    EXPECT(OPEN, OPEN, CURRENT, .write_term = 2, .write_index = 10);
    EXPECT(OPEN, OPEN, CURRENT, .write_term = 1, .write_index = 99);
}
