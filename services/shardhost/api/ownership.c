#include "services/shardhost/api/ownership.h"

#include "common/base/hash.h"
#include "common/service/version.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/membership/membership.h"

bool ownership_require_settings(const struct request *request)
{
    struct host *host = request->replica->host;
    if (membership_registry(host) != NULL || cluster_version_current(host) != NK_VERSION_UNKNOWN) {
        return true;
    }
    replies_add(host->replies, request->caller, NK_UNAVAILABLE,
                "the shardhost has not received the cluster's settings yet", NULL);
    return false;
}

bool ownership_require_key(const struct request *request, struct nk_bytes key)
{
    struct host *host = request->replica->host;
    uint32_t shard = request->replica->shard_id;
    if (shard == host->total_shards) {
        return true;
    }
    struct nk_bytes routing_key = nk_routing_key(key, true);
    if (routing_key.size != key.size) {
        if (!ownership_require_settings(request)) {
            return false;
        }
        routing_key = membership_hash_tags(host) ? routing_key : key;
    }
    if (nk_shard_of_key(routing_key, host->total_shards) == shard) {
        return true;
    }
    replies_add(host->replies, request->caller, NK_INVALID,
                "the key was sent to the wrong shard; the gateway's values of cluster.total_shards "
                "and cluster.hash_tags must match the cluster's",
                NULL);
    return false;
}

bool ownership_require_keys(const struct request *request, const struct nk_bytes *keys,
                            size_t count)
{
    struct host *host = request->replica->host;
    if (count > 1) {
        if (!ownership_require_settings(request)) {
            return false;
        }
        bool hash_tags = membership_hash_tags(host);
        struct nk_bytes first = nk_routing_key(keys[0], hash_tags);
        for (size_t i = 1; i < count; i++) {
            if (!nk_bytes_equal(nk_routing_key(keys[i], hash_tags), first)) {
                replies_add(host->replies, request->caller, NK_INVALID,
                            hash_tags ? "the keys of a transaction must have the same hash tag"
                                      : "a transaction can use only one key, because "
                                        "cluster.hash_tags is disabled",
                            NULL);
                return false;
            }
        }
    }
    return count == 0 || ownership_require_key(request, keys[0]);
}
