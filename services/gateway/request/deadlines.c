#include "services/gateway/request/deadlines.h"

#include "common/base/alloc.h"

/* Senders with at least the average number of requests need this multiple of the expected
 * latency before their deadline. The margin covers the variance of the latency, and the time that
 * the request and the response spend in socket buffers, which the gateway cannot measure. */
#define DEADLINE_FACTOR 6

/* Deadlines are checked only while this many requests of an operation are running. With fewer
 * requests, rejections would hardly reduce the load, and no samples would lower the average. */
#define BUSY_COUNT      32

/* Each sample contributes the reciprocal of this value to a moving average. */
#define SAMPLE_COUNT    64

static struct nk_bytes bytes_of_key(const struct gateway_sender_key *key)
{
    return nk_bytes_of(key, sizeof *key);
}

/* Counts a request for the child `id` of `parent`, and returns the child. */
static struct gateway_sender *add_request(struct gateway_deadlines *deadlines,
                                          struct gateway_sender *parent, uint64_t id)
{
    struct gateway_sender_key key = {parent, id};
    struct gateway_sender *sender = nk_map_get(&deadlines->senders, bytes_of_key(&key));
    if (sender == NULL) {
        sender = nk_alloc(sizeof *sender);
        *sender = (struct gateway_sender){.key = key};
        (void)nk_map_put(&deadlines->senders, bytes_of_key(&key), sender);
    }
    parent->squares += 2 * sender->count++ + 1;
    return sender;
}

/* Reverses add_request, and returns the parent. */
static struct gateway_sender *remove_request(struct gateway_deadlines *deadlines,
                                             struct gateway_sender *sender)
{
    struct gateway_sender *parent = sender->key.parent;
    parent->squares -= 2 * --sender->count + 1;
    if (sender->count == 0) {
        nk_free(nk_map_remove(&deadlines->senders, bytes_of_key(&sender->key)));
    }
    return parent;
}

/* Returns part / whole, but at most 1. */
static double fraction(double part, double whole)
{
    return part < whole ? part / whole : 1;
}

/* Returns a sender's count as a fraction of the average count of its parent's children. The average
 * is weighted by requests, which makes it squares / count. */
static double relative_load(const struct gateway_sender *sender)
{
    const struct gateway_sender *parent = sender->key.parent;
    return fraction((double)(sender->count * parent->count), (double)parent->squares);
}

void gateway_deadlines_init(struct gateway_deadlines *deadlines)
{
    *deadlines = (struct gateway_deadlines){0};
    nk_map_init(&deadlines->senders);
}

void gateway_deadlines_deinit(struct gateway_deadlines *deadlines)
{
    NK_ASSERT(deadlines->root.count == 0);
    nk_map_deinit(&deadlines->senders);
}

bool gateway_deadlines_admit(struct gateway_deadlines *deadlines, struct gateway_request *request,
                             uint64_t now_us)
{
    if (request->caller.account == NULL || gateway_op_is_admin(request->op)) {
        return true;
    }
    struct gateway_op_load *op = &deadlines->ops[request->op];
    deadlines->root.count++;
    struct gateway_sender *user = add_request(deadlines, &deadlines->root, request->caller.user);
    request->sender = add_request(deadlines, user, (uintptr_t)request->caller.account);
    request->admitted_count = ++op->count;
    if (op->count <= BUSY_COUNT) {
        return true;
    }

    /* The samples describe the queue that earlier requests found. If that queue has shrunk, the
     * wait has shrunk in proportion (Little's law). A longer queue proves nothing, because its
     * requests may run in parallel. */
    double latency_us = op->latency_us * fraction((double)op->count, op->admitted_count);

    /* The margin grows with the load, so the senders that cause an overload are rejected first. */
    double load = relative_load(user) * relative_load(request->sender);
    double factor = 1 + (DEADLINE_FACTOR - 1) * load;
    return request->deadline_us > now_us + (uint64_t)(factor * latency_us);
}

void gateway_deadlines_release(struct gateway_deadlines *deadlines, struct gateway_request *request,
                               uint64_t now_us)
{
    if (request->sender == NULL) {
        return;
    }
    struct gateway_op_load *op = &deadlines->ops[request->op];
    op->count--;
    struct gateway_sender *user = remove_request(deadlines, request->sender);
    remove_request(deadlines, user)->count--;
    request->sender = NULL;

    /* Failed requests are not sampled, because the timeouts of one unavailable shard would
     * otherwise cause the rejection of requests for all other shards. */
    if (request->err == NK_OK && !request->partly_unavailable) {
        uint64_t latency_us =
            now_us - nk_min_u64(request->submitted_us + request->memory_wait_us, now_us);
        op->latency_us += ((double)latency_us - op->latency_us) / SAMPLE_COUNT;
        op->admitted_count += ((double)request->admitted_count - op->admitted_count) / SAMPLE_COUNT;
    }
}
