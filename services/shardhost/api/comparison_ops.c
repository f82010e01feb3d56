#include "services/shardhost/api/comparison_ops.h"

#include "common/base/codec.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/repair/comparison.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/replica/table_read.h"
#include "services/shardhost/repair/verification.h"

#define REASON(name) NORIKV__V1__COMPARED_REPLICA__REASON__##name

static const void *unpack_request(const struct request *request,
                                  const ProtobufCMessageDescriptor *type)
{
    struct host *host = request->replica->host;
    nk_arena_reset(&host->decode);
    const ProtobufCMessage *message = nk_unpack(type, request->bytes, &host->decode);
    if (message == NULL) {
        replies_add(host->replies, request->caller, NK_INVALID, "malformed request", NULL);
    }
    return message;
}

/* ---- Comparisons ---- */

/* Returns why a member has no data hash. */
static Norikv__V1__ComparedReplica__Reason explain_missing_hash(const struct replica *replica,
                                                                const struct raft_member *member)
{
    size_t position = raft_member_position(raft_current_configuration(replica->raft), member->id);
    if ((replica->comparison.data.yielded_members >> position & 1) != 0) {
        return REASON(DISK_FULL);
    }
    if (comparison_is_responsive(replica, member)) {
        return REASON(NO_RESPONSE);
    }
    if (!peers_is_reachable(replica->host->peers, member->store)) {
        return REASON(UNREACHABLE);
    }
    return disk_pressure_withholds_entries(replica, member->store) ? REASON(DISK_FULL)
                                                                   : REASON(CATCHING_UP);
}

static void reply_comparison(const struct request *request)
{
    const struct replica *replica = request->replica;
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    Norikv__V1__ComparedReplica members[RAFT_MEMBERS_MAX];
    Norikv__V1__ComparedReplica *pointers[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < group->count; i++) {
        const struct sample *sample = comparison_data_sample(replica, group->members[i].id);
        pointers[i] = &members[i];
        norikv__v1__compared_replica__init(&members[i]);
        members[i].node_id =
            (char *)(uintptr_t)peer_addresses_resolve_node(replica->host, group->members[i].store);
        if (sample != NULL) {
            members[i].compared = true;
            members[i].data_hash = sample->data_hash;
            members[i].independent = sample->independent;
        } else {
            members[i].reason = explain_missing_hash(replica, &group->members[i]);
        }
    }
    Norikv__V1__CompareShardResponse response = NORIKV__V1__COMPARE_SHARD_RESPONSE__INIT;
    response.comparison_id = replica->comparison.data.id;
    response.running = !comparison_has_ended(replica, COMPARISON_DATA);
    response.diverged = replica->verification.diverged;
    response.last_match_ms = replica->verification.matched_wall_ms;
    response.system_shard = replica->shard_id == replica->host->config->cluster.total_shards;
    response.replicas = pointers;
    response.n_replicas = group->count;
    replies_add(replica->host->replies, request->caller, NK_OK, NULL, &response.base);
}

void comparison_ops_compare(const struct request *request)
{
    struct replica *replica = request->replica;
    const Norikv__V1__CompareShardRequest *compare =
        unpack_request(request, &norikv__v1__compare_shard_request__descriptor);
    if (compare == NULL) {
        return;
    }
    if (!replica->is_leader || !comparison_is_possible(replica)) {
        replies_not_leader(replica->host->replies, request->caller, replica_leader_node(replica));
        return;
    }
    if (compare->start) {
        verification_start_comparison(replica);
    }
    reply_comparison(request);
}

/* ---- Records ---- */

/* The parameters of a page. They precede the start key in table_read.keys. */
struct page_options {
    uint64_t applied_index;
    uint32_t limit;
    bool values;
};

/* Appends a record to a packed response. Concatenated protobuf messages are merged. */
static void append_record(struct nk_buf *page, const struct kv_record *record, bool with_value)
{
    Norikv__V1__ReplicaRecord message = NORIKV__V1__REPLICA_RECORD__INIT;
    message.key = nk_binary_of(record->key);
    message.term = record->version.term;
    message.index = record->version.index;
    message.expire_at_ms = record->expire_at_ms;
    message.hash = kv_record_hash(record, 0);
    if (with_value) {
        message.value = nk_binary_of(record->value);
    }
    Norikv__V1__ListReplicaRecordsResponse part = NORIKV__V1__LIST_REPLICA_RECORDS_RESPONSE__INIT;
    part.records = &(Norikv__V1__ReplicaRecord *){&message};
    part.n_records = 1;
    nk_pack(&part.base, page);
}

/* A page ends with the record at which the response fills a frame, or at which as much data has
 * been read as for a page of a scan. */
static void list_records_run(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    struct page_options options;
    memcpy(&options, read->keys.data, sizeof options);
    struct nk_bytes start =
        nk_bytes_of(read->keys.data + sizeof options, read->keys.size - sizeof options);
    Norikv__V1__ListReplicaRecordsResponse end = NORIKV__V1__LIST_REPLICA_RECORDS_RESPONSE__INIT;
    end.applied_index = options.applied_index;
    struct kv_records records;
    struct kv_record record;
    kv_records_open(&read->reader, start, &records);
    bool is_full = false;
    for (uint32_t count = 0; (read->err = kv_records_next(&records, &record)) == NK_OK;) {
        if (is_full) {
            end.next_key = nk_binary_of(record.key);
            break;
        }
        if (record.live) {
            append_record(&read->value, &record, options.values);
        }
        is_full = (record.live && ++count == options.limit) ||
                  read->value.size >= NK_FRAME_BYTES_SOFT ||
                  records.read_bytes >= NK_SCAN_PAGE_BYTES;
    }
    nk_pack(&end.base, &read->value);
    kv_records_close(&records);
    read->err = read->err == NK_NOT_FOUND ? NK_OK : read->err;
}

static void list_records_done(struct nk_job *job)
{
    struct table_read *read = NK_CONTAINER_OF(job, struct table_read, job);
    struct replica *replica = read->replica;

    /* Quarantining the replica also fails the request. */
    if (nk_err_is_fault(read->err)) {
        replica_quarantine(replica, read->err, "reading", lsm_last_fault(replica->db));
    }
    const struct request *request = table_read_request(read);
    if (request != NULL && read->err != NK_OK) {
        replies_add(replica->host->replies, request->caller, NK_BUSY, HOST_SHORTAGE_TEXT, NULL);
    } else if (request != NULL) {
        struct nk_arena arena;
        nk_arena_init(&arena, NK_FRAME_BYTES_SOFT, 0);
        replies_add(replica->host->replies, request->caller, NK_OK, NULL,
                    nk_unpack(&norikv__v1__list_replica_records_response__descriptor,
                              nk_buf_bytes(&read->value), &arena));
        nk_arena_deinit(&arena);
    }
    table_read_end(read);
}

/* Returns whether the node has a replica that is able to serve the request. A leader also knows
 * whether that replica is out of service. */
static bool can_redirect(const struct replica *replica, const char *node_id)
{
    const struct raft_configuration *group = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < group->count; i++) {
        const struct raft_member *member = &group->members[i];
        if (strcmp(peer_addresses_resolve_node(replica->host, member->store), node_id) == 0 &&
            peers_is_reachable(replica->host->peers, member->store) &&
            !(replica->is_leader && raft_needs_snapshot(replica->raft, member->id))) {
            return true;
        }
    }
    return false;
}

void comparison_ops_list_records(const struct request *request)
{
    struct replica *replica = request->replica;
    struct host *host = replica->host;
    const Norikv__V1__ListReplicaRecordsRequest *list =
        unpack_request(request, &norikv__v1__list_replica_records_request__descriptor);
    if (list == NULL) {
        return;
    }
    bool is_local = strcmp(list->node_id, host->config->node_id) == 0;
    if (is_local ? !comparison_is_possible(replica) : !can_redirect(replica, list->node_id)) {
        replies_add(host->replies, request->caller, NK_CONFLICT,
                    "the node is unreachable or has no running replica of the shard", NULL);
        return;
    }
    if (!is_local) {
        replies_not_leader(host->replies, request->caller, list->node_id);
        return;
    }

    /* The values of the system shard include the users' credentials. */
    struct page_options options = {
        .applied_index = replica_applied(replica).index,
        .limit = list->limit,
        .values = list->values && replica->shard_id != host->total_shards,
    };
    nk_buf_clear(&host->scratch);
    nk_buf_append(&host->scratch, nk_bytes_of(&options, sizeof options));
    nk_buf_append(&host->scratch, nk_bytes_of_binary(list->start));
    if (table_read_begin(request, nk_buf_bytes(&host->scratch), 1, list_records_run,
                         list_records_done) != NK_OK) {
        replies_add(host->replies, request->caller, NK_BUSY, "OVERLOADED", NULL);
    }
}
