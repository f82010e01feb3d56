#include "services/admin/state/user_views.h"

#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/secret/secret.h"
#include "proto/frame.h"
#include "services/admin/state/messages.h"

typedef Norikv__V1__User user_message;

void issuers_redact(user_message *user)
{
    for (size_t i = 0; i < user->n_issuers; i++) {
        user->issuers[i]->certificate.len = 0;
        user->issuers[i]->subject_hash = 0;
        user->issuers[i]->key_id_hash = 0;
    }
}

uint64_t users_hash_permissions(const user_message *user)
{
    user_message permissions = NORIKV__V1__USER__INIT;
    permissions.admin = user->admin;
    permissions.operator_ = user->operator_;
    permissions.read = user->read;
    permissions.n_read = user->n_read;
    permissions.write = user->write;
    permissions.n_write = user->n_write;
    permissions.keyspace = user->keyspace;
    struct nk_buf packed = {0};
    nk_pack(&permissions.base, &packed);
    uint64_t hash = nk_xxh64(nk_buf_bytes(&packed), 0) | 1;
    nk_buf_deinit(&packed);
    return hash;
}

user_message *users_copy_without_tokens(const user_message *user)
{
    user_message *copy = message_copy(&user->base);
    copy->permissions_hash = users_hash_permissions(user);
    copy->token_fingerprint =
        user->token_sha256.len == NK_TOKEN_HASH_BYTES ? nk_get_u64(user->token_sha256.data) : 0;
    copy->token_sha256.len = 0;
    for (size_t i = 0; i < copy->n_previous_tokens; i++) {
        copy->previous_tokens[i]->token_sha256.len = 0;
    }
    issuers_redact(copy);
    return copy;
}
