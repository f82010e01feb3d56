#include "services/shardhost/api/release_data.h"

#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/api/leader_transfer.h"
#include "services/shardhost/catchup/snapshot_space.h"
#include "services/shardhost/lifecycle/lost_data.h"

#define DATA(name) NORIKV__V1__RELEASE_DATA_REQUEST__DATA__##name

struct obsolete_data release_data_list(const struct host *host)
{
    struct obsolete_data data = {0};
    if (lost_data_is_releasable(host, LOST_DATA_RESET)) {
        data.lost_bytes = lost_data_bytes(host, LOST_DATA_RESET);
        lost_data_list_shards(host, &data.lost_shards);
    }
    if (lost_data_is_releasable(host, LOST_DATA_SALVAGED)) {
        data.salvaged_bytes = lost_data_bytes(host, LOST_DATA_SALVAGED);
    }
    for (uint32_t id = 0; !work_queue_is_empty(host, WORK_SNAPSHOT) && id < host->shard_count;
         id++) {
        const struct replica *replica = host->by_shard[id];
        if (replica != NULL && snapshot_space_awaits_operator(replica)) {
            data.replica_bytes += replica_size_bytes(replica);
            nk_buf_append(&data.replica_shards, nk_bytes_of(&id, sizeof id));
        }
    }
    return data;
}

void release_data_deinit(struct obsolete_data *data)
{
    nk_buf_deinit(&data->lost_shards);
    nk_buf_deinit(&data->replica_shards);
}

static void release_listed_data(struct host *host, struct caller caller,
                                Norikv__V1__ReleaseDataRequest__Data kind)
{
    struct obsolete_data data = release_data_list(host);
    Norikv__V1__ReleaseDataResponse response = NORIKV__V1__RELEASE_DATA_RESPONSE__INIT;
    if (kind == DATA(LOST) && data.lost_bytes > 0) {
        response.lost_bytes = data.lost_bytes;
        response.lost_shards = (uint32_t *)(void *)data.lost_shards.data;
        response.n_lost_shards = data.lost_shards.size / sizeof(uint32_t);
        lost_data_force_release(host, LOST_DATA_RESET);
    } else if (kind == DATA(SALVAGED) && data.salvaged_bytes > 0) {
        response.salvaged_bytes = data.salvaged_bytes;
        lost_data_force_release(host, LOST_DATA_SALVAGED);
    } else if (kind == DATA(TABLES)) {
        response.replica_bytes = data.replica_bytes;
        response.replica_shards = (uint32_t *)(void *)data.replica_shards.data;
        response.n_replica_shards = data.replica_shards.size / sizeof(uint32_t);
        for (size_t i = 0; i < response.n_replica_shards; i++) {
            snapshot_space_force_release(host->by_shard[response.replica_shards[i]]);
        }
    }
    replies_add(host->replies, caller, NK_OK, NULL, &response.base);
    release_data_deinit(&data);
}

void release_data_serve(struct host *host, struct caller caller,
                        const Norikv__Internal__V1__ShardRequest *request)
{
    nk_arena_reset(&host->decode);
    const Norikv__V1__ReleaseDataRequest *release =
        (const void *)nk_unpack(&norikv__v1__release_data_request__descriptor,
                                nk_bytes_of_binary(request->request), &host->decode);
    if (release == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "malformed ReleaseDataRequest", NULL);
    } else if (release->data < DATA(LOST) || release->data > DATA(TABLES)) {
        replies_add(host->replies, caller, NK_INVALID, "data must be LOST, SALVAGED or TABLES",
                    NULL);
    } else if (leader_transfer_require_node(host, caller, release->node_id)) {
        release_listed_data(host, caller, release->data);
    }
}
