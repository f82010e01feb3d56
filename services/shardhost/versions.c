#include "services/shardhost/versions.h"

#include "common/base/codec.h"
#include "common/service/cluster_registry.h"
#include "common/service/version.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/peer_addresses.h"
#include "services/shardhost/shard.h"

static const char key[] = "version";

uint32_t versions_own(void)
{
    return nk_version_parse(NK_BUILD_VERSION);
}

uint32_t versions_cluster(const struct host *host)
{
    return nk_cluster_version(nk_member_cluster(host->member));
}

bool versions_allow_never_written(const struct host *host)
{
    return versions_cluster(host) >= NK_REGISTRY_SINCE_VERSION;
}

/* The lowest of all shardhosts, also of those that do not live now: they come back as they were.
 * NK_VERSION_UNKNOWN: gossip does not name them all. */
static uint32_t lowest(const struct host *host)
{
    const struct nk_cluster *cluster = nk_member_cluster(host->member);
    uint32_t version = peer_addresses_are_named(host) ? versions_own() : NK_VERSION_UNKNOWN;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->version < version &&
            memcmp(member->cluster_id, host->identity.cluster_id, sizeof member->cluster_id) == 0) {
            version = member->version;
        }
    }
    return version;
}

/* NK_VERSION_UNKNOWN: there is no record, or it is not in memory. */
static uint32_t read_record(const struct shard *system)
{
    struct kv_value found;
    struct nk_buf value = {0};
    enum nk_err err = kv_get(system->kv, nk_bytes_of_string(key), LSM_MEMORY, &found, &value);
    uint32_t version = err == NK_OK && value.size == 4 ? nk_get_u32(value.data) : 0;
    nk_buf_deinit(&value);
    return version;
}

static void record(struct shard *system, uint32_t version)
{
    uint8_t value[4];
    nk_put_u32(value, version);
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = (ProtobufCBinaryData){strlen(key), (uint8_t *)(uintptr_t)key};
    put.value = (ProtobufCBinaryData){sizeof value, value};
    struct nk_buf request = {0};
    size_t size = norikv__v1__put_request__get_packed_size(&put);
    (void)norikv__v1__put_request__pack(&put, nk_buf_extend(&request, size));
    raft_index index;
    /* If it is not taken now, the next tick tries again. */
    (void)!shard_propose_own(system, KV_OP_PUT, nk_buf_bytes(&request), &index);
    nk_buf_deinit(&request);
}

static void tell(struct host *host, uint32_t version)
{
    struct nk_cluster_member self = *nk_member_self(host->member);
    if (self.cluster_version < version) {
        self.cluster_version = version;
        nk_member_change(host->member, &self);
    }
}

void versions_tick(struct host *host)
{
    struct shard *system = host->by_id[host->total_shards];
    if (system == NULL || system->state != SHARD_RUNNING) {
        return;
    }
    if (!shard_has_others(system)) {
        tell(host, versions_own()); /* it has no other host to agree with */
        return;
    }
    uint32_t recorded = read_record(system);
    tell(host, recorded);
    if (system->leads && lowest(host) > recorded) {
        record(system, lowest(host));
    }
}
