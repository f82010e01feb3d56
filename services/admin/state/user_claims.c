#include "services/admin/state/user_claims.h"

#include "common/base/buf.h"
#include "common/registry/issuers.h"
#include "proto/binary.h"

enum claim {
    CLAIM_NAME,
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

static void add_claim(struct user_claims *claims, enum claim claim, const char *name,
                      ProtobufCBinaryData hash)
{
    struct nk_buf key = encode_claim(claim, name, hash);
    (void)nk_map_put(&claims->keys, nk_buf_bytes(&key), claims);
    nk_buf_deinit(&key);
}

static bool has_claim(const struct user_claims *claims, enum claim claim, const char *name,
                      ProtobufCBinaryData hash)
{
    struct nk_buf key = encode_claim(claim, name, hash);
    bool found = nk_map_get(&claims->keys, nk_buf_bytes(&key)) != NULL;
    nk_buf_deinit(&key);
    return found;
}

void user_claims_init(struct user_claims *claims)
{
    nk_map_init(&claims->keys);
}

void user_claims_deinit(struct user_claims *claims)
{
    nk_map_deinit(&claims->keys);
}

void user_claims_add(struct user_claims *claims, const Norikv__V1__User *user)
{
    const ProtobufCBinaryData none = {0};
    add_claim(claims, CLAIM_NAME, user->name, none);
    for (size_t i = 0; i < user->n_previous_tokens; i++) {
        add_claim(claims, CLAIM_TOKEN, "", user->previous_tokens[i]->token_sha256);
    }
    if (!user->certificate) {
        add_claim(claims, CLAIM_TOKEN, "", user->token_sha256);
        return;
    }
    const char *name = nk_user_common_name(user);
    add_claim(claims, CLAIM_COMMON_NAME, name, none);
    if (nk_user_is_unbound(user)) {
        add_claim(claims, CLAIM_UNBOUND_NAME, name, none);
    }
    for (size_t i = 0; i < user->n_issuers; i++) {
        add_claim(claims, CLAIM_IDENTITY, name, user->issuers[i]->fingerprint);
    }
}

bool user_claims_conflict(const struct user_claims *claims, const Norikv__V1__User *user)
{
    const ProtobufCBinaryData none = {0};
    bool found = has_claim(claims, CLAIM_NAME, user->name, none);
    if (!user->certificate) {
        return found || has_claim(claims, CLAIM_TOKEN, "", user->token_sha256);
    }
    const char *name = nk_user_common_name(user);
    found |= has_claim(claims, nk_user_is_unbound(user) ? CLAIM_COMMON_NAME : CLAIM_UNBOUND_NAME,
                       name, none);
    for (size_t i = 0; i < user->n_issuers; i++) {
        found |= has_claim(claims, CLAIM_IDENTITY, name, user->issuers[i]->fingerprint);
    }
    return found;
}
