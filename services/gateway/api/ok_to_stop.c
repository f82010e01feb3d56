#include "services/gateway/api/ok_to_stop.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/list.h"
#include "common/view/cluster.h"
#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/health/cluster_health.h"

#define REQUEST_BYTES_MAX ((size_t)(16 * NK_KIB))

/* The number of round trips allowed for a check. The check waits for a report that is already in
 * flight, for the request that starts the link probes, for the probes themselves, and for two more
 * reports that show the progress of the followers. */
#define CHECK_ROUND_TRIPS 8

#define REASON(name)      NORIKV__V1__SHARDS_AT_RISK__REASON__##name

struct stop_check {
    struct nk_list link;
    struct gateway_request *request;

    /* The decoded request, which lives in `arena`. */
    const Norikv__V1__OkToStopRequest *message;
    struct nk_arena arena;
    uint64_t since_us;
    uint64_t due_us;
    uint64_t deadline_us;
};

struct ok_to_stop {
    struct ok_to_stop_options options;
    struct nk_list pending;
    size_t count;
};

void ok_to_stop_open(const struct ok_to_stop_options *options, struct ok_to_stop **out_checks)
{
    struct ok_to_stop *checks = nk_alloc_zero(1, sizeof *checks);
    checks->options = *options;
    nk_list_init(&checks->pending);
    *out_checks = checks;
}

void ok_to_stop_close(struct ok_to_stop **checks)
{
    NK_ASSERT((*checks)->count == 0);
    nk_free(*checks);
    *checks = NULL;
}

bool ok_to_stop_pending(const struct ok_to_stop *checks)
{
    return checks->count > 0;
}

void ok_to_stop_prepare_poll(const struct ok_to_stop *checks,
                             Norikv__Internal__V1__ReportRequest *request)
{
    uint64_t newest_us = 0;
    NK_LIST_FOR_EACH (const struct stop_check, check, &checks->pending, link) {
        if (check->since_us < newest_us) {
            continue;
        }
        newest_us = check->since_us;
        request->probe_age_max_us =
            nk_max_u64(request->request_sent_us, check->since_us + 1) - check->since_us;
        request->stopping_nodes = check->message->node_ids;
        request->n_stopping_nodes = check->message->n_node_ids;
    }
}

void ok_to_stop_cancel(struct ok_to_stop *checks, struct gateway_request *request)
{
    struct stop_check *check = request->entry;
    if (check != NULL) {
        request->entry = NULL;
        checks->count--;
        nk_list_remove(&check->link);
        nk_arena_deinit(&check->arena);
        nk_free(check);
    }
}

/* Completes a request. The error message is `message` followed by `subject`. */
static void complete_check(struct ok_to_stop *checks, struct gateway_request *request,
                           enum nk_err err, const char *message, const char *subject)
{
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    nk_text_printf(&text, "%s%s", message, subject);
    request->err = err;
    ok_to_stop_cancel(checks, request);
    checks->options.completed(checks->options.ctx, request);
}

void ok_to_stop_abort_all(struct ok_to_stop *checks)
{
    NK_LIST_FOR_EACH_SAFE (struct stop_check, check, &checks->pending, link) {
        complete_check(checks, check->request, NK_UNAVAILABLE, "the gateway is shutting down", "");
    }
}

static bool is_valid_request(const Norikv__V1__OkToStopRequest *message)
{
    bool valid = message != NULL && message->n_node_ids > 0;
    for (size_t i = 0; valid && i < message->n_node_ids; i++) {
        valid = nk_cluster_node_id_valid(message->node_ids[i]);
    }
    return valid;
}

void ok_to_stop_accept(struct ok_to_stop *checks, struct gateway_request *request, uint64_t now_us)
{
    if (request->message.size > REQUEST_BYTES_MAX) {
        complete_check(checks, request, NK_TOO_LARGE, "the request exceeds 16384 bytes", "");
        return;
    }
    char denial[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, denial, sizeof denial);
    enum nk_err err = gateway_authorizer_check_admin(checks->options.authorizer, request, &text);
    if (err != NK_OK) {
        complete_check(checks, request, err, denial, "");
        return;
    }
    struct stop_check *check = nk_alloc_zero(1, sizeof *check);
    nk_arena_init(&check->arena, 4 * NK_KIB, 32 * REQUEST_BYTES_MAX);
    check->request = request;
    check->message = (const Norikv__V1__OkToStopRequest *)nk_unpack(
        &norikv__v1__ok_to_stop_request__descriptor, request->message, &check->arena);
    nk_charge_add(request->charge, check->arena.total_bytes);
    check->since_us = nk_max_u64(now_us, 1);
    check->due_us = now_us + checks->options.interval_us;
    check->deadline_us = now_us + checks->options.timeout_us +
                         CHECK_ROUND_TRIPS * checks->options.reports->round_trip_us;
    nk_list_init(&check->link);
    nk_list_append(&checks->pending, &check->link);
    checks->count++;
    request->entry = check;
    if (!is_valid_request(check->message)) {
        complete_check(checks, request, NK_INVALID,
                       "expected one or more valid node IDs, each given separately", "");
    }
}

/* Returns the first requested node that is neither a member nor joining, or NULL. */
static const char *find_unknown_node(const struct nk_health_reports *reports,
                                     const Norikv__V1__OkToStopRequest *message)
{
    for (size_t i = 0; i < message->n_node_ids; i++) {
        const struct nk_reported_host *host =
            nk_health_reports_find_host(reports, message->node_ids[i]);
        bool known = host != NULL &&
                     nk_cluster_registry_state(&reports->registry, host->store) != NK_STORE_REMOVED;
        for (size_t k = 0; !known && k < reports->registry.store_count; k++) {
            const struct nk_store_record *record = &reports->registry.stores[k];
            known = record->state != NK_STORE_REMOVED &&
                    strcmp(record->node_id, message->node_ids[i]) == 0;
        }
        if (!known) {
            return message->node_ids[i];
        }
    }
    return NULL;
}

/* Returns the IDs of the nodes that have not reported recently or that host lagging replicas,
 * without duplicates. The caller must free the array. The strings are owned by the registry. */
static char **list_lagging_nodes(const struct nk_health_reports *reports,
                                 const struct cluster_health *health, size_t *out_count)
{
    char **nodes = nk_alloc_zero(health->store_count + 1, sizeof *nodes);
    size_t count = 0;
    for (size_t i = 0; i < health->store_count; i++) {
        struct nk_store_record *record = &reports->registry.stores[i];
        bool add = health->stores[i].not_following > 0 ||
                   (nk_store_in_service(record->state) && !health->stores[i].reporting);
        for (size_t k = 0; add && k < count; k++) {
            add = strcmp(nodes[k], record->node_id) != 0;
        }
        if (add) {
            nodes[count++] = record->node_id;
        }
    }
    *out_count = count;
    return nodes;
}

static void pack_response(const struct nk_health_reports *reports,
                          const struct cluster_health *health, struct nk_buf *out)
{
    static const Norikv__V1__ShardsAtRisk__Reason reasons[SHARD_RISK_COUNT] = {
        [SHARD_RISK_NO_LEADER] = REASON(NO_LEADER),
        [SHARD_RISK_NO_QUORUM] = REASON(NO_QUORUM),
        [SHARD_RISK_LINK_DOWN] = REASON(LINK_DOWN),
        [SHARD_RISK_MEMBERSHIP_CHANGE] = REASON(MEMBERSHIP_CHANGE),
    };
    Norikv__V1__ShardsAtRisk groups[SHARD_RISK_COUNT];
    Norikv__V1__ShardsAtRisk *listed[SHARD_RISK_COUNT];
    Norikv__V1__OkToStopResponse response = NORIKV__V1__OK_TO_STOP_RESPONSE__INIT;
    uint32_t *ids = nk_alloc_zero(health->at_risk + 1, sizeof *ids);
    uint32_t *next = ids;
    for (enum shard_risk risk = SHARD_RISK_NO_LEADER; risk < SHARD_RISK_COUNT; risk++) {
        Norikv__V1__ShardsAtRisk *group = &groups[risk];
        norikv__v1__shards_at_risk__init(group);
        group->reason = reasons[risk];
        group->system_shard = health->shards[reports->total_shards].risk == risk;
        group->shards = next;
        for (uint32_t id = 0; id < reports->total_shards; id++) {
            if (health->shards[id].risk == risk) {
                group->shards[group->n_shards++] = id;
            }
        }
        next += group->n_shards;
        if (group->n_shards > 0 || group->system_shard) {
            listed[response.n_at_risk++] = group;
        }
    }
    response.ok = health->at_risk == 0;
    response.at_risk = listed;
    /* List the lagging nodes only on failure. A check succeeds as soon as enough nodes have
     * reported, so a successful check could list healthy nodes that are merely slower to
     * respond. */
    if (!response.ok) {
        response.lagging_nodes = list_lagging_nodes(reports, health, &response.n_lagging_nodes);
    }
    nk_pack(&response.base, out);
    nk_free(response.lagging_nodes);
    nk_free(ids);
}

/* Completes the check if the nodes may stop, or if `final` is set. */
static void evaluate_check(struct ok_to_stop *checks, struct stop_check *check, bool final,
                           uint64_t now_us)
{
    const struct nk_health_reports *reports = checks->options.reports;
    struct gateway_request *request = check->request;
    const char *unknown = find_unknown_node(reports, check->message);
    if (reports->registry.store_count == 0) {
        if (final) {
            complete_check(checks, request, NK_CONFLICT,
                           "cannot determine whether nodes may stop: ",
                           "no shardhost has reported a cluster registry yet");
        }
        return;
    }
    if (unknown != NULL) {
        if (final) {
            complete_check(checks, request, NK_INVALID, "unknown node: ", unknown);
        }
        return;
    }
    struct health_query query = {
        .now_us = now_us,
        .since_us = check->since_us,
        .stopping = (const char *const *)check->message->node_ids,
        .stopping_count = check->message->n_node_ids,
    };
    struct cluster_health health;
    cluster_health_evaluate(reports, &query, &health);
    if (health.at_risk == 0 || final) {
        struct nk_buf response = {0};
        pack_response(reports, &health, &response);
        request->response = nk_buf_bytes(&response);
        complete_check(checks, request, NK_OK, "", "");
        nk_buf_deinit(&response);
    }
    cluster_health_deinit(&health);
}

uint64_t ok_to_stop_tick(struct ok_to_stop *checks, uint64_t now_us)
{
    uint64_t next_us = UINT64_MAX;
    NK_LIST_FOR_EACH_SAFE (struct stop_check, check, &checks->pending, link) {
        if (now_us >= check->request->deadline_us) {
            complete_check(checks, check->request, NK_EXPIRED,
                           "the deadline passed before the shardhosts had reported", "");
            continue;
        }
        if (now_us >= check->due_us) {
            /* An evaluation visits every shard, so the checks are served one per tick. */
            check->due_us = now_us + checks->options.interval_us;
            nk_list_remove(&check->link);
            nk_list_append(&checks->pending, &check->link);
            evaluate_check(checks, check, now_us >= check->deadline_us, now_us);
            return now_us;
        }
        next_us = nk_min_u64(next_us, nk_min_u64(check->due_us, check->request->deadline_us));
    }
    return next_us;
}
