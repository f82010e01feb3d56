#include "services/gateway/request/deadlines.h"

#include "common/base/alloc.h"

/* Connections with at least their user's average number of requests need this multiple of the
 * expected latency before their deadline. The margin covers the variance of the latency, and the
 * time that the request and the response spend in socket buffers, which the gateway cannot
 * measure. */
#define DEADLINE_FACTOR 6

/* Deadlines are checked only while a user has this many running requests of an operation. With
 * fewer requests, rejections would hardly reduce the load, and no samples would lower the
 * average. */
#define BUSY_COUNT      32

/* Each sample contributes the reciprocal of this value to a moving average. */
#define SAMPLE_COUNT    64

/* Idle users are freed when there are this many users, which is twice the limit on users. */
#define USERS_SWEEP     ((size_t)2048)

struct op_load {
    size_t count;

    /* The moving averages of the latency, and of `count` when the same requests were admitted. */
    double latency_us;
    double admitted_count;
};

struct user_load {
    /* The number of running requests, and the sum of the squares of the connections' counts. */
    size_t count;
    size_t squares;

    /* Indexed by enum gateway_op. */
    struct op_load ops[GATEWAY_OP_END];
};

/* The running requests of one connection of a user. */
struct gateway_sender {
    struct sender_key {
        struct user_load *user;
        const struct nk_account *account;
    } key;
    size_t count;
};

static void free_idle_users(struct gateway_deadlines *deadlines)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&deadlines->users, &position)) != NULL) {
        if (((const struct user_load *)entry->value)->count == 0) {
            nk_user_id id;
            memcpy(&id, entry->key, sizeof id);
            nk_free(nk_map_remove(&deadlines->users, nk_map_key_u64(&id)));
        }
    }
}

static struct user_load *find_or_add_user(struct gateway_deadlines *deadlines, nk_user_id id)
{
    struct user_load *user = nk_map_get(&deadlines->users, nk_map_key_u64(&id));
    if (user == NULL) {
        if (deadlines->users.count >= USERS_SWEEP) {
            free_idle_users(deadlines);
        }
        user = nk_alloc_zero(1, sizeof *user);
        (void)nk_map_put(&deadlines->users, nk_map_key_u64(&id), user);
    }
    return user;
}

static struct nk_bytes bytes_of_key(const struct sender_key *key)
{
    return nk_bytes_of(key, sizeof *key);
}

/* Counts a request of a caller, and returns the sender. */
static struct gateway_sender *add_request(struct gateway_deadlines *deadlines,
                                          const struct gateway_caller *caller)
{
    struct sender_key key = {find_or_add_user(deadlines, caller->user), caller->account};
    struct gateway_sender *sender = nk_map_get(&deadlines->senders, bytes_of_key(&key));
    if (sender == NULL) {
        sender = nk_alloc(sizeof *sender);
        *sender = (struct gateway_sender){.key = key};
        (void)nk_map_put(&deadlines->senders, bytes_of_key(&key), sender);
    }
    key.user->count++;
    key.user->squares += 2 * sender->count++ + 1;
    return sender;
}

/* Reverses add_request. */
static void remove_request(struct gateway_deadlines *deadlines, struct gateway_sender *sender)
{
    sender->key.user->count--;
    sender->key.user->squares -= 2 * --sender->count + 1;
    if (sender->count == 0) {
        nk_free(nk_map_remove(&deadlines->senders, bytes_of_key(&sender->key)));
    }
}

/* Returns part / whole, but at most 1. */
static double fraction(double part, double whole)
{
    return part < whole ? part / whole : 1;
}

/* Returns a sender's count as a fraction of the average count of its user's connections. The
 * average is weighted by requests, which makes it squares / count. */
static double relative_load(const struct gateway_sender *sender)
{
    const struct user_load *user = sender->key.user;
    return fraction((double)(sender->count * user->count), (double)user->squares);
}

void gateway_deadlines_init(struct gateway_deadlines *deadlines)
{
    nk_map_init(&deadlines->users);
    nk_map_init(&deadlines->senders);
}

void gateway_deadlines_deinit(struct gateway_deadlines *deadlines)
{
    NK_ASSERT(deadlines->senders.count == 0);
    free_idle_users(deadlines);
    nk_map_deinit(&deadlines->users);
    nk_map_deinit(&deadlines->senders);
}

bool gateway_deadlines_admit(struct gateway_deadlines *deadlines, struct gateway_request *request,
                             uint64_t now_us)
{
    if (request->caller.account == NULL || gateway_op_is_admin(request->op) ||
        gateway_op_is_lasting(request->op)) {
        return true;
    }
    request->sender = add_request(deadlines, &request->caller);
    struct op_load *op = &request->sender->key.user->ops[request->op];
    request->admitted_count = ++op->count;
    if (op->count <= BUSY_COUNT) {
        return true;
    }

    /* The samples describe the queue that earlier requests found. If that queue has shrunk, the
     * wait has shrunk in proportion (Little's law). A longer queue proves nothing, because its
     * requests may run in parallel. */
    double latency_us = op->latency_us * fraction((double)op->count, op->admitted_count);

    /* The margin grows with the load, so the connections that cause an overload are rejected
     * first. */
    double factor = 1 + (DEADLINE_FACTOR - 1) * relative_load(request->sender);
    return request->deadline_us > now_us + (uint64_t)(factor * latency_us);
}

void gateway_deadlines_release(struct gateway_deadlines *deadlines, struct gateway_request *request,
                               uint64_t now_us)
{
    if (request->sender == NULL) {
        return;
    }
    struct op_load *op = &request->sender->key.user->ops[request->op];
    op->count--;
    remove_request(deadlines, request->sender);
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
