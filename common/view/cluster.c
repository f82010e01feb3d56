/* Members and shards are stored in sorted arrays of pointers. Sorting makes derived output
 * identical on every node, and pointers keep insertions cheap. Shards also have a direct index,
 * because the gateway looks up a shard for every request. */
#include "common/view/cluster.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/service/version.h"

struct nk_cluster {
    uint64_t publisher;
    uint64_t sequence;
    uint64_t epoch;

    /* Sorted by (node_id, role). */
    struct nk_cluster_member **members;
    size_t member_count;
    size_t member_capacity;

    /* Sorted by shard number. */
    struct nk_cluster_shard **shards;
    size_t shard_count;
    size_t shard_capacity;

    /* Indexes the entries of `shards` by number. Unknown shards are NULL. */
    struct nk_cluster_shard **by_number;
    size_t by_number_count;
};

static int member_order(const struct nk_cluster_member *member, const char *node_id,
                        const char *role)
{
    int order = strcmp(member->node_id, node_id);
    return order != 0 ? order : strcmp(member->role, role);
}

/* Returns the index of the first member that is not less than (node_id, role). */
static size_t member_position(const struct nk_cluster *cluster, const char *node_id,
                              const char *role)
{
    size_t first = 0;
    size_t limit = cluster->member_count;
    while (first < limit) {
        size_t middle = first + (limit - first) / 2;
        if (member_order(cluster->members[middle], node_id, role) < 0) {
            first = middle + 1;
        } else {
            limit = middle;
        }
    }
    return first;
}

static bool is_member_at(const struct nk_cluster *cluster, size_t position, const char *node_id,
                         const char *role)
{
    return position < cluster->member_count &&
           member_order(cluster->members[position], node_id, role) == 0;
}

static void clear_entries(struct nk_cluster *cluster)
{
    for (size_t i = 0; i < cluster->member_count; i++) {
        nk_free(cluster->members[i]);
    }
    cluster->member_count = 0;
    for (size_t i = 0; i < cluster->shard_count; i++) {
        cluster->by_number[cluster->shards[i]->shard] = NULL;
        nk_free(cluster->shards[i]);
    }
    cluster->shard_count = 0;
}

void nk_cluster_new(struct nk_cluster **out_cluster)
{
    *out_cluster = nk_alloc_zero(1, sizeof **out_cluster);
}

void nk_cluster_free(struct nk_cluster **cluster)
{
    if (cluster == NULL || *cluster == NULL) {
        return;
    }
    clear_entries(*cluster);
    nk_free((*cluster)->members);
    nk_free((*cluster)->shards);
    nk_free((*cluster)->by_number);
    nk_free(*cluster);
    *cluster = NULL;
}

/* ---- Updates ---- */

/* Returns whether any of the messages refers to the same process as `member`. */
static bool contains_member(Norikv__Internal__V1__Member *const *messages, size_t count,
                            const Norikv__Internal__V1__Member *member)
{
    for (size_t i = 0; i < count; i++) {
        if (strcmp(messages[i]->node_id, member->node_id) == 0 &&
            strcmp(messages[i]->role, member->role) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns an upper bound on the number of members after applying a delta. */
static size_t member_count_after(const struct nk_cluster *cluster,
                                 const Norikv__Internal__V1__StateUpdate *update)
{
    size_t count = cluster->member_count;
    for (size_t i = 0; i < update->n_members; i++) {
        const Norikv__Internal__V1__Member *member = update->members[i];
        count += nk_cluster_member(cluster, member->node_id, member->role) == NULL;
    }
    /* Removals matter only if the table would overflow. Count each removed process once, and skip
     * processes that the same delta adds again. */
    for (size_t i = 0; count > NK_MEMBERS_MAX && i < update->n_removed; i++) {
        const Norikv__Internal__V1__Member *removed = update->removed[i];
        count -= nk_cluster_member(cluster, removed->node_id, removed->role) != NULL &&
                 !contains_member(update->removed, i, removed) &&
                 !contains_member(update->members, update->n_members, removed);
    }
    return count;
}

/* Validates every entry in advance, so that an update is applied atomically. */
static bool update_valid(const Norikv__Internal__V1__StateUpdate *update)
{
    struct nk_cluster_member member;
    struct nk_cluster_shard shard;
    if (update->publisher == 0 || update->sequence == 0 || update->epoch == 0 ||
        update->n_removed > 2 * NK_MEMBERS_MAX) {
        return false;
    }
    for (size_t i = 0; i < update->n_members; i++) {
        if (nk_cluster_member_read(update->members[i], &member) != NK_OK) {
            return false;
        }
    }
    for (size_t i = 0; i < update->n_shards; i++) {
        if (nk_cluster_shard_read(update->shards[i], &shard) != NK_OK) {
            return false;
        }
    }
    return true;
}

static void apply_update(struct nk_cluster *cluster,
                         const Norikv__Internal__V1__StateUpdate *update)
{
    for (size_t i = 0; i < update->n_removed; i++) {
        nk_cluster_remove_member(cluster, update->removed[i]->node_id, update->removed[i]->role);
    }
    for (size_t i = 0; i < update->n_members; i++) {
        struct nk_cluster_member member;
        enum nk_err err = nk_cluster_member_read(update->members[i], &member);
        NK_ASSERT(err == NK_OK);
        err = nk_cluster_put_member(cluster, &member);
        NK_ASSERT(err == NK_OK);
    }
    for (size_t i = 0; i < update->n_shards; i++) {
        struct nk_cluster_shard shard;
        enum nk_err err = nk_cluster_shard_read(update->shards[i], &shard);
        NK_ASSERT(err == NK_OK);
        nk_cluster_put_shard(cluster, &shard);
    }
    nk_cluster_set_position(cluster, update->publisher, update->sequence, update->epoch);
}

/* Checks the position of an update relative to the current state. See nk_cluster_update for the
 * results. */
static enum nk_err check_update_order(const struct nk_cluster *cluster,
                                      const Norikv__Internal__V1__StateUpdate *update)
{
    bool same = update->publisher == cluster->publisher;
    if (update->snapshot) {
        bool newer = same ? update->sequence >= cluster->sequence : update->epoch > cluster->epoch;
        return newer ? NK_OK : NK_CONFLICT;
    }
    if (!same) {
        return NK_NOT_FOUND;
    }
    if (update->sequence <= cluster->sequence) {
        return NK_CONFLICT;
    }
    return update->sequence == cluster->sequence + 1 ? NK_OK : NK_NOT_FOUND;
}

enum nk_err nk_cluster_update(struct nk_cluster *cluster,
                              const Norikv__Internal__V1__StateUpdate *update)
{
    if (!update_valid(update)) {
        return NK_INVALID;
    }
    enum nk_err err = check_update_order(cluster, update);
    if (err != NK_OK) {
        return err;
    }
    bool epoch_valid =
        update->snapshot ? update->epoch >= cluster->epoch : update->epoch > cluster->epoch;
    size_t count = update->snapshot ? update->n_members : member_count_after(cluster, update);
    if (!epoch_valid || count > NK_MEMBERS_MAX) {
        return NK_INVALID;
    }
    if (update->snapshot) {
        clear_entries(cluster);
    }
    apply_update(cluster, update);
    return NK_OK;
}

/* ---- Queries ---- */

uint64_t nk_cluster_publisher(const struct nk_cluster *cluster)
{
    return cluster->publisher;
}

uint64_t nk_cluster_sequence(const struct nk_cluster *cluster)
{
    return cluster->sequence;
}

uint64_t nk_cluster_epoch(const struct nk_cluster *cluster)
{
    return cluster->epoch;
}

size_t nk_cluster_member_count(const struct nk_cluster *cluster)
{
    return cluster->member_count;
}

const struct nk_cluster_member *nk_cluster_member_at(const struct nk_cluster *cluster, size_t i)
{
    NK_ASSERT(i < cluster->member_count);
    return cluster->members[i];
}

const struct nk_cluster_member *nk_cluster_member(const struct nk_cluster *cluster,
                                                  const char *node_id, const char *role)
{
    size_t position = member_position(cluster, node_id, role);
    return is_member_at(cluster, position, node_id, role) ? cluster->members[position] : NULL;
}

const char *nk_cluster_node_of(const struct nk_cluster *cluster, uint64_t store)
{
    for (size_t i = 0; store != 0 && i < cluster->member_count; i++) {
        if (cluster->members[i]->store == store) {
            return cluster->members[i]->node_id;
        }
    }
    return "";
}

const struct nk_cluster_member *nk_cluster_active_admin(const struct nk_cluster *cluster)
{
    const struct nk_cluster_member *active = NULL;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "admin") == 0 && member->state != NK_MEMBER_FAILED &&
            /* An admin process without a bus address cannot receive calls. */
            member->bus_address[0] != '\0' &&
            (active == NULL || member->instability < active->instability)) {
            active = member;
        }
    }
    return active;
}

size_t nk_cluster_shard_count(const struct nk_cluster *cluster)
{
    return cluster->shard_count;
}

const struct nk_cluster_shard *nk_cluster_shard_at(const struct nk_cluster *cluster, size_t i)
{
    NK_ASSERT(i < cluster->shard_count);
    return cluster->shards[i];
}

const struct nk_cluster_shard *nk_cluster_shard(const struct nk_cluster *cluster, uint32_t shard)
{
    return shard < cluster->by_number_count ? cluster->by_number[shard] : NULL;
}

uint32_t nk_cluster_total_shards(const struct nk_cluster *cluster)
{
    for (size_t i = 0; i < cluster->member_count; i++) {
        const struct nk_cluster_member *member = cluster->members[i];
        if (strcmp(member->role, "shardhost") == 0 && member->state == NK_MEMBER_ALIVE &&
            member->total_shards > 0 && nk_cluster_member_has_joined(member)) {
            return member->total_shards;
        }
    }
    return 0;
}

const uint8_t *nk_cluster_unanimous_id(const struct nk_cluster *cluster)
{
    const uint8_t *cluster_id = NULL;
    for (size_t i = 0; i < cluster->member_count; i++) {
        const struct nk_cluster_member *member = cluster->members[i];
        if (strcmp(member->role, "shardhost") != 0 || member->state == NK_MEMBER_FAILED ||
            !nk_cluster_member_has_joined(member)) {
            continue;
        }
        if (cluster_id != NULL &&
            memcmp(cluster_id, member->cluster_id, NK_CLUSTER_ID_BYTES) != 0) {
            return NULL;
        }
        cluster_id = member->cluster_id;
    }
    return cluster_id;
}

const struct nk_cluster_member *nk_cluster_publishing_member(const struct nk_cluster *cluster)
{
    for (size_t i = 0; i < cluster->member_count; i++) {
        const struct nk_cluster_member *member = cluster->members[i];
        if (member->incarnation == cluster->publisher && member->gossip_address.port == 0 &&
            strcmp(member->role, "gossip") == 0) {
            return member;
        }
    }
    return NULL;
}

uint32_t nk_cluster_version(const struct nk_cluster *cluster)
{
    uint32_t version = 0;
    for (size_t i = 0; i < cluster->member_count; i++) {
        version = cluster->members[i]->cluster_version > version
                      ? cluster->members[i]->cluster_version
                      : version;
    }
    return version;
}

struct nk_cluster_client_ca nk_cluster_client_ca(const struct nk_cluster *cluster)
{
    struct nk_cluster_client_ca result = {.state = NK_CLIENT_CA_UNKNOWN};
    for (size_t i = 0; i < cluster->member_count; i++) {
        const struct nk_cluster_member *member = cluster->members[i];
        if (strcmp(member->role, "gateway") != 0 || member->state == NK_MEMBER_FAILED) {
            continue;
        }
        if (!member->has_client_ca_digest) {
            return (struct nk_cluster_client_ca){.state = NK_CLIENT_CA_UNKNOWN};
        }
        if (result.count == 0) {
            result.count = member->client_ca_count;
            result.state = result.count > 0 ? NK_CLIENT_CA_AGREED : NK_CLIENT_CA_UNSET;
            static_assert(sizeof result.digest == sizeof member->client_ca_digest);
            memcpy(result.digest, member->client_ca_digest, sizeof result.digest);
        } else if (member->client_ca_count > 0 &&
                   (member->client_ca_count != result.count ||
                    memcmp(member->client_ca_digest, result.digest, sizeof result.digest) != 0)) {
            result.state = NK_CLIENT_CA_DIFFERS;
        }
    }
    return result;
}

/* A process of the previous release counts only if it has confirmed the outdated cluster version.
 * Otherwise, this process may merely have missed an advance of that version. */
static bool runs_incompatible_release(const struct nk_cluster_member *member)
{
    uint32_t minor_release = nk_version_current() & ~(uint32_t)UINT8_MAX;
    return member->state == NK_MEMBER_ALIVE && member->version != NK_VERSION_UNKNOWN &&
           member->version < (member->cluster_version != NK_VERSION_UNKNOWN ? minor_release
                                                                            : nk_version_oldest());
}

enum nk_err nk_cluster_check_releases(const struct nk_cluster *cluster, uint32_t cluster_version,
                                      struct nk_text *reason)
{
    for (size_t i = 0; nk_version_needs_migration(cluster_version) && i < cluster->member_count;
         i++) {
        const struct nk_cluster_member *member = cluster->members[i];
        if (runs_incompatible_release(member)) {
            nk_text_add(reason, "the cluster version is ");
            nk_version_format(reason, cluster_version);
            nk_text_printf(reason, " and node %s runs ", member->node_id);
            nk_version_format(reason, member->version);
            nk_text_printf(reason,
                           ", but a rolling upgrade cannot skip a minor release; stop all nodes "
                           "and start them with %s, or run %s until the cluster version is %s and "
                           "release any hold (docs/how-to/upgrade.md)",
                           nk_version_text(), nk_version_oldest_text(), nk_version_oldest_text());
            return NK_INVALID;
        }
    }
    return NK_OK;
}

/* ---- Publisher interface ---- */

enum nk_err nk_cluster_put_member(struct nk_cluster *cluster,
                                  const struct nk_cluster_member *member)
{
    size_t position = member_position(cluster, member->node_id, member->role);
    if (is_member_at(cluster, position, member->node_id, member->role)) {
        *cluster->members[position] = *member;
        return NK_OK;
    }
    if (cluster->member_count == NK_MEMBERS_MAX) {
        return NK_BUSY;
    }
    cluster->members =
        nk_grow(cluster->members, cluster->member_count, &cluster->member_capacity, sizeof(void *));
    memmove(cluster->members + position + 1, cluster->members + position,
            (cluster->member_count - position) * sizeof(void *));
    cluster->members[position] = nk_alloc(sizeof *member);
    *cluster->members[position] = *member;
    cluster->member_count++;
    return NK_OK;
}

void nk_cluster_remove_member(struct nk_cluster *cluster, const char *node_id, const char *role)
{
    size_t position = member_position(cluster, node_id, role);
    if (!is_member_at(cluster, position, node_id, role)) {
        return;
    }
    nk_free(cluster->members[position]);
    cluster->member_count--;
    memmove(cluster->members + position, cluster->members + position + 1,
            (cluster->member_count - position) * sizeof(void *));
}

static void grow_shard_index(struct nk_cluster *cluster, uint32_t shard)
{
    if (shard < cluster->by_number_count) {
        return;
    }
    size_t count = cluster->by_number_count == 0 ? 64 : cluster->by_number_count;
    while (count <= shard) {
        count *= 2;
    }
    cluster->by_number = nk_realloc(cluster->by_number, count * sizeof(void *));
    for (size_t i = cluster->by_number_count; i < count; i++) {
        cluster->by_number[i] = NULL;
    }
    cluster->by_number_count = count;
}

void nk_cluster_put_shard(struct nk_cluster *cluster, const struct nk_cluster_shard *shard)
{
    NK_ASSERT(shard->shard < NK_SHARDS_MAX);
    NK_ASSERT(shard->replica_count <= NK_CLUSTER_REPLICAS_MAX);
    grow_shard_index(cluster, shard->shard);
    struct nk_cluster_shard *stored = cluster->by_number[shard->shard];
    if (stored == NULL) {
        stored = nk_alloc(sizeof *stored);
        cluster->by_number[shard->shard] = stored;
        cluster->shards = nk_grow(cluster->shards, cluster->shard_count, &cluster->shard_capacity,
                                  sizeof(void *));
        /* Insertion from the end is fast, because reports usually arrive in ascending order. */
        size_t position = cluster->shard_count;
        while (position > 0 && cluster->shards[position - 1]->shard > shard->shard) {
            cluster->shards[position] = cluster->shards[position - 1];
            position--;
        }
        cluster->shards[position] = stored;
        cluster->shard_count++;
    }
    *stored = *shard;
}

void nk_cluster_set_position(struct nk_cluster *cluster, uint64_t publisher, uint64_t sequence,
                             uint64_t epoch)
{
    NK_ASSERT(publisher != 0);
    NK_ASSERT(epoch >= cluster->epoch);
    cluster->publisher = publisher;
    cluster->sequence = sequence;
    cluster->epoch = epoch;
}
