#include "services/shardhost/api/renewals.h"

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

static bool is_in_last_quarter(const struct host *host)
{
    const struct disk *disk = &host->disk;
    return disk->free_bytes <
           disk->reserve_bytes / 4 + disk->usage.flush_bytes + host->totals.entry_bytes;
}

/* Charges `bytes` to the allowance. Returns false if they do not fit. */
static bool charge_allowance(struct renewals *renewals, const struct host *host, uint64_t bytes)
{
    uint64_t allowance_bytes = host->disk.reserve_bytes / ALLOWANCE_DIVISOR;
    uint64_t elapsed_s = (host_now_us(host) - renewals->updated_us) / NK_US_PER_SEC;
    uint64_t restored_bytes =
        allowance_bytes * nk_min_u64(elapsed_s, ALLOWANCE_PERIOD_S) / ALLOWANCE_PERIOD_S;
    renewals->used_bytes = nk_subtract_or_zero(renewals->used_bytes, restored_bytes);
    renewals->updated_us += elapsed_s * NK_US_PER_SEC;

    /* The log and the tables each store the renewals, so half of the free space is the limit. */
    if (renewals->used_bytes + bytes > nk_min_u64(allowance_bytes, host->disk.free_bytes / 2)) {
        return false;
    }
    renewals->used_bytes += bytes;
    return true;
}

bool renewals_admit(struct renewals *renewals, const struct request *write,
                    const struct kv_request *decoded, enum disk_state state)
{
    struct replica *replica = write->replica;
    size_t value_bytes = kv_rewrite_bytes(replica->kv, decoded);
    if (state != DISK_CRITICAL) {
        return value_bytes <= RENEWAL_BYTES_MAX;
    }
    if (value_bytes > URGENT_RENEWAL_BYTES_MAX) {
        return false;
    }
    uint64_t now_ms = replica_time_ms(replica);
    if (kv_touched_keys_expire_before(replica->kv, decoded, now_ms + URGENT_RENEWAL_MS)) {
        return true;
    }

    /* The holder of a lock retries its renewal until three quarters of the TTL have elapsed. */
    if (!kv_touched_keys_expire_before(replica->kv, decoded, now_ms + decoded->touch_ttl_ms / 2)) {
        return false;
    }
    if (!is_in_last_quarter(replica->host)) {
        return true;
    }

    /* The keys are stored in the records and in the expiration index. Each member may be accepting
     * as much for the shards that it leads. */
    uint64_t bytes = value_bytes + 2 * write->bytes.size;
    return decoded->touches_name_versions &&
           charge_allowance(renewals, replica->host,
                            bytes * raft_current_configuration(replica->raft)->count);
}
