#include "services/shardhost/control/removal_check.h"

#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/read_index.h"

#define RESPONSE_TIMEOUT_US (700 * NK_US_PER_MS)
#define REPEAT_US           (200 * NK_US_PER_MS)
#define ROUND_US            NK_US_PER_SEC

/* The bits of RemovalCheckResponse.findings. Only a leader that a quorum has confirmed during the
 * round reports findings, because another replica may have an outdated configuration. */
enum finding {
    QUORUM_WITHOUT_STORES = 1,
    UNLISTED = 2,
    FULLY_REPLICATED = 4,
};

/* ---- Responding ---- */

static bool is_checked(const Norikv__Internal__V1__RemovalCheckRequest *request, uint64_t store)
{
    for (size_t i = 0; i < request->n_stores; i++) {
        if (request->stores[i] == store) {
            return true;
        }
    }
    return false;
}

static bool lists_any(const struct raft_configuration *configuration,
                      const Norikv__Internal__V1__RemovalCheckRequest *request)
{
    for (size_t i = 0; i < configuration->count; i++) {
        if (is_checked(request, configuration->members[i].store)) {
            return true;
        }
    }
    return false;
}

/* Returns the time that a request, the leaders' heartbeats and a repeated request spend on the
 * network. */
static uint64_t network_time_us(const struct host *host)
{
    return 3 * peers_measure_network(host->peers).round_trip_ms * NK_US_PER_MS;
}

static uint8_t examine_as_leader(const struct replica *replica,
                                 const Norikv__Internal__V1__RemovalCheckRequest *request)
{
    const struct host *host = replica->host;
    struct raft_read read;
    if (!replica_confirm_leadership(replica, request->id, &read)) {
        return 0;
    }
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool remains[RAFT_MEMBERS_MAX];
    size_t complete = 0;
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        bool lost = replica_member_is_lost(replica, member);
        bool current = raft_replicates_from_memory(replica->raft, member->id) &&
                       !raft_needs_snapshot(replica->raft, member->id);
        bool voter = member->before == RAFT_VOTER && member->after == RAFT_VOTER;
        remains[i] = raft_read_is_acknowledged(replica->raft, &read, member->id) && current &&
                     !is_checked(request, member->store);

        /* In a group of two, the second replica is a permanent learner. */
        complete += !lost && (voter || (members->count == 2 && current &&
                                        raft_match(replica->raft, member->id) >= status.commit));
    }
    uint8_t findings = 0;
    if (raft_has_quorum(members, remains)) {
        findings |= QUORUM_WITHOUT_STORES;
    }

    /* The newest configuration may be uncommitted, so check the applied configuration as well. */
    if (!lists_any(members, request) &&
        !lists_any(raft_applied_configuration(replica->raft), request)) {
        findings |= UNLISTED;
    }
    if (complete >=
        nk_cluster_registry_expected_replicas(membership_registry(host), replica->shard_id)) {
        findings |= FULLY_REPLICATED;
    }
    return findings;
}

static void examine_groups(const struct host *host,
                           const Norikv__Internal__V1__RemovalCheckRequest *request,
                           struct nk_buf *out)
{
    nk_buf_clear(out);
    uint8_t *findings = nk_buf_extend(out, host->shard_count);
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct replica *replica = host->by_shard[id];
        findings[id] =
            replica != NULL && replica->is_leader ? examine_as_leader(replica, request) : 0;
    }
}

void removal_check_respond(struct host *host, uint64_t store,
                           const Norikv__Internal__V1__RemovalCheckRequest *request)
{
    /* Do not respond if this host's registry is older than the requester's, because the host could
     * still place replicas on the checked stores. */
    struct nk_registry_version required = {request->registry_recovery, request->registry_index};
    if (membership_registry(host) == NULL || request->n_stores > NK_STORES_MAX ||
        nk_registry_version_compare(membership_version(host), required) < 0) {
        return;
    }
    struct nk_buf findings = {0};
    examine_groups(host, request, &findings);
    Norikv__Internal__V1__RemovalCheckResponse response =
        NORIKV__INTERNAL__V1__REMOVAL_CHECK_RESPONSE__INIT;
    response.id = request->id;
    response.findings = (ProtobufCBinaryData){findings.size, findings.data};
    Norikv__Internal__V1__MembershipMessage message =
        NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
    message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_REMOVAL_CHECK_RESPONSE;
    message.removal_check_response = &response;
    peers_send_membership(host->peers, store, &message);
    nk_buf_deinit(&findings);
}

/* ---- Requesting ---- */

void removal_check_deinit(struct removal_check *check)
{
    nk_buf_deinit(&check->stores);
    nk_buf_deinit(&check->findings);
    *check = (struct removal_check){0};
}

static void merge_findings(struct removal_check *check, const uint8_t *findings)
{
    for (size_t i = 0; i < check->findings.size; i++) {
        if (findings[i] != 0) {
            check->findings.data[i] = findings[i];
        }
    }
}

static void send_request(struct host *host, struct removal_check *check, const uint64_t *stores,
                         size_t count)
{
    check->requested_us = host_now_us(host);
    Norikv__Internal__V1__RemovalCheckRequest request =
        NORIKV__INTERNAL__V1__REMOVAL_CHECK_REQUEST__INIT;
    request.id = check->id;
    request.stores = (uint64_t *)stores;
    request.n_stores = count;
    request.registry_recovery = membership_version(host).recovery;
    request.registry_index = membership_version(host).index;
    if (check->question == REMOVAL_CHECK_STORES_NOT_NEEDED) {
        request.silence_limit_ms =
            nk_max_u64((check->requested_us - check->started_us) / NK_US_PER_MS, 1);
    }
    struct nk_buf findings = {0};
    examine_groups(host, &request, &findings);
    merge_findings(check, findings.data);
    nk_buf_deinit(&findings);
    Norikv__Internal__V1__MembershipMessage message =
        NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__INIT;
    message.body_case = NORIKV__INTERNAL__V1__MEMBERSHIP_MESSAGE__BODY_REMOVAL_CHECK_REQUEST;
    message.removal_check_request = &request;
    peers_broadcast_membership(host->peers, &message);
}

bool removal_check_refresh(struct host *host, struct removal_check *check,
                           enum removal_check_question question, const uint64_t *stores,
                           size_t count)
{
    uint64_t now_us = host_now_us(host);
    struct nk_bytes store_bytes = nk_bytes_of(stores, count * sizeof *stores);
    if (check->id == 0 || now_us >= check->started_us + ROUND_US + network_time_us(host)) {
        check->id = nk_prng_next(&host->prng) | 1;
        check->question = question;
        check->started_us = now_us;
        nk_buf_clear(&check->stores);
        nk_buf_append(&check->stores, store_bytes);
        nk_buf_clear(&check->findings);
        memset(nk_buf_extend(&check->findings, host->shard_count), 0, host->shard_count);
    } else if (question != check->question ||
               !nk_bytes_equal(store_bytes, nk_buf_bytes(&check->stores))) {
        return false;
    } else if (now_us < check->requested_us + REPEAT_US) {
        return true;
    }
    send_request(host, check, stores, count);
    return true;
}

void removal_check_receive(struct removal_check *check,
                           const Norikv__Internal__V1__RemovalCheckResponse *response)
{
    if (response->id == check->id && response->findings.len == check->findings.size) {
        merge_findings(check, response->findings.data);
    }
}

size_t removal_check_count_unconfirmed(const struct removal_check *check, uint32_t *out_first)
{
    uint8_t required = check->question == REMOVAL_CHECK_STORES_NOT_NEEDED
                           ? QUORUM_WITHOUT_STORES
                           : UNLISTED | FULLY_REPLICATED;
    size_t count = 0;
    for (uint32_t id = (uint32_t)check->findings.size; id > 0; id--) {
        if ((check->findings.data[id - 1] & required) != required) {
            count++;
            *out_first = id - 1;
        }
    }
    return count;
}

size_t removal_check_count_memberships(const struct removal_check *check, uint32_t shard_limit)
{
    size_t count = 0;
    for (uint32_t id = 0; id < shard_limit; id++) {
        count += (check->findings.data[id] & UNLISTED) == 0;
    }
    return count;
}

bool removal_check_timed_out(const struct host *host, const struct removal_check *check)
{
    return host_now_us(host) >= check->started_us + RESPONSE_TIMEOUT_US + network_time_us(host);
}
