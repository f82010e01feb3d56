#include "services/gateway/request/deadlines.h"

#include "common/base/alloc.h"

/* A connection with at least the average number of requests needs this multiple of the average
 * latency before its deadline. The margin covers the variance of the latency, and the time that the
 * request and the response spend in socket buffers, which the gateway cannot measure. */
#define DEADLINE_FACTOR 6

/* Deadlines are checked only while this many requests of an operation are running. With fewer
 * requests, rejections would hardly reduce the load, and no samples would lower the average. */
#define BUSY_COUNT      32

/* Each sample contributes the reciprocal of this value to the average latency. */
#define LATENCY_SAMPLES 64

struct connection_load {
    const struct nk_account *account;
    size_t count;
};

static struct nk_bytes key_of(const struct nk_account *const *account)
{
    return nk_bytes_of(account, sizeof *account);
}

void gateway_deadlines_init(struct gateway_deadlines *deadlines)
{
    *deadlines = (struct gateway_deadlines){0};
    nk_map_init(&deadlines->connections);
}

void gateway_deadlines_deinit(struct gateway_deadlines *deadlines)
{
    NK_ASSERT(deadlines->count == 0);
    nk_map_deinit(&deadlines->connections);
}

bool gateway_deadlines_admit(struct gateway_deadlines *deadlines, struct gateway_request *request,
                             uint64_t now_us)
{
    const struct nk_account *account = request->caller.account;
    if (account == NULL || gateway_op_is_admin(request->op)) {
        return true;
    }
    struct connection_load *load = nk_map_get(&deadlines->connections, key_of(&account));
    if (load == NULL) {
        load = nk_alloc(sizeof *load);
        *load = (struct connection_load){.account = account};
        (void)nk_map_put(&deadlines->connections, key_of(&account), load);
    }
    request->load = load;
    deadlines->squares += 2 * load->count++ + 1;
    deadlines->count++;
    if (deadlines->count_by_op[request->op]++ < BUSY_COUNT) {
        return true;
    }

    /* The margin grows with the connection's load, so the connections that cause an overload are
     * rejected first. The average load is weighted by requests, which makes it squares / count. */
    uint64_t share = nk_min_u64(load->count * deadlines->count, deadlines->squares);
    uint64_t latency_us = deadlines->latency_us[request->op];
    uint64_t margin_us = (DEADLINE_FACTOR - 1) * latency_us * share / deadlines->squares;
    return request->deadline_us > now_us + latency_us + margin_us;
}

void gateway_deadlines_release(struct gateway_deadlines *deadlines, struct gateway_request *request,
                               uint64_t now_us)
{
    struct connection_load *load = request->load;
    if (load == NULL) {
        return;
    }
    request->load = NULL;
    deadlines->squares -= 2 * --load->count + 1;
    deadlines->count--;
    deadlines->count_by_op[request->op]--;
    if (load->count == 0) {
        nk_free(nk_map_remove(&deadlines->connections, key_of(&load->account)));
    }

    /* Failed requests are not sampled, because the timeouts of one unavailable shard would
     * otherwise cause the rejection of requests for all other shards. */
    if (request->err == NK_OK && !request->partly_unavailable) {
        uint64_t sample_us =
            now_us - nk_min_u64(request->submitted_us + request->memory_wait_us, now_us);
        uint64_t *average_us = &deadlines->latency_us[request->op];
        *average_us = (*average_us * (LATENCY_SAMPLES - 1) + sample_us) / LATENCY_SAMPLES;
    }
}
