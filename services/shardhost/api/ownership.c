#include "services/shardhost/api/ownership.h"

#include "common/base/hash.h"

bool ownership_require_key(const struct request *request, struct nk_bytes key)
{
    struct host *host = request->replica->host;
    uint32_t shard = request->replica->shard_id;
    if (shard == host->total_shards) {
        return true;
    }
    if (nk_shard_of_key(nk_routing_key(key), host->total_shards) == shard) {
        return true;
    }
    replies_add(host->replies, request->caller, NK_INVALID,
                "the key was sent to the wrong shard; the gateway's value of cluster.total_shards "
                "must match the cluster's",
                NULL);
    return false;
}

bool ownership_require_keys(const struct request *request, const struct nk_bytes *keys,
                            size_t count)
{
    struct host *host = request->replica->host;
    for (size_t i = 1; i < count; i++) {
        if (!nk_bytes_equal(nk_routing_key(keys[i]), nk_routing_key(keys[0]))) {
            replies_add(host->replies, request->caller, NK_INVALID,
                        "the keys of a transaction must have the same hash tag", NULL);
            return false;
        }
    }
    return count == 0 || ownership_require_key(request, keys[0]);
}
