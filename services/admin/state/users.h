#pragma once

/* Changes the users in the journal, as the methods of that name in admin.proto say.  Each packs its
 * answer into `response`, or says in `reason` why not. */

#include "services/admin/state/user_store.h"

typedef enum nk_err users_method(struct admin *admin, const Norikv__V1__User *asked,
                                 struct nk_buf *response, struct nk_text *reason);

users_method users_add;
users_method users_set;
users_method users_rotate;
users_method users_remove;
void users_list(const struct admin *admin, struct nk_buf *response);

/* Adds a user of a backup, unless the cluster has one with that name or token. */
void users_restore(struct admin *admin, const Norikv__V1__User *user);
