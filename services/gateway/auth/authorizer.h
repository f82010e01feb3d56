#pragma once

/* Authentication and authorization of callers, from this gateway's copy of the users.
 *
 * Without a secret there are no users: every caller is "anonymous", whatever it shows.  With one,
 * the gateway reads the journal of the admin processes twice a second.  It serves no user before
 * the first answer, or when the last one is older than auth.users_max_age_ms.  "root" and "secret"
 * need no copy.
 *
 * Loop thread, but for gateway_authorizer_check. */

#include "common/service/calls.h"
#include "common/service/published.h"
#include "services/gateway/request/request.h"

struct gateway_authorizer {
    const struct nk_service_context *context;
    struct nk_calls *calls;
    struct nk_published table;      /* users.h */
    _Atomic uint64_t good_until_us; /* 0: it was never read */
    uint64_t generation;            /* grows when a judgement may have changed */
    bool current;                   /* as of the last tick */

    uint64_t term; /* the version of the journal that the table is of */
    uint64_t index;
    struct nk_call call;
    struct nk_buf request;
    bool calling;

    /* Set if `request` reads the users key instead of the admin state. */
    bool users_moved;
    uint64_t asked_us;
    uint64_t due_us;
};

/* Borrows both.  `calls` is closed before deinit. */
void gateway_authorizer_init(struct gateway_authorizer *access,
                             const struct nk_service_context *context, struct nk_calls *calls);
void gateway_authorizer_deinit(struct gateway_authorizer *access);

/* Before nk_calls_tick.  Returns when it wants to be called again. */
uint64_t gateway_authorizer_tick(struct gateway_authorizer *access, uint64_t now_us);

/* As gateway_authorize. */
NK_MUST_CHECK enum nk_err gateway_authorizer_check(struct gateway_authorizer *access,
                                                   const struct gateway_caller *caller,
                                                   enum gateway_permission need,
                                                   struct nk_bytes key, struct nk_text *text);

/* The same for a call of Admin.  One that is let in goes to the audit, too.  NK_INVALID: its
 * message is none.  Sets request->user. */
NK_MUST_CHECK enum nk_err gateway_authorizer_admit_admin(struct gateway_authorizer *access,
                                                         struct gateway_request *request,
                                                         struct nk_text *text);

/* The same for a put, get or delete that has been checked, and has that key.  An idempotency key is
 * replaced by one that only this user can have. */
NK_MUST_CHECK enum nk_err gateway_authorizer_admit(struct gateway_authorizer *access,
                                                   struct gateway_request *request,
                                                   struct nk_bytes key,
                                                   struct nk_bytes idempotency_key,
                                                   struct nk_text *text);
