#include "common/base/share.h"

#include "common/base/assert.h"
#include "common/base/hash.h"

#define ADMIN_BIT         ((nk_share_user)1 << 63)
#define NAMED_BIT         ((nk_share_user)1 << 62)

#define RESERVE_DIVISOR   16
#define RESERVE_ITEMS_MIN ((size_t)4)
#define RESERVE_BYTES_MIN ((size_t)(2 * NK_MIB))

/* Administrators have this fraction of the reserve to themselves. */
#define ADMIN_DIVISOR     4

nk_share_user nk_share_user_of(struct nk_bytes name, bool is_admin)
{
    return nk_xxh64(name, 0) >> 2 | NAMED_BIT | (is_admin ? ADMIN_BIT : 0);
}

bool nk_share_user_is_admin(nk_share_user user)
{
    return (user & ADMIN_BIT) != 0;
}

static size_t reserve_of(enum nk_share_unit unit, size_t capacity)
{
    size_t reserve_min = unit == NK_SHARE_BYTES ? RESERVE_BYTES_MIN : RESERVE_ITEMS_MIN;
    return nk_min_size(nk_max_size(capacity / RESERVE_DIVISOR, reserve_min), capacity / 4);
}

bool nk_share_fits(enum nk_share_unit unit, struct nk_share_request request)
{
    size_t total = request.used + request.amount;
    if (request.user == NK_SHARE_NONE || request.used == 0) {
        return total <= request.capacity;
    }
    size_t reserve = reserve_of(unit, request.capacity);
    size_t limit =
        request.capacity - (nk_share_user_is_admin(request.user) ? 0 : reserve / ADMIN_DIVISOR);
    return total <= request.capacity - reserve ||
           (total <= limit &&
            (request.held == 0 || request.held + request.amount <= limit - total));
}

void nk_shares_init(struct nk_shares *shares, enum nk_share_unit unit)
{
    shares->unit = unit;
    nk_map_init(&shares->held);
}

void nk_shares_deinit(struct nk_shares *shares)
{
    nk_map_deinit(&shares->held);
}

size_t nk_shares_held(const struct nk_shares *shares, nk_share_user user)
{
    return user != NK_SHARE_NONE ? (uintptr_t)nk_map_get(&shares->held, nk_map_key_u64(&user)) : 0;
}

size_t nk_shares_user_count(const struct nk_shares *shares)
{
    return shares->held.count;
}

bool nk_shares_allow(const struct nk_shares *shares, nk_share_user user, size_t amount, size_t used,
                     size_t capacity)
{
    return nk_share_fits(shares->unit,
                         (struct nk_share_request){.user = user,
                                                   .amount = amount,
                                                   .held = nk_shares_held(shares, user),
                                                   .used = used,
                                                   .capacity = capacity});
}

bool nk_shares_is_light(const struct nk_shares *shares, nk_share_user user, size_t amount,
                        size_t capacity)
{
    return user != NK_SHARE_NONE &&
           nk_shares_held(shares, user) + amount <= reserve_of(shares->unit, capacity);
}

static void set_held(struct nk_shares *shares, nk_share_user user, size_t amount)
{
    if (amount > 0) {
        (void)nk_map_put(&shares->held, nk_map_key_u64(&user), (void *)(uintptr_t)amount);
    } else {
        (void)nk_map_remove(&shares->held, nk_map_key_u64(&user));
    }
}

void nk_shares_add(struct nk_shares *shares, nk_share_user user, size_t amount)
{
    if (user != NK_SHARE_NONE && amount > 0) {
        set_held(shares, user, nk_shares_held(shares, user) + amount);
    }
}

void nk_shares_remove(struct nk_shares *shares, nk_share_user user, size_t amount)
{
    if (user != NK_SHARE_NONE && amount > 0) {
        size_t held = nk_shares_held(shares, user);
        NK_ASSERT(held >= amount);
        set_held(shares, user, held - amount);
    }
}
