#pragma once

/* Limits the number and the total size of the users. */

#include "common/base/err.h"
#include "common/base/text.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"

struct user_totals {
    /* Anonymous does not count. */
    size_t count;

    /* The encoded size of the users without the certificates of their issuers. */
    size_t bytes;
    size_t certificate_bytes;
};

/* Returns the totals of the users in a list, except for `omitted`, which may be NULL. */
struct user_totals user_totals_of(const Norikv__Internal__V1__UserList *list,
                                  const Norikv__V1__User *omitted);

void user_totals_add_user(struct user_totals *totals, const Norikv__V1__User *user);
void user_totals_remove_user(struct user_totals *totals, const Norikv__V1__User *user);
void user_totals_add_issuer(struct user_totals *totals, const Norikv__V1__Issuer *issuer);
void user_totals_remove_issuer(struct user_totals *totals, const Norikv__V1__Issuer *issuer);

/* Returns NK_CONFLICT, and appends the limit to `reason`, if `list` cannot have such totals. */
enum nk_err user_totals_check(struct user_totals totals, const Norikv__Internal__V1__UserList *list,
                              struct nk_text *reason);
