#include "services/gateway/auth/user_cache.h"

#include <stdatomic.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"

/* The interval at which the metrics of expiring tokens are updated. */
#define TOKEN_COUNT_INTERVAL_US NK_US_PER_SEC

struct gateway_user_cache {
    const struct nk_service_context *context;
    struct nk_calls *calls;

    /* Any thread may read these fields. */
    struct gateway_user_table *table;
    _Atomic uint64_t fresh_until_us;
    _Atomic enum gateway_user_check check;

    uint64_t generation;
    bool is_current;

    /* The metrics registry points to these gauges. */
    struct nk_gauge expiring_tokens;
    struct nk_gauge expired_tokens;
    uint64_t next_count_us;

    /* The list that was read last, and the version of its head. */
    struct nk_user_pages list;
    uint64_t term;
    uint64_t index;

    /* Set if the table has been updated from `list`. */
    bool is_applied;

    struct nk_call call;
    struct nk_buf request;
    bool poll_in_progress;

    /* Set if the current or next poll accepts the responses of any replica. */
    bool poll_is_stale;

    uint64_t poll_started_us;
    uint64_t next_poll_us;
};

/* Updates the table from the list, unless that has been done. Returns false if a page is
 * malformed. */
static bool apply_list(struct gateway_user_cache *cache)
{
    if (cache->is_applied) {
        return true;
    }
    bool only_added;
    if (gateway_user_table_update(cache->table, &cache->list, &only_added) != NK_OK) {
        return false;
    }
    nk_user_pages_free_entries(&cache->list);
    cache->is_applied = true;
    cache->generation += !only_added;
    struct gateway_user_ref anonymous =
        gateway_user_table_find(cache->table, &(struct gateway_caller){.token = ""});
    nk_audit_set_insecure(cache->context->audit, NK_PROTECTION_AUTH,
                          cache->context->exposed && anonymous.user->admin);
    gateway_user_ref_release(&anonymous);
    return true;
}

static void register_token_gauge(struct nk_registry *registry, const char *state,
                                 struct nk_gauge *gauge)
{
    struct nk_metric metric = {
        .name = "gateway_user_tokens",
        .help = "Number of users whose token is expiring or has expired. A token is expiring if it "
                "is in the last quarter of its lifetime and expires within 14 days. Tokens that "
                "have been rotated are not counted.",
        .labels = {{"state", state}},
    };
    (void)nk_registry_add_gauge(registry, &metric, gauge);
}

/* Serves every client as an administrator, as if the list were empty. */
static void start_without_secret(struct gateway_user_cache *cache)
{
    bool is_applied =
        nk_user_pages_set_head(&cache->list, (struct nk_bytes){0}) == NK_OK && apply_list(cache);
    NK_ASSERT(is_applied);
    atomic_store(&cache->fresh_until_us, UINT64_MAX);
    cache->is_current = true;

    /* Only a gateway that is embedded in a test has no audit log. */
    if (cache->context->audit != NULL) {
        atomic_store(&cache->check, GATEWAY_USER_CHECK_PENDING);
    } else {
        cache->next_poll_us = UINT64_MAX;
    }
}

struct gateway_user_cache *gateway_user_cache_new(const struct nk_service_context *context,
                                                  struct nk_calls *calls)
{
    struct gateway_user_cache *cache = nk_alloc(sizeof *cache);
    *cache = (struct gateway_user_cache){
        .context = context,
        .calls = calls,
        .table = gateway_user_table_new(context->config->auth.required ? GATEWAY_ANONYMOUS_DENIED
                                        : context->secret == NULL      ? GATEWAY_ANONYMOUS_ADMIN
                                                                       : GATEWAY_ANONYMOUS_LISTED),
        .check = GATEWAY_USER_CHECK_PASSED,
        .generation = 1,
    };
    nk_user_pages_init(&cache->list);
    register_token_gauge(context->metrics, "expiring", &cache->expiring_tokens);
    register_token_gauge(context->metrics, "expired", &cache->expired_tokens);
    if (context->secret == NULL) {
        start_without_secret(cache);
    }
    return cache;
}

void gateway_user_cache_free(struct gateway_user_cache **cache)
{
    gateway_user_table_free(&(*cache)->table);
    nk_user_pages_deinit(&(*cache)->list);
    nk_buf_deinit(&(*cache)->request);
    nk_free(*cache);
    *cache = NULL;
}

struct gateway_user_table *gateway_user_cache_table(const struct gateway_user_cache *cache)
{
    return cache->table;
}

uint64_t gateway_user_cache_fresh_until_us(const struct gateway_user_cache *cache)
{
    return atomic_load(&cache->fresh_until_us);
}

enum gateway_user_check gateway_user_cache_check(const struct gateway_user_cache *cache)
{
    return atomic_load(&cache->check);
}

bool gateway_user_cache_is_current(const struct gateway_user_cache *cache)
{
    return cache->is_current;
}

uint64_t gateway_user_cache_generation(const struct gateway_user_cache *cache)
{
    return cache->generation;
}

/* ---- Polls ---- */

/* Decides from a complete list whether a gateway without a cluster secret may serve data. Once the
 * leader has responded, the decision is final. */
static void check_for_users(struct gateway_user_cache *cache)
{
    bool has_users = nk_user_list_has_users(cache->list.head);
    if ((!has_users && !apply_list(cache)) ||
        atomic_load(&cache->check) == GATEWAY_USER_CHECK_PASSED) {
        return;
    }
    nk_audit_set_insecure(cache->context->audit, NK_PROTECTION_USERS, has_users);
    atomic_store(&cache->check, has_users              ? GATEWAY_USER_CHECK_FAILED
                                : cache->poll_is_stale ? GATEWAY_USER_CHECK_PROVISIONAL
                                                       : GATEWAY_USER_CHECK_PASSED);
    cache->generation++;
    if (cache->poll_is_stale) {
        cache->next_poll_us = 0;
    } else if (has_users) {
        cache->next_poll_us = UINT64_MAX;
    }
}

/* Stores the head in a GetResponse, unless its version is unchanged. */
static enum nk_err receive_head(struct gateway_user_cache *cache, struct nk_bytes response)
{
    Norikv__V1__GetResponse *found =
        norikv__v1__get_response__unpack(NULL, response.size, response.data);
    if (found == NULL) {
        return NK_INVALID;
    }
    uint64_t term = found->version != NULL ? found->version->term : 0;
    uint64_t index = found->version != NULL ? found->version->index : 0;
    enum nk_err err = NK_OK;
    if (cache->list.head == NULL || term != cache->term || index != cache->index) {
        err = nk_user_pages_set_head(&cache->list, nk_bytes_of_binary(found->value));
        if (err == NK_OK) {
            cache->term = term;
            cache->index = index;
            cache->is_applied = false;
        }
    }
    norikv__v1__get_response__free_unpacked(found, NULL);
    return err;
}

static const char *poll_consistency(const struct gateway_user_cache *cache)
{
    return cache->poll_is_stale ? "stale_ok" : "";
}

/* Continues a poll with the missing pages, or ends it. After an error, including a page that has
 * been overwritten, the next poll starts with the head again. */
static void handle_poll_response(struct nk_call *call, enum nk_err err, const char *,
                                 struct nk_bytes response)
{
    struct gateway_user_cache *cache = NK_CONTAINER_OF(call, struct gateway_user_cache, call);
    if (err == NK_OK) {
        err = call->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET
                  ? receive_head(cache, response)
                  : nk_user_pages_receive(&cache->list, response);
    }
    nk_buf_clear(&cache->request);
    if (err == NK_OK && !cache->is_applied &&
        nk_user_pages_request(&cache->list, poll_consistency(cache), &cache->request)) {
        call->op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN_READ;
        call->request = nk_buf_bytes(&cache->request);
        nk_call_begin(cache->calls, call);
        return;
    }
    if (err == NK_OK && cache->context->secret == NULL) {
        check_for_users(cache);
    } else if (err == NK_OK && apply_list(cache)) {
        atomic_store(&cache->fresh_until_us,
                     cache->poll_started_us +
                         cache->context->config->auth.users_max_age_ms * NK_US_PER_MS);
    }
    cache->poll_in_progress = false;
    cache->poll_is_stale =
        !cache->poll_is_stale && atomic_load(&cache->check) == GATEWAY_USER_CHECK_PENDING;
}

/* While the check for users is pending, the polls alternate between the leader and any replica, so
 * that a cluster without users can restart while its system shard has no quorum. */
static void start_poll(struct gateway_user_cache *cache, uint64_t now_us)
{
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = nk_binary_of(nk_bytes_of_string(NK_USERS_KEY));
    get.consistency = (char *)poll_consistency(cache);
    nk_buf_clear(&cache->request);
    nk_pack(&get.base, &cache->request);
    bool alternates = atomic_load(&cache->check) == GATEWAY_USER_CHECK_PENDING;
    cache->call = (struct nk_call){
        .callee = NK_CALLEE_LEADER,
        .shard = cache->context->config->cluster.total_shards,
        .op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET,
        .request = nk_buf_bytes(&cache->request),
        .timeout_us = alternates ? 2 * NK_USERS_POLL_INTERVAL_US : UINT64_MAX,
        .done = handle_poll_response,
    };
    cache->poll_in_progress = true;
    cache->poll_started_us = now_us;
    cache->next_poll_us = now_us + NK_USERS_POLL_INTERVAL_US;
    nk_call_begin(cache->calls, &cache->call);
}

uint64_t gateway_user_cache_tick(struct gateway_user_cache *cache, uint64_t now_us)
{
    if (now_us >= cache->next_count_us && atomic_load(&cache->fresh_until_us) != 0) {
        cache->next_count_us = now_us + TOKEN_COUNT_INTERVAL_US;
        struct gateway_token_counts counts =
            gateway_user_table_count_tokens(cache->table, nk_wall_ms(&cache->context->env->clock));
        nk_gauge_set(&cache->expiring_tokens, (int64_t)counts.expiring);
        nk_gauge_set(&cache->expired_tokens, (int64_t)counts.expired);
    }
    bool is_current = now_us < atomic_load(&cache->fresh_until_us) &&
                      atomic_load(&cache->check) != GATEWAY_USER_CHECK_FAILED;
    cache->generation += is_current != cache->is_current;
    cache->is_current = is_current;
    if (!cache->poll_in_progress && now_us >= cache->next_poll_us) {
        start_poll(cache, now_us);
    }
    return cache->poll_in_progress ? UINT64_MAX : cache->next_poll_us;
}
