#pragma once

/* The users as a table of plain bytes, which any thread can read, and what each may do.  No I/O. */

#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/request/request.h"

struct gateway_user {
    uint8_t credential[NK_TOKEN_HASH_BYTES]; /* the table is sorted by it */
    char name[NK_USER_NAME_BYTES_MAX + 1];
    bool admin;
    bool anonymous;
    uint32_t grants_offset; /* from this struct: u8 need, u16 size, prefix; and so on */
    uint32_t grants_bytes;
};

/* Writes the table into `out`, which is empty.  "anonymous" is admin if `users` does not have it,
 * and has no rights if credentials are `required`.  Users that make no sense are left out. */
void gateway_users_build(Norikv__V1__User *const *users, size_t count, bool required,
                         struct nk_buf *out);

/* The user with the caller's token; without a token the one of its certificate, else "anonymous".
 * NULL: no user has that token. */
const struct gateway_user *gateway_users_find(struct nk_bytes table,
                                              const struct gateway_caller *caller);

/* Every authorization of the gateway ends in this function. */
bool gateway_user_has_permission(const struct gateway_user *user, enum gateway_permission need,
                                 struct nk_bytes key);
