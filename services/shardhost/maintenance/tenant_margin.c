#include "services/shardhost/maintenance/tenant_margin.h"

#include "common/base/alloc.h"
#include "services/shardhost/maintenance/tenant_sizes.h"

/* The margin is half of the reserve or a 32nd of the space for data, whichever is larger. It is at
 * most a quarter of that space, which matters if other files occupy most of the disk. */
#define RESERVE_DIVISOR   2
#define SPACE_DIVISOR     32
#define SPACE_DIVISOR_MIN 4

/* The account is kept once the spare space is less than this multiple of the margin, so that the
 * sizes are known and dead records are being reclaimed before the margin is reached. */
#define LEAD_FACTOR       3

/* The tenants are measured again when the margin divided by this value has been written. */
#define MEASURE_DIVISOR   16

struct tenant_margin {
    struct peers_margin account;
    bool is_active;
};

static uint64_t margin_bytes_of(const struct disk *disk)
{
    uint64_t space_bytes = disk_data_max_bytes(disk);
    return nk_min_u64(
        nk_max_u64(disk->reserve_bytes / RESERVE_DIVISOR, space_bytes / SPACE_DIVISOR),
        space_bytes / SPACE_DIVISOR_MIN);
}

/* Returns the space above the reserve that remains when the memtables have been flushed, and the
 * copies and deletions in progress are complete. Unlike copy_space_spare_bytes, it does not dip
 * when files are deleted during a measurement, which would reject the puts of small tenants. The
 * headroom includes the memtables only as far as the log stands for them, but a put of a long key
 * with a lease stores that key three times. */
static int64_t spare_bytes_of(const struct host *host)
{
    const struct disk *disk = &host->disk;
    uint64_t pending_bytes =
        nk_subtract_or_zero(disk->usage.data_bytes, disk->measured_data_bytes) +
        nk_subtract_or_zero(disk->usage.flush_bytes, raftlog_bytes(host->log)) +
        nk_min_u64(disk->usage.reserved_bytes, INT64_MAX / 4);
    return disk->headroom_bytes - (int64_t)pending_bytes;
}

static bool any_peer_has_margin(const struct host *host)
{
    for (size_t i = 0; i < peers_count(host->peers); i++) {
        struct peers_state state;
        if (peers_state_of(host->peers, peers_store_at(host->peers, i), &state) &&
            state.margin.bytes > 0) {
            return true;
        }
    }
    return false;
}

uint64_t tenant_margin_tick(struct host *host)
{
    struct tenant_margin *margin = host->tenant_margin;
    uint64_t margin_bytes = margin_bytes_of(&host->disk);
    int64_t spare_bytes = spare_bytes_of(host);
    bool is_near = host->disk.total_bytes > 0 && margin_bytes > 0 &&
                   spare_bytes / LEAD_FACTOR < (int64_t)margin_bytes;
    bool peer_has_margin = any_peer_has_margin(host);
    if (is_near || peer_has_margin) {
        tenant_sizes_refresh(host, (is_near ? margin_bytes : disk_margin_bytes(&host->disk)) /
                                       MEASURE_DIVISOR);
    } else {
        tenant_sizes_forget(host);
    }
    struct tenant_totals totals = tenant_sizes_totals(host);
    if (is_near && totals.count > 1) {
        margin->account = (struct peers_margin){
            .bytes = margin_bytes,
            .spare_bytes = spare_bytes,
            .largest_tenant_bytes = totals.largest_bytes,
            .native_bytes = totals.native_bytes,
            .is_used = spare_bytes < (int64_t)margin_bytes && host->disk.margin_shortage.is_lasting,
        };
    } else {
        *margin = (struct tenant_margin){0};
    }
    margin->is_active = margin->account.bytes > 0 || peer_has_margin;
    return UINT64_MAX;
}

struct peers_margin tenant_margin_of(const struct host *host)
{
    return host->tenant_margin->account;
}

bool tenant_margin_is_active(const struct host *host)
{
    return host->tenant_margin->is_active;
}

/* The first term is the dynamic threshold of Choudhury and Hahne, "Dynamic Queue Length Thresholds
 * for Shared-Memory Packet Switches", 1998. A tenant stops when it is as large as the remaining
 * space, so no number of tenants uses up that space. The second term orders the larger tenants. */
uint64_t tenant_margin_required_bytes(const struct peers_margin *margin, uint64_t size_bytes)
{
    uint64_t half_bytes = margin->bytes / 2;
    double share = (double)size_bytes /
                   (double)nk_max_u64(margin->largest_tenant_bytes, nk_max_u64(size_bytes, 1));
    return nk_min_u64(size_bytes, half_bytes) + (uint64_t)((double)half_bytes * share);
}

void tenant_margin_open(struct host *host)
{
    host->tenant_margin = nk_alloc_zero(1, sizeof *host->tenant_margin);
}

void tenant_margin_close(struct host *host)
{
    nk_free(host->tenant_margin);
    host->tenant_margin = NULL;
}
