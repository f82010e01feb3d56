#include "services/gateway/auth/issuers.h"

#include "common/service/schema.h"
#include "common/service/version.h"

/* The ways in which a user accepts an authority. */
enum acceptance {
    /* The user stores the authority, or requires it to be in tls.client_ca_file. */
    ACCEPTS_STORED = 1,
    ACCEPTS_IN_FILE,

    /* The authority is an intermediate, and requires a chain that leads to that file. */
    ACCEPTS_BELOW_FILE,

    /* The user comes from an earlier release, and accepts every chain that leads to the file until
     * the upgrade to 0.13.0 is finalized. */
    ACCEPTS_ANY_IN_FILE,
};

/* `fingerprint` may be NULL. Both inputs are SHA-256 hashes, so their XOR is as hard to collide as
 * a hash of both, and a request needs no further hashing. */
static void add_credential(struct gateway_certificate_credentials *credentials,
                           const uint8_t name_hash[static NK_TOKEN_HASH_BYTES],
                           enum acceptance acceptance, const uint8_t *fingerprint)
{
    static_assert(NK_FINGERPRINT_BYTES == NK_TOKEN_HASH_BYTES);
    uint8_t *credential = credentials->items[credentials->count++];
    for (size_t i = 0; i < NK_TOKEN_HASH_BYTES; i++) {
        credential[i] = name_hash[i] ^ (fingerprint != NULL ? fingerprint[i] : 0);
    }
    credential[0] ^= (uint8_t)acceptance;
}

struct gateway_certificate_credentials
gateway_credentials_of_user(const Norikv__V1__User *user,
                            const uint8_t name_hash[static NK_TOKEN_HASH_BYTES])
{
    struct gateway_certificate_credentials credentials = {0};
    if (user->n_issuers == 0) {
        add_credential(&credentials, name_hash, ACCEPTS_ANY_IN_FILE, NULL);
        return credentials;
    }
    for (size_t i = 0; i < nk_min_size(user->n_issuers, NK_USER_ISSUERS_MAX); i++) {
        const Norikv__V1__Issuer *issuer = user->issuers[i];
        if (issuer->fingerprint.len == NK_FINGERPRINT_BYTES) {
            add_credential(&credentials, name_hash,
                           issuer->stored         ? ACCEPTS_STORED
                           : issuer->intermediate ? ACCEPTS_BELOW_FILE
                                                  : ACCEPTS_IN_FILE,
                           issuer->fingerprint.data);
        }
    }
    return credentials;
}

struct gateway_certificate_credentials
gateway_credentials_of_certificate(const struct nk_certificate_origin *origin,
                                   const uint8_t name_hash[static NK_TOKEN_HASH_BYTES],
                                   bool requires_issuers)
{
    struct gateway_certificate_credentials credentials = {0};
    bool is_in_file = origin->source == NK_ISSUER_IN_FILE;
    if (!is_in_file && origin->source != NK_ISSUER_STORED) {
        return credentials;
    }

    /* The issuer is the authority that has signed the certificate itself. An intermediate may
     * belong to a tenant, also before its first user is added and after its last one is removed. */
    if (!origin->is_indirect) {
        add_credential(&credentials, name_hash, ACCEPTS_STORED, origin->fingerprint);
    }
    if (!origin->is_indirect && is_in_file) {
        add_credential(&credentials, name_hash, ACCEPTS_IN_FILE, origin->fingerprint);
    }
    if (origin->is_below_file) {
        add_credential(&credentials, name_hash, ACCEPTS_BELOW_FILE, origin->signer);
    }
    if (origin->is_below_file && !requires_issuers) {
        add_credential(&credentials, name_hash, ACCEPTS_ANY_IN_FILE, NULL);
    }
    return credentials;
}

static const uint8_t *copy_binary(ProtobufCBinaryData data, struct nk_arena *arena)
{
    return memcpy(nk_arena_alloc(arena, data.len), data.data, data.len);
}

struct gateway_issuers gateway_issuers_copy(const Norikv__Internal__V1__UserList *list,
                                            struct nk_arena *arena)
{
    size_t capacity = 0;
    for (size_t i = 0; i < list->n_users; i++) {
        capacity += list->users[i]->n_issuers;
    }
    struct gateway_issuers issuers = {.items =
                                          nk_arena_alloc(arena, capacity * sizeof *issuers.items)};
    for (size_t i = 0; i < list->n_users; i++) {
        const Norikv__V1__User *user = list->users[i];
        for (size_t k = 0; k < user->n_issuers && user->certificate; k++) {
            const Norikv__V1__Issuer *issuer = user->issuers[k];
            if (issuer->certificate.len > 0 && issuer->fingerprint.len == NK_FINGERPRINT_BYTES) {
                issuers.items[issuers.count++] = (struct nk_trusted_issuer){
                    .der = nk_bytes_of(copy_binary(issuer->certificate, arena),
                                       issuer->certificate.len),
                    .fingerprint = copy_binary(issuer->fingerprint, arena),
                    .subject_hash = issuer->subject_hash,
                    .key_id_hash = issuer->key_id_hash,
                };
            }
        }
    }
    return issuers;
}

void gateway_issuers_add(const struct gateway_issuers *issuers, struct nk_trust *trust)
{
    for (size_t i = 0; i < issuers->count && trust != NULL; i++) {
        nk_trust_add(trust, &issuers->items[i]);
    }
}

void gateway_issuers_drop(const struct gateway_issuers *issuers, struct nk_trust *trust)
{
    for (size_t i = 0; i < issuers->count && trust != NULL; i++) {
        nk_trust_drop(trust, &issuers->items[i]);
    }
}

static bool has_earlier_release(const struct nk_cluster *cluster)
{
    bool found = false;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        found |= member->version < NK_VERSION_0_13 && member->state != NK_MEMBER_FAILED;
    }
    return found;
}

bool gateway_issuers_precede_version(const struct gateway_request *request,
                                     const struct nk_cluster *cluster)
{
    if (nk_schema_has(nk_cluster_version(cluster), NK_SCHEMA_ISSUERS) ||
        !has_earlier_release(cluster)) {
        return false;
    }
    if (request->op != GATEWAY_OP_ADD_USER && request->op != GATEWAY_OP_ROTATE_USER) {
        return request->op == GATEWAY_OP_CHANGE_ISSUERS;
    }
    Norikv__V1__User *user =
        norikv__v1__user__unpack(NULL, request->message.size, request->message.data);
    bool has_fields = user != NULL && nk_user_has_issuer_fields(user);
    norikv__v1__user__free_unpacked(user, NULL);
    return has_fields;
}
