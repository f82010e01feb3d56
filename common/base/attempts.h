#pragma once

/* Recognizes an attempt of a call that arrives after a later attempt of the same call. A kernel
 * keeps retransmitting the data of a closed connection, so an attempt can arrive minutes after its
 * retry has succeeded. Executing it could then undo a later call, such as the removal of a user. */

#include <stddef.h>
#include <stdint.h>

/* The number of calls that are remembered. Only calls that have been retried count. */
#define NK_ATTEMPTS_CALLS_MAX ((size_t)1024)

/* A zeroed struct is empty. The fields are private. */
struct nk_attempts {
    struct nk_latest_attempt {
        uint64_t token;
        uint32_t attempt;
    } calls[NK_ATTEMPTS_CALLS_MAX];

    /* The element that is replaced next. */
    size_t oldest;
};

/* Records an attempt of the call that has `token`, counting from 0. Returns false if a later
 * attempt has been recorded. A token of 0 is always admitted. */
bool nk_attempts_admit(struct nk_attempts *attempts, uint64_t token, uint32_t attempt);
