#pragma once

/* Divides a bounded pool, such as connections or bytes of requests, among users.
 *
 * Any user may fill a pool up to its *reserve*, which is the last sixteenth. A user may enter the
 * reserve with its first item, and take more only while it holds less than remains free. The last
 * quarter of the reserve is available only to administrators, under the same rule. This is the
 * dynamic threshold of Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory
 * Packet Switches", 1998, applied only to the reserve so that a single user keeps the rest.
 *
 * The owner of a pool keeps its capacity and its total, and this module records the part of each
 * user. It is not thread-safe. */

#include "common/base/map.h"
#include "common/base/units.h"

/* Identifies a user. Values other than the following two come from nk_share_user_of. */
typedef uint64_t nk_share_user;

/* Any client of a cluster without users. It may fill the whole pool, and is not recorded. */
#define NK_SHARE_NONE    ((nk_share_user)0)

/* All clients that have not been authenticated, which together count as one user. */
#define NK_SHARE_UNKNOWN ((nk_share_user)1)

/* The unit determines the smallest reserve, which holds four items or the largest value. A reserve
 * never exceeds a quarter of its pool. */
enum nk_share_unit { NK_SHARE_ITEMS, NK_SHARE_BYTES };

/* The fields are private. */
struct nk_shares {
    enum nk_share_unit unit;

    /* Maps each user that holds something to its amount, which is stored in the pointer value. */
    struct nk_map held;
};

/* A request for `amount` more of a pool, of which `used` is taken, including `held` by `user`. */
struct nk_share_request {
    nk_share_user user;
    size_t amount;
    size_t held;
    size_t used;
    size_t capacity;
};

nk_share_user nk_share_user_of(struct nk_bytes name, bool is_admin);
bool nk_share_user_is_admin(nk_share_user user);

/* Returns whether a request may be granted. An empty pool grants anything up to its capacity. */
bool nk_share_fits(enum nk_share_unit unit, struct nk_share_request request);

void nk_shares_init(struct nk_shares *shares, enum nk_share_unit unit);
void nk_shares_deinit(struct nk_shares *shares);

/* Applies nk_share_fits to the recorded part of `user`. */
bool nk_shares_allow(const struct nk_shares *shares, nk_share_user user, size_t amount, size_t used,
                     size_t capacity);

/* Returns whether `user` would hold no more than the size of the reserve after taking `amount`.
 * The limits of a host or a connection must not apply to such a *light* user, because another user
 * may have exhausted them. NK_SHARE_NONE is never light. */
bool nk_shares_is_light(const struct nk_shares *shares, nk_share_user user, size_t amount,
                        size_t capacity);

/* Record that `user` has taken or returned `amount`. They enforce no limit. */
void nk_shares_add(struct nk_shares *shares, nk_share_user user, size_t amount);
void nk_shares_remove(struct nk_shares *shares, nk_share_user user, size_t amount);

size_t nk_shares_held(const struct nk_shares *shares, nk_share_user user);

/* Returns the number of users that hold something. */
size_t nk_shares_user_count(const struct nk_shares *shares);
