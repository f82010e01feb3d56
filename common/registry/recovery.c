#include "common/registry/recovery.h"

#include <string.h>

#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/registry/users.h"
#include "common/service/schema.h"
#include "proto/binary.h"
#include "proto/frame.h"

#define LINEAGE_OFFSET 8

/* An ID that a bootstrap has created begins with an odd number. After a salvage, it begins with
 * twice the number of salvages. */
static uint32_t generation_of(const uint8_t id[16])
{
    return nk_get_u32(id) % 2 == 1 ? 0 : nk_get_u32(id) / 2;
}

void nk_cluster_id_advance(uint8_t id[16], uint64_t store)
{
    nk_put_u32(id + 4, (uint32_t)nk_xxh64(nk_bytes_of(id, NK_CLUSTER_ID_BYTES), store));
    nk_put_u32(id, 2 * (generation_of(id) + 1));
}

bool nk_cluster_id_descends_from(const uint8_t id[16], const uint8_t origin[16])
{
    size_t offset = generation_of(origin) < generation_of(id) ? LINEAGE_OFFSET : 0;
    return memcmp(id + offset, origin + offset, NK_CLUSTER_ID_BYTES - offset) == 0;
}

/* A restore raises terms to the Unix time, which the survivors may not have seen. The margin also
 * applies to that time, because elections can advance a term faster than the clock. */
uint64_t nk_recovery_term(uint64_t highest_term, uint64_t wall_ms)
{
    return nk_max_u64(wall_ms / 1000, nk_min_u64(highest_term, UINT32_MAX)) +
           NK_RECOVERY_TERM_MARGIN;
}

/* A survivor may have missed a change to a retention policy, and a deletion cannot be undone. */
bool nk_recovery_suspends_deletion(const struct nk_system_restart *restart)
{
    return restart->last_index == 0 || restart->may_have_backups;
}

/* Appends an admin state that suspends the deletion of backups. A re-created shard has lost the
 * record of the cluster's backups, and its operation IDs start again, so it also writes new backups
 * to a new directory. */
static void encode_admin_state(const struct nk_system_restart *restart, struct nk_buf *out)
{
    const struct nk_cluster_registry *registry = restart->registry;
    uint8_t directory[2 * sizeof(uint64_t)];
    struct nk_bytes cluster_id = nk_bytes_of(registry->cluster_id, sizeof registry->cluster_id);
    nk_put_u64(directory, nk_xxh64(cluster_id, registry->recovery_term));
    nk_put_u64(directory + 8, nk_xxh64(cluster_id, nk_get_u64(directory)));
    Norikv__Internal__V1__BackupOwnership ownership = NORIKV__INTERNAL__V1__BACKUP_OWNERSHIP__INIT;
    ownership.directory = (ProtobufCBinaryData){sizeof directory, directory};
    Norikv__Internal__V1__AdminState state = NORIKV__INTERNAL__V1__ADMIN_STATE__INIT;
    state.ownership = restart->last_index == 0 ? &ownership : NULL;
    state.deletion_suspended = true;
    nk_pack(&state.base, out);
}

/* Appends a user list that denies anonymous access. Every restart of the system shard writes
 * this list, because no survivor can show that it has not missed the removal of that access.
 *
 * The addition of a tenant or of a certificate user may have been lost in the same way. Granting
 * anonymous access again must not expose that tenant's keyspace or admit that certificate.
 *
 * If the survivor's list predates cluster version 0.13.0, its users must not regain access by a
 * name alone, whether it is that of a keyspace or of a certificate. */
static void encode_user_restrictions(const struct nk_system_restart *restart, struct nk_buf *out)
{
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)NK_USER_ANONYMOUS;
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = (Norikv__V1__User *[]){&anonymous};
    list.n_users = 1;
    list.has_had_tenants = true;
    list.has_had_certificates = true;
    list.is_recovered = true;
    list.requires_issuers = nk_schema_has(restart->registry->cluster_version, NK_SCHEMA_ISSUERS);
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
                                const struct nk_system_restart *restart)
{
    *first = (struct nk_recovery_system_command){
        .command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT,
        .survivor = NORIKV__INTERNAL__V1__SURVIVOR_POSITION__INIT,
    };
    first->command.records = first->record_list;
    if (nk_recovery_suspends_deletion(restart)) {
        encode_admin_state(restart, &first->values[first->command.n_records]);
        add_system_record(first, NK_ADMIN_STATE_KEY);
    }
    if (restart->has_secret) {
        encode_user_restrictions(restart, &first->values[first->command.n_records]);
        add_system_record(first, NK_USERS_KEY);
    }
    if (restart->last_index > 0) {
        /* An import that names a survivor prepends its values, which protobuf merges with the
         * stored values. The first entry for anonymous applies, so the survivor keeps its other
         * users. A stored admin state cannot override the suspension, because a field that is false
         * is not encoded. */
        first->survivor.term = restart->last_term;
        first->survivor.index = restart->last_index;
        first->command.survivor = &first->survivor;
    }
    return first->command.n_records > 0 ? &first->command : NULL;
}

void nk_recovery_system_command_deinit(struct nk_recovery_system_command *first)
{
    for (size_t i = 0; i < NK_COUNT_OF(first->values); i++) {
        nk_buf_deinit(&first->values[i]);
    }
}
