#pragma once

/* Implements the user methods of admin.proto. Each function encodes its result into `response`, or
 * appends an error message to `reason`. The record that user_store_record returns must be
 * loaded. */

#include "services/admin/state/user_store.h"

typedef enum nk_err users_method(struct admin *admin, const Norikv__V1__User *parameters,
                                 struct nk_buf *response, struct nk_text *reason);

users_method users_add;
users_method users_set;
users_method users_rotate;
users_method users_remove;
void users_list(const struct admin *admin, struct nk_buf *response);

/* Adds a user from a backup, unless a user with the same name or token exists. */
void users_restore(struct admin *admin, const Norikv__V1__User *user);
