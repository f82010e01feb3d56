#pragma once

/* The names and credentials that users have claimed. With this set, a restore checks each of its
 * users in constant time, instead of comparing it with every other user. */

#include "common/base/map.h"
#include "proto/norikv/v1/admin.pb-c.h"

struct user_claims {
    struct nk_map keys;
};

void user_claims_init(struct user_claims *claims);
void user_claims_deinit(struct user_claims *claims);

void user_claims_add(struct user_claims *claims, const Norikv__V1__User *user);

/* Returns whether an added user has the name or the current token of `user`, or whether a
 * certificate could belong to both, as in issuers_check_storable. */
bool user_claims_conflict(const struct user_claims *claims, const Norikv__V1__User *user);
