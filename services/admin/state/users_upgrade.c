#include "services/admin/state/users_upgrade.h"

#include "common/base/hash.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "proto/norikv/internal/v1/keyspace.pb-c.h"
#include "services/admin/state/users.h"

static void handle_keyspace_status(struct nk_call *call, enum nk_err err, const char *,
                                   struct nk_bytes packed)
{
    struct users_upgrade *upgrade = NK_CONTAINER_OF(call, struct users_upgrade, call);
    struct admin *admin = upgrade->admin;
    upgrade->admin = NULL;
    nk_buf_deinit(&upgrade->request);
    if (err != NK_OK || users_stored(admin) == NULL || !users_need_upgrade(admin)) {
        return;
    }
    Norikv__Internal__V1__KeyspaceResponse *response =
        norikv__internal__v1__keyspace_response__unpack(NULL, packed.size, packed.data);
    if (response != NULL && response->status != NULL &&
        users_upgrade(admin, response->status->keys + response->status->leases > 0)) {
        nk_log_warn(&admin->env->log, "admin",
                    "anonymous keeps the keyspace default, which a tenant also gets if its login "
                    "fails",
                    NK_LOG_TEXT("advice", "give its clients a user, and run norikvctl user remove "
                                          "anonymous"));
    }
    message_free(response);
}

void users_upgrade_tick(struct users_upgrade *upgrade, struct admin *admin)
{
    if (admin->context->secret == NULL || upgrade->admin != NULL ||
        !system_record_is_complete(admin->users, system_record_last_ticket(admin->users))) {
        return;
    }
    if (users_stored(admin) == NULL) {
        (void)system_record_refresh(admin->users);
    } else if (users_need_upgrade(admin)) {
        struct nk_bytes name = nk_bytes_of_string(NK_DEFAULT_KEYSPACE);
        Norikv__Internal__V1__KeyspaceRead read = NORIKV__INTERNAL__V1__KEYSPACE_READ__INIT;
        read.keyspace = nk_binary_of(name);
        nk_pack(&read.base, &upgrade->request);
        upgrade->admin = admin;
        upgrade->call = (struct nk_call){
            .callee = NK_CALLEE_LEADER,
            .shard = nk_shard_of_key(name, admin->identity.total_shards),
            .op = SHARD_OP(KEYSPACE_READ),
            .request = nk_buf_bytes(&upgrade->request),
            .timeout_us = UINT64_MAX,
            .done = handle_keyspace_status,
        };
        nk_call_begin(admin->calls, &upgrade->call);
    }
}
