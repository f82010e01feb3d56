#include "services/shardhost/api/renewals.h"

#include "services/shardhost/maintenance/tenant_space.h"

/* The maximum total size of the touched values before and after half of the reserve is used. Locks
 * and registrations are far smaller. */
#define RENEWAL_BYTES_MAX        ((size_t)(16 * NK_KIB))
#define URGENT_RENEWAL_BYTES_MAX ((size_t)NK_KIB)

/* A key that expires within this time can always be renewed. */
#define URGENT_RENEWAL_MS        ((uint64_t)60000)

/* Rate-limited renewals may use the reserve divided by this value at once, and the same amount
 * again in each period. With the default reserve and three replicas, that rate is sufficient for a
 * thousand locks with a TTL of five minutes on each leader's host. */
#define ALLOWANCE_DIVISOR        16
#define ALLOWANCE_PERIOD_S       3600

/* Returns whether less than the reserve divided by `divisor` remains free. */
static bool reserve_is_below(const struct host *host, uint64_t divisor)
{
    const struct disk *disk = &host->disk;
    return disk->free_bytes <
           disk->reserve_bytes / divisor + disk->usage.flush_bytes + host->totals.entry_bytes;
}

/* Returns whether all touched keys expire within `span_ms`. */
static bool keys_expire_within(struct replica *replica, const struct kv_request *decoded,
                               uint64_t span_ms)
{
    return kv_touched_keys_expire_before(replica->kv, decoded, replica_time_ms(replica) + span_ms);
}

/* Returns whether a lock is in the last minute before its holder may give up, which is when a
 * quarter of the TTL remains. A holder that retries always passes through that minute. A client
 * that touches many keys finds as few of them there as in the last minute before they expire. */
static bool is_last_chance(struct replica *replica, const struct kv_request *decoded)
{
    uint64_t quarter_ms = decoded->touch_ttl_ms / 4;
    return keys_expire_within(replica, decoded, quarter_ms + URGENT_RENEWAL_MS) &&
           !keys_expire_within(replica, decoded, quarter_ms);
}

/* Charges `bytes` to the allowance. Returns false if they do not fit. */
static bool charge_allowance(struct renewal_allowance *allowance, const struct host *host,
                             uint64_t bytes)
{
    uint64_t allowance_bytes = host->disk.reserve_bytes / ALLOWANCE_DIVISOR;
    uint64_t elapsed_s = (host_now_us(host) - allowance->updated_us) / NK_US_PER_SEC;
    uint64_t restored_bytes =
        allowance_bytes * nk_min_u64(elapsed_s, ALLOWANCE_PERIOD_S) / ALLOWANCE_PERIOD_S;
    allowance->used_bytes = nk_subtract_or_zero(allowance->used_bytes, restored_bytes);
    allowance->updated_us += elapsed_s * NK_US_PER_SEC;

    /* The log and the tables each store the renewals, so half of the free space is the limit. */
    if (allowance->used_bytes + bytes > nk_min_u64(allowance_bytes, host->disk.free_bytes / 2)) {
        return false;
    }
    allowance->used_bytes += bytes;
    return true;
}

bool renewals_admit(struct renewals *renewals, const struct request *write,
                    const struct kv_request *decoded, enum disk_state state)
{
    struct replica *replica = write->replica;
    size_t value_bytes = kv_rewrite_bytes(replica->kv, decoded);
    bool is_critical = state == DISK_CRITICAL;
    if (value_bytes > (is_critical ? URGENT_RENEWAL_BYTES_MAX : RENEWAL_BYTES_MAX)) {
        return false;
    }
    if ((!is_critical && !tenant_space_margin_is_below(write, 2)) ||
        keys_expire_within(replica, decoded, URGENT_RENEWAL_MS)) {
        return true;
    }

    /* The holder of a lock retries its renewal until three quarters of the TTL have elapsed. */
    if (!keys_expire_within(replica, decoded, decoded->touch_ttl_ms / 2)) {
        return false;
    }
    if (!(is_critical && reserve_is_below(replica->host, 4)) &&
        !tenant_space_margin_is_below(write, 4)) {
        return true;
    }
    if (!decoded->touches_name_versions) {
        return false;
    }

    /* The early renewals of other clients must not take a lock's last chance. */
    bool is_last = is_last_chance(replica, decoded);
    if (is_last && !reserve_is_below(replica->host, ALLOWANCE_DIVISOR)) {
        return true;
    }

    /* The keys are stored in the records and in the expiration index. Each member may be accepting
     * as much for the shards that it leads. */
    uint64_t bytes = value_bytes + 2 * write->bytes.size;
    return charge_allowance(is_last ? &renewals->last_chance : &renewals->early, replica->host,
                            bytes * raft_current_configuration(replica->raft)->count);
}
