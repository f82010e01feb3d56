#include "common/registry/recovery.h"

#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "proto/frame.h"

/* The lost replicas are assumed to be fewer than this many terms ahead of the survivors or of the
 * Unix time, whichever is higher. */
#define TERM_MARGIN ((uint64_t)1 << 20)

/* A restore raises terms to the Unix time, which the survivors may not have seen. The margin also
 * applies to that time, because elections can advance a term faster than the clock. */
uint64_t nk_recovery_term(uint64_t highest_term, uint64_t wall_ms)
{
    return nk_max_u64(wall_ms / 1000, nk_min_u64(highest_term, UINT32_MAX)) + TERM_MARGIN;
}

/* Appends the admin state with which a re-created system shard starts. The record of the cluster's
 * backups is lost and operation IDs start again, so deletion is suspended, and new backups are
 * written to a new directory. */
static void encode_initial_admin_state(const struct nk_cluster_registry *registry,
                                       struct nk_buf *out)
{
    uint8_t directory[2 * sizeof(uint64_t)];
    struct nk_bytes cluster_id = nk_bytes_of(registry->cluster_id, sizeof registry->cluster_id);
    nk_put_u64(directory, nk_xxh64(cluster_id, registry->recovery_term));
    nk_put_u64(directory + 8, nk_xxh64(cluster_id, nk_get_u64(directory)));
    Norikv__Internal__V1__BackupOwnership ownership = NORIKV__INTERNAL__V1__BACKUP_OWNERSHIP__INIT;
    ownership.directory = (ProtobufCBinaryData){sizeof directory, directory};
    Norikv__Internal__V1__AdminState state = NORIKV__INTERNAL__V1__ADMIN_STATE__INIT;
    state.ownership = &ownership;
    state.deletion_suspended = true;
    nk_pack(&state.base, out);
}

/* Appends a user list that only denies anonymous access. Every restart of the system shard writes
 * this list, because no survivor can show that it has not missed the removal of that access. */
static void encode_anonymous_denial(struct nk_buf *out)
{
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)NK_USER_ANONYMOUS;
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = (Norikv__V1__User *[]){&anonymous};
    list.n_users = 1;
    nk_pack(&list.base, out);
}

/* Adds a record whose value has been encoded into the next element of `values`. */
static void add_system_record(struct nk_recovery_system_command *first, const char *key)
{
    size_t i = first->command.n_records++;
    norikv__internal__v1__restored_record__init(&first->records[i]);
    first->records[i].key = nk_binary_of(nk_bytes_of_string(key));
    first->records[i].value = nk_binary_of(nk_buf_bytes(&first->values[i]));
    first->record_list[i] = &first->records[i];
}

Norikv__Internal__V1__RestoreCommand *
nk_recovery_system_command_init(struct nk_recovery_system_command *first,
                                const struct nk_cluster_registry *registry, bool has_secret,
                                uint64_t last_term, uint64_t last_index)
{
    *first = (struct nk_recovery_system_command){
        .command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT,
        .survivor = NORIKV__INTERNAL__V1__SURVIVOR_POSITION__INIT,
    };
    first->command.records = first->record_list;
    if (last_index == 0) {
        encode_initial_admin_state(registry, &first->values[0]);
        add_system_record(first, NK_ADMIN_STATE_KEY);
    } else {
        /* An import that names a survivor prepends its value. Protobuf merges the two lists, and
         * the first entry for anonymous applies, so the survivor keeps its other users. */
        first->survivor.term = last_term;
        first->survivor.index = last_index;
        first->command.survivor = &first->survivor;
    }
    if (has_secret) {
        encode_anonymous_denial(&first->values[first->command.n_records]);
        add_system_record(first, NK_USERS_KEY);
    }
    return first->command.n_records > 0 ? &first->command : NULL;
}

void nk_recovery_system_command_deinit(struct nk_recovery_system_command *first)
{
    for (size_t i = 0; i < NK_COUNT_OF(first->values); i++) {
        nk_buf_deinit(&first->values[i]);
    }
}
