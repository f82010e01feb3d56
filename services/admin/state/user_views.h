#pragma once

/* Converts stored users to the form in which clients receive them. All functions are
 * thread-safe. */

#include "proto/norikv/v1/admin.pb-c.h"

/* Returns a copy of a user that omits all token hashes and certificates. The caller must free the
 * copy with message_free. */
Norikv__V1__User *users_copy_without_tokens(const Norikv__V1__User *user);

/* Removes the parts of a user's issuers that responses omit. */
void issuers_redact(Norikv__V1__User *user);

/* Returns User.permissions_hash, which is never 0. */
uint64_t users_hash_permissions(const Norikv__V1__User *user);
