#pragma once

/* Limits the request rate of each user with the generic cell rate algorithm (ITU-T I.371), which is
 * equivalent to a token bucket that holds the requests of one second. This module performs no I/O
 * and is not thread-safe. */

#include "common/accounts/accounts.h"
#include "common/base/map.h"

/* The fields are private. */
struct rate_limit {
    uint32_t requests_per_s;

    /* Maps each recently active user to the time in nanoseconds at which its bucket is full. */
    struct nk_map full_ns;
};

void rate_limit_init(struct rate_limit *limit, uint32_t requests_per_s);
void rate_limit_deinit(struct rate_limit *limit);

/* Charges `count` requests to `user`, or returns false if its bucket is empty. The charge may
 * exceed the contents of the bucket, so that a batch that is larger than the rate can still run.
 * The rate must not be 0. */
bool rate_limit_charge(struct rate_limit *limit, nk_user_id user, size_t count, uint64_t now_us);
