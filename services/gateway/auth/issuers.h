#pragma once

/* Matches client certificates with users, and passes the users' issuers to the TLS library.
 *
 * The user table finds a user by a *credential*. That of a certificate combines the hash of the
 * common name with one way in which a user can accept an authority, so a certificate user has one
 * credential for each issuer, and a client has up to four. */

#include "common/base/arena.h"
#include "common/registry/issuers.h"
#include "common/tls/tls.h"
#include "common/view/cluster.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/gateway/request/request.h"

struct gateway_certificate_credentials {
    size_t count;
    uint8_t items[NK_USER_ISSUERS_MAX][NK_TOKEN_HASH_BYTES];
};

/* Returns the credentials of a certificate user. `name_hash` is the hash of its common name. */
struct gateway_certificate_credentials
gateway_credentials_of_user(const Norikv__V1__User *user,
                            const uint8_t name_hash[static NK_TOKEN_HASH_BYTES]);

/* Returns the credentials that a certificate proves, the most specific one first. Unless
 * `requires_issuers` is set, they include that of an unbound user. */
struct gateway_certificate_credentials
gateway_credentials_of_certificate(const struct nk_certificate_origin *origin,
                                   const uint8_t name_hash[static NK_TOKEN_HASH_BYTES],
                                   bool requires_issuers);

/* The stored issuers of some users. */
struct gateway_issuers {
    struct nk_trusted_issuer *items;
    size_t count;
};

/* Copies the issuers of the users in `list` to `arena`. */
struct gateway_issuers gateway_issuers_copy(const Norikv__Internal__V1__UserList *list,
                                            struct nk_arena *arena);

/* Both functions do nothing if `trust` is NULL, as in a gateway without TLS. */
void gateway_issuers_add(const struct gateway_issuers *issuers, struct nk_trust *trust);
void gateway_issuers_drop(const struct gateway_issuers *issuers, struct nk_trust *trust);

/* Returns whether a request must be rejected with NK_ISSUERS_VERSION_TEXT. An admin process of
 * version 0.12.0 would ignore its issuers, and create a user that accepts any authority. */
bool gateway_issuers_precede_version(const struct gateway_request *request,
                                     const struct nk_cluster *cluster);
