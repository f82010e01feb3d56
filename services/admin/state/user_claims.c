#include "services/admin/state/user_claims.h"

#include "common/base/alloc.h"
#include "common/base/buf.h"
#include "common/registry/issuers.h"
#include "common/registry/users.h"
#include "proto/binary.h"

enum claim {
    CLAIM_KEYSPACE,
    CLAIM_TOKEN,

    /* The common name of any certificate user, and that of a user without an issuer. */
    CLAIM_COMMON_NAME,
    CLAIM_UNBOUND_NAME,

    /* A common name together with the fingerprint of an issuer. */
    CLAIM_IDENTITY,
};

static struct nk_buf encode_claim(enum claim claim, const char *name, ProtobufCBinaryData hash)
{
    struct nk_buf key = {0};
    nk_buf_append_u8(&key, (uint8_t)claim);
    nk_buf_append(&key, nk_bytes_of(name, strlen(name) + 1));
    nk_buf_append(&key, nk_bytes_of_binary(hash));
    return key;
}

static void count_claim(struct user_claims *claims, enum claim claim, const char *name,
                        ProtobufCBinaryData hash, bool is_added)
{
    struct nk_buf key = encode_claim(claim, name, hash);
    size_t *count = nk_map_get(&claims->counts, nk_buf_bytes(&key));
    if (count == NULL) {
        count = nk_alloc_zero(1, sizeof *count);
        (void)nk_map_put(&claims->counts, nk_buf_bytes(&key), count);
    }
    *count = is_added ? *count + 1 : *count - 1;
    if (*count == 0) {
        nk_free(nk_map_remove(&claims->counts, nk_buf_bytes(&key)));
    }
    nk_buf_deinit(&key);
}

static bool has_claim(const struct user_claims *claims, enum claim claim, const char *name,
                      ProtobufCBinaryData hash)
{
    struct nk_buf key = encode_claim(claim, name, hash);
    bool found = nk_map_get(&claims->counts, nk_buf_bytes(&key)) != NULL;
    nk_buf_deinit(&key);
    return found;
}

void user_claims_init(struct user_claims *claims)
{
    nk_map_init(&claims->counts);
}

void user_claims_deinit(struct user_claims *claims)
{
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&claims->counts, &at)) != NULL;) {
        nk_free(entry->value);
    }
    nk_map_deinit(&claims->counts);
}

static void count_claims(struct user_claims *claims, const Norikv__V1__User *user, bool is_added)
{
    const ProtobufCBinaryData none = {0};
    if (strcmp(user->name, NK_USER_ANONYMOUS) == 0) {
        return;
    }
    if (user->keyspace != NULL) {
        count_claim(claims, CLAIM_KEYSPACE, user->keyspace->name, none, is_added);
    }
    for (size_t i = 0; i < user->n_previous_tokens; i++) {
        count_claim(claims, CLAIM_TOKEN, "", user->previous_tokens[i]->token_sha256, is_added);
    }
    if (!user->certificate) {
        count_claim(claims, CLAIM_TOKEN, "", user->token_sha256, is_added);
        return;
    }
    const char *name = nk_user_common_name(user);
    count_claim(claims, CLAIM_COMMON_NAME, name, none, is_added);
    if (nk_user_is_unbound(user)) {
        count_claim(claims, CLAIM_UNBOUND_NAME, name, none, is_added);
    }
    for (size_t i = 0; i < user->n_issuers; i++) {
        count_claim(claims, CLAIM_IDENTITY, name, user->issuers[i]->fingerprint, is_added);
    }
}

void user_claims_add(struct user_claims *claims, const Norikv__V1__User *user)
{
    count_claims(claims, user, true);
}

void user_claims_remove(struct user_claims *claims, const Norikv__V1__User *user)
{
    count_claims(claims, user, false);
}

bool user_claims_conflict(const struct user_claims *claims, const Norikv__V1__User *user)
{
    if (!user->certificate) {
        return user->token_sha256.len > 0 && has_claim(claims, CLAIM_TOKEN, "", user->token_sha256);
    }
    const char *name = nk_user_common_name(user);
    bool found =
        has_claim(claims, nk_user_is_unbound(user) ? CLAIM_COMMON_NAME : CLAIM_UNBOUND_NAME, name,
                  (ProtobufCBinaryData){0});
    for (size_t i = 0; i < user->n_issuers; i++) {
        found |= has_claim(claims, CLAIM_IDENTITY, name, user->issuers[i]->fingerprint);
    }
    return found;
}

bool user_claims_has_keyspace(const struct user_claims *claims, const char *name)
{
    return has_claim(claims, CLAIM_KEYSPACE, name, (ProtobufCBinaryData){0});
}
