#pragma once

/* The credentials and the keyspaces that users have claimed. With this set, a user is checked in
 * constant time, instead of being compared with every other user. Anonymous claims nothing. */

#include "common/base/map.h"
#include "proto/norikv/v1/admin.pb-c.h"

struct user_claims {
    /* Maps each claim to the number of its users, as a size_t. */
    struct nk_map counts;
};

void user_claims_init(struct user_claims *claims);
void user_claims_deinit(struct user_claims *claims);

void user_claims_add(struct user_claims *claims, const Norikv__V1__User *user);

/* Removes the claims of a user that has been added. */
void user_claims_remove(struct user_claims *claims, const Norikv__V1__User *user);

/* Returns whether an added user has the current token of `user`, or whether a certificate could
 * belong to both, as in issuers_check_storable. */
bool user_claims_conflict(const struct user_claims *claims, const Norikv__V1__User *user);

/* Returns whether an added user is bound to a keyspace. */
bool user_claims_has_keyspace(const struct user_claims *claims, const char *name);
