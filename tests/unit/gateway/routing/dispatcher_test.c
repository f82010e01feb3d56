/* The life of a request: sent, repeated where that is safe, answered exactly once.  The shardhosts
 * are played by the test. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/base/prng.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/routing/dispatcher.h"
#include "tests/unit/fake_env/fake_env.h"

#include "tests/unit/gateway/nodes.h"

TestSuite(gateway_dispatcher, .timeout = 60);

#define SHARDS ((uint32_t)4)

typedef Norikv__Internal__V1__ShardRequests batch_message;
typedef Norikv__Internal__V1__ShardReplies replies_message;
typedef Norikv__Internal__V1__ShardReply reply_message;

/* One request and how often it ended. */
struct asking {
    struct gateway_request request;
    size_t ended;
    char response[16]; /* as it was when it ended */
};

/* What the test remembers as one of the shardhosts n1, n2, n3. */
struct host {
    nk_peer peer; /* the gateway's link, when the last frame came over it */
    uint64_t incarnation;
    uint64_t number; /* of the last frame over it */
};

struct dispatching {
    struct fake_env fake;
    struct gateway_dispatcher dispatcher;
    struct host hosts[3];
    uint64_t term;
    size_t frames_read;         /* of those that the gateway has sent */
    size_t batch_count;         /* that asked something */
    const batch_message *batch; /* the last of them; NULL: none */
    nk_peer batch_to;
};

static void ended(void *ctx, struct gateway_request *request)
{
    (void)ctx;
    struct asking *asking = NK_CONTAINER_OF(request, struct asking, request);
    asking->ended++;
    size_t size = request->response.size;
    if (request->err == NK_OK && size > 0 && size < sizeof asking->response) {
        memcpy(asking->response, request->response.data, size);
    }
}

static void open_dispatcher(struct dispatching *dispatching)
{
    *dispatching = (struct dispatching){0};
    fake_env_open(&dispatching->fake);
    struct gateway_dispatcher_options options = {
        .env = &dispatching->fake.env,
        .node_id = "n1",
        .timeouts = {100 * NK_US_PER_MS, 400 * NK_US_PER_MS, 1200 * NK_US_PER_MS},
        .total_shards = SHARDS,
        .limits = {.key_bytes_max = 16, .value_bytes_max = 1024},
        .request_timeout_us = 5 * NK_US_PER_SEC,
        .inflight_max = 8,
        .inflight_bytes_max = 4096,
        .ended = ended,
    };
    gateway_dispatcher_init(&dispatching->dispatcher, &options);
}

static void close_dispatcher(struct dispatching *dispatching)
{
    gateway_dispatcher_deinit(&dispatching->dispatcher);
    fake_env_close(&dispatching->fake);
}

static void follow(struct dispatching *dispatching, const struct nk_cluster *cluster)
{
    gateway_dispatcher_update_cluster(&dispatching->dispatcher, cluster, dispatching->fake.now_us);
}

/* A frame of a shardhost, with the next number of its connection. */
static void say(struct dispatching *dispatching, const char *node_id, replies_message *message)
{
    struct host *host = &dispatching->hosts[node_id[1] - '1'];
    char address[16];
    (void)snprintf(address, sizeof address, "fake://%s", node_id);
    nk_peer peer = fake_env_link(&dispatching->fake, address);
    cr_assert_neq(peer, 0, "no link to %s", node_id);
    if (peer != host->peer) {
        host->peer = peer;
        host->number = 0;
    }
    message->incarnation = host->incarnation;
    message->number = ++host->number;
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(&message->base);
    (void)protobuf_c_message_pack(&message->base, nk_buf_extend(&packed, size));
    cr_expect(gateway_dispatcher_receive(&dispatching->dispatcher, peer, nk_buf_bytes(&packed),
                                         dispatching->fake.now_us));
    nk_buf_deinit(&packed);
}

static void heartbeat(struct dispatching *dispatching, const char *node_id)
{
    replies_message message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    say(dispatching, node_id, &message);
}

/* From now on the node leads all shards, in a new term, or none. */
static void lead(struct dispatching *dispatching, const char *node_id, bool leads)
{
    uint32_t shards[SHARDS];
    uint64_t terms[SHARDS];
    dispatching->term++;
    for (uint32_t i = 0; i < SHARDS; i++) {
        shards[i] = i;
        terms[i] = leads ? dispatching->term : 0;
    }
    replies_message message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.led_shard = shards;
    message.n_led_shard = SHARDS;
    message.led_term = terms;
    message.n_led_term = SHARDS;
    say(dispatching, node_id, &message);
}

/* The process begins a life: it knows no connection of before. */
static void start_host(struct dispatching *dispatching, const char *node_id, uint64_t incarnation)
{
    dispatching->hosts[node_id[1] - '1'] = (struct host){.incarnation = incarnation};
}

/* One node, in `incarnation`, that leads everything. */
static void follow_single(struct dispatching *dispatching, uint64_t incarnation)
{
    struct nk_cluster *cluster = nodes_single(SHARDS);
    nodes_put(cluster, "n1", incarnation, NK_MEMBER_ALIVE, "g1:7447");
    follow(dispatching, cluster);
    nk_cluster_free(&cluster);
    start_host(dispatching, "n1", incarnation);
    lead(dispatching, "n1", true);
}

/* A dispatcher that knows this node, "n1" in incarnation 7. */
static void open_single(struct dispatching *dispatching)
{
    open_dispatcher(dispatching);
    follow_single(dispatching, 7);
}

/* n1, n2 and n3 with replicas of everything; n1 leads. */
static void open_three(struct dispatching *dispatching)
{
    open_dispatcher(dispatching);
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    nodes_put(cluster, "n1", 7, NK_MEMBER_ALIVE, "g1:1");
    nodes_put(cluster, "n2", 7, NK_MEMBER_ALIVE, "g2:2");
    nodes_put(cluster, "n3", 7, NK_MEMBER_ALIVE, "g3:3");
    for (uint32_t i = 0; i < SHARDS; i++) {
        nodes_shard(cluster, i, "", "n1,n2,n3");
    }
    follow(dispatching, cluster);
    nk_cluster_free(&cluster);
    static const char *const nodes[] = {"n1", "n2", "n3"};
    for (size_t i = 0; i < NK_COUNT_OF(nodes); i++) {
        start_host(dispatching, nodes[i], 7);
        heartbeat(dispatching, nodes[i]);
    }
    lead(dispatching, "n1", true);
}

static const uint8_t get_bytes[] = "\x0a\x01k";
static const uint8_t put_bytes[] = "\x0a\x01k\x12\x01v";
static const uint8_t put_with_id_bytes[] = "\x0a\x01k\x12\x01v\x22\x02id";

static struct asking get_request(void)
{
    return (struct asking){.request = {.op = GATEWAY_OP_GET,
                                       .message = {get_bytes, sizeof get_bytes - 1},
                                       .deadline_us = UINT64_MAX}};
}

static struct asking put_request(bool idempotency_key)
{
    struct asking asking = {.request = {.op = GATEWAY_OP_PUT,
                                        .message = {put_bytes, sizeof put_bytes - 1},
                                        .deadline_us = UINT64_MAX}};
    if (idempotency_key) {
        asking.request.message = nk_bytes_of(put_with_id_bytes, sizeof put_with_id_bytes - 1);
    }
    return asking;
}

static void accept(struct dispatching *dispatching, struct asking *asking)
{
    gateway_dispatcher_accept(&dispatching->dispatcher, &asking->request, dispatching->fake.now_us);
}

static void tick(struct dispatching *dispatching)
{
    (void)gateway_dispatcher_tick(&dispatching->dispatcher, dispatching->fake.now_us);
}

/* The request is taken, and sent if there is a leader. */
static void dispatch(struct dispatching *dispatching, struct asking *asking)
{
    accept(dispatching, asking);
    tick(dispatching);
}

/* Nothing is heard meanwhile. */
static void advance_silent(struct dispatching *dispatching, uint64_t span_ms)
{
    fake_env_advance(&dispatching->fake, span_ms);
    tick(dispatching);
}

/* Those that have been heard send heartbeats. */
static void advance(struct dispatching *dispatching, uint64_t span_ms)
{
    fake_env_advance(&dispatching->fake, span_ms);
    static const char *const nodes[] = {"n1", "n2", "n3"};
    for (size_t i = 0; i < NK_COUNT_OF(nodes); i++) {
        if (dispatching->hosts[i].number > 0) {
            heartbeat(dispatching, nodes[i]);
        }
    }
    tick(dispatching);
}

/* Looks at the frames that are new. */
static void read_sent(struct dispatching *dispatching)
{
    struct fake_env *fake = &dispatching->fake;
    for (; dispatching->frames_read < fake->frame_count; dispatching->frames_read++) {
        const struct fake_env_frame *frame = &fake->frames[dispatching->frames_read];
        const batch_message *batch = (const batch_message *)fake_env_message(fake, frame);
        if (batch->n_requests > 0) {
            dispatching->batch_count++;
            dispatching->batch = batch;
            dispatching->batch_to = frame->to;
        }
    }
}

/* How many batches asked something. */
static size_t batches(struct dispatching *dispatching)
{
    read_sent(dispatching);
    return dispatching->batch_count;
}

/* The last of them. */
static const batch_message *last_batch(struct dispatching *dispatching)
{
    read_sent(dispatching);
    cr_assert_not_null(dispatching->batch);
    return dispatching->batch;
}

/* The node that it went to. */
static const char *last_target(struct dispatching *dispatching)
{
    (void)last_batch(dispatching);
    return fake_env_address(&dispatching->fake, dispatching->batch_to);
}

struct said {
    enum nk_err err;
    const char *message;
    const char *response;
    const char *leader;
};

static void answer_request(struct dispatching *dispatching, const char *node_id, uint64_t id,
                           const struct said *said)
{
    reply_message reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply_message *list[] = {&reply};
    reply.id = id;
    reply.err = (uint32_t)said->err;
    reply.message = (char *)(uintptr_t)(said->message != NULL ? said->message : "");
    reply.leader_node = (char *)(uintptr_t)(said->leader != NULL ? said->leader : "");
    if (said->response != NULL) {
        reply.response.data = (uint8_t *)(uintptr_t)said->response;
        reply.response.len = strlen(said->response);
    }
    replies_message replies = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    replies.replies = list;
    replies.n_replies = 1;
    say(dispatching, node_id, &replies);
}

/* The node answers the first request of the last batch. */
static void answer(struct dispatching *dispatching, const char *node_id, const struct said *said)
{
    answer_request(dispatching, node_id, last_batch(dispatching)->requests[0]->id, said);
}

static void expect_end(const struct asking *asking, enum nk_err err, const char *text)
{
    cr_expect_eq(asking->ended, 1, "ended %zu times", asking->ended);
    cr_expect_eq(asking->request.err, err, "%s", asking->request.text);
    cr_expect_str_eq(asking->request.text, text);
}

#define NOT_DONE "deadline exceeded before a response arrived; no changes were made"
#define UNKNOWN                                                                                    \
    "COMMIT_TIMEOUT: "                                                                             \
    "timed out waiting for the write to commit; it may still be applied"
#define LOST                                                                                       \
    "COMMIT_TIMEOUT: "                                                                             \
    "lost the connection to the shardhost; the write may have been applied"
#define NO_LEADER "NOT_LEADER: timed out waiting for a shard leader; nothing was proposed"
#define NO_QUORUM                                                                                  \
    "QUORUM_UNAVAILABLE: a majority of the replicas of the key's shard cannot be reached; "        \
    "nothing "                                                                                     \
    "was proposed"
#define STOPPING "NOT_LEADER: the gateway is shutting down; nothing was proposed"

Test(gateway_dispatcher, a_request_goes_to_the_leader_of_its_keys_shard_and_its_answer_back)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    lead(&dispatching, "n2", true);
    struct asking asking = get_request();
    dispatch(&dispatching, &asking);
    cr_assert_eq(batches(&dispatching), 1);
    cr_expect_str_eq(last_target(&dispatching), "fake://n2");
    const batch_message *batch = last_batch(&dispatching);
    cr_expect_eq(batch->incarnation, 7);
    cr_expect_eq(batch->requests[0]->shard, nk_shard_of_key(nk_bytes_of_string("k"), SHARDS));
    cr_expect_eq(batch->requests[0]->timeout_ms, 5000);
    cr_expect_eq(asking.ended, 0);
    answer(&dispatching, "n2", &(struct said){.response = "value"});
    expect_end(&asking, NK_OK, "");
    cr_expect_str_eq(asking.response, "value");
    close_dispatcher(&dispatching);
}

static struct asking transfer_request(void)
{
    /* ShardInfo {id: 2, replicas {node_id: "n3", leader: true}} */
    static const uint8_t bytes[] = "\x08\x02\x12\x06\x0a\x02n3\x10\x01";
    return (struct asking){.request = {.op = GATEWAY_OP_TRANSFER,
                                       .message = {bytes, sizeof bytes - 1},
                                       .deadline_us = UINT64_MAX}};
}

Test(gateway_dispatcher, a_transfer_is_asked_of_the_leader_and_then_of_the_node_that_is_to_lead)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    struct asking asking = transfer_request();
    dispatch(&dispatching, &asking);
    cr_expect_str_eq(last_target(&dispatching), "fake://n1");
    cr_expect_eq(last_batch(&dispatching)->requests[0]->shard, 2);
    answer(&dispatching, "n1", &(struct said){NK_NOT_LEADER, NULL, NULL, "n3"});
    tick(&dispatching);
    cr_expect_str_eq(last_target(&dispatching), "fake://n3");
    answer(&dispatching, "n3", &(struct said){NK_NOT_LEADER, NULL, NULL, NULL});
    lead(&dispatching, "n3", true);
    tick(&dispatching);
    cr_expect_str_eq(last_target(&dispatching), "fake://n3");
    answer(&dispatching, "n3", &(struct said){NK_OK, NULL, "info", NULL});
    expect_end(&asking, NK_OK, "");
    cr_expect_str_eq(asking.response, "info");

    asking = transfer_request();
    dispatch(&dispatching, &asking);
    answer(&dispatching, "n3", &(struct said){NK_NOT_LEADER, NULL, NULL, NULL});
    advance(&dispatching, 5000);
    expect_end(&asking, NK_EXPIRED,
               "the operation has not completed yet; retry the request to continue");
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, what_a_shardhost_refuses_for_good_is_told_with_its_words)
{
    static const struct {
        struct said said;
        const char *text;
    } cases[] = {
        {{NK_CONFLICT, "version mismatch: expected 1.2, found 1.3", NULL, NULL},
         "version mismatch: expected 1.2, found 1.3"},
        {{NK_BUSY, "OVERLOADED: too many writes", NULL, NULL}, "OVERLOADED: too many writes"},
        {{NK_NO_SPACE, "", NULL, NULL}, "DISK_FULL"},
        {{NK_INVALID, "bad \xff\n", NULL, NULL}, "bad ??"},
        {{NK_QUARANTINED, "SHARD_QUARANTINED: damaged", NULL, NULL}, "SHARD_QUARANTINED: damaged"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct dispatching dispatching;
        open_single(&dispatching);
        struct asking asking = put_request(false);
        dispatch(&dispatching, &asking);
        answer(&dispatching, "n1", &cases[i].said);
        expect_end(&asking, cases[i].said.err, cases[i].text);
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, a_fault_is_told_by_a_number_and_its_words_stay_in_the_log)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking asking = get_request();
    dispatch(&dispatching, &asking);
    answer(&dispatching, "n1", &(struct said){.err = NK_IO, .message = "secret path"});
    cr_expect_eq(asking.request.err, NK_IO);
    cr_expect_eq(strncmp(asking.request.text, "internal error, id ", 19), 0);
    cr_expect_eq(strlen(asking.request.text), 19 + 16);
    cr_expect_eq(dispatching.fake.log_counts[NK_LOG_ERROR], 1);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, what_makes_no_sense_never_leaves)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking asking = get_request();
    asking.request.message = nk_bytes_of(NULL, 0);
    accept(&dispatching, &asking);
    expect_end(&asking, NK_INVALID, "key is empty; it must have 1 to 16 bytes");
    tick(&dispatching);
    cr_expect_eq(batches(&dispatching), 0);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, a_hint_is_followed_at_once_and_only_once)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    struct asking asking = put_request(false);
    dispatch(&dispatching, &asking);
    cr_expect_str_eq(last_target(&dispatching), "fake://n1");
    answer(&dispatching, "n1", &(struct said){.err = NK_NOT_LEADER, .leader = "n2"});
    tick(&dispatching);
    cr_assert_eq(batches(&dispatching), 2);
    cr_expect_str_eq(last_target(&dispatching), "fake://n2");
    /* Two that name each other must not play ball with it. */
    answer(&dispatching, "n2", &(struct said){.err = NK_NOT_LEADER, .leader = "n1"});
    tick(&dispatching);
    cr_expect_eq(batches(&dispatching), 2);
    advance(&dispatching, 10);
    cr_expect_eq(batches(&dispatching), 3);
    cr_expect_eq(asking.ended, 0);
    answer(&dispatching, "n1", &(struct said){.response = "done"});
    expect_end(&asking, NK_OK, "");
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, without_a_hint_it_asks_again_after_pauses_until_the_time_is_over)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking asking = put_request(false);
    accept(&dispatching, &asking);
    size_t attempts = 0;
    for (size_t ms = 0; ms < 5000; ms++) {
        tick(&dispatching);
        if (batches(&dispatching) > attempts) {
            attempts++;
            answer(&dispatching, "n1", &(struct said){.err = NK_NOT_LEADER});
        }
        cr_assert_eq(asking.ended, 0, "after %zu ms", ms);
        advance(&dispatching, 1);
    }
    tick(&dispatching);
    expect_end(&asking, NK_NOT_LEADER, NO_LEADER);
    cr_expect_str_eq(asking.request.leader_hint, "g1:7447");
    cr_expect_gt(attempts, 30);
    cr_expect_lt(attempts, 45);
    close_dispatcher(&dispatching);
}

/* What the caller is told when its time is over, by what is known then. */
Test(gateway_dispatcher, out_of_time_the_answer_says_whether_it_may_have_been_done)
{
    static const struct {
        bool put;
        bool known; /* a shardhost leads the shard */
        enum nk_err err;
        const char *text;
    } cases[] = {
        {true, true, NK_TIMEOUT, UNKNOWN},
        {false, true, NK_EXPIRED, NOT_DONE},
        {true, false, NK_NOT_LEADER, NO_LEADER},
        {false, false, NK_NOT_LEADER, NO_LEADER},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct dispatching dispatching;
        open_dispatcher(&dispatching);
        if (cases[i].known) {
            follow_single(&dispatching, 7);
        }
        struct asking asking = cases[i].put ? put_request(true) : get_request();
        asking.request.deadline_us = dispatching.fake.now_us + 100 * NK_US_PER_MS;
        dispatch(&dispatching, &asking);
        cr_expect_eq(batches(&dispatching), cases[i].known ? 1 : 0, "case %zu", i);
        advance(&dispatching, 99);
        cr_expect_eq(asking.ended, 0, "case %zu", i);
        advance(&dispatching, 1);
        expect_end(&asking, cases[i].err, cases[i].text);
        if (cases[i].known) { /* the shardhost is told to forget it */
            const batch_message *batch =
                (const batch_message *)fake_env_sent(&dispatching.fake, NK_FRAME_SHARD_REQUESTS);
            cr_expect_eq(batch->n_cancelled, 1, "case %zu", i);
        }
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, a_deadline_that_has_passed_is_answered_at_once)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking asking = put_request(false);
    asking.request.deadline_us = dispatching.fake.now_us;
    accept(&dispatching, &asking);
    expect_end(&asking, NK_EXPIRED, NOT_DONE);
    tick(&dispatching);
    cr_expect_eq(batches(&dispatching), 0);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, when_a_shardhost_dies_only_what_is_safe_is_repeated)
{
    static const struct {
        bool put;
        bool idempotency_key;
        bool repeated;
    } cases[] = {{false, false, true}, {true, true, true}, {true, false, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct dispatching dispatching;
        open_single(&dispatching);
        struct asking asking = cases[i].put ? put_request(cases[i].idempotency_key) : get_request();
        dispatch(&dispatching, &asking);
        follow_single(&dispatching, 8);
        tick(&dispatching);
        if (!cases[i].repeated) {
            expect_end(&asking, NK_TIMEOUT, LOST);
        } else {
            cr_expect_eq(asking.ended, 0, "case %zu", i);
            cr_expect_eq(batches(&dispatching), 2, "case %zu", i);
            answer(&dispatching, "n1", &(struct said){.response = "again"});
            expect_end(&asking, NK_OK, "");
        }
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, after_a_lost_attempt_nothing_says_that_a_write_was_not_done)
{
    static const enum nk_err errs[] = {NK_BUSY, NK_NO_SPACE, NK_NO_QUORUM, NK_EXPIRED};
    for (size_t i = 0; i < NK_COUNT_OF(errs); i++) {
        struct dispatching dispatching;
        open_single(&dispatching);
        struct asking asking = put_request(true);
        dispatch(&dispatching, &asking);
        follow_single(&dispatching, 8);
        tick(&dispatching);
        answer(&dispatching, "n1", &(struct said){.err = errs[i]});
        expect_end(&asking, NK_TIMEOUT, UNKNOWN);
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, only_who_was_asked_can_answer_and_only_once)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    struct asking asking = put_request(true);
    dispatch(&dispatching, &asking);
    answer(&dispatching, "n2", &(struct said){.response = "wrong"});
    cr_expect_eq(asking.ended, 0);
    answer(&dispatching, "n1", &(struct said){.response = "right"});
    expect_end(&asking, NK_OK, "");
    cr_expect_str_eq(asking.response, "right");
    answer(&dispatching, "n1", &(struct said){.response = "again"});
    cr_expect_eq(asking.ended, 1);
    struct gateway_dispatcher *dispatcher = &dispatching.dispatcher;
    uint64_t now_us = dispatching.fake.now_us;
    cr_expect(!gateway_dispatcher_receive(dispatcher, 1, nk_bytes_of_string("\xff"), now_us));
    /* One shard, no term. */
    cr_expect(!gateway_dispatcher_receive(dispatcher, 1, nk_bytes_of_string("\x20\x01"), now_us));
    cr_expect(gateway_dispatcher_receive(dispatcher, 999, nk_bytes_of(NULL, 0), now_us));
    close_dispatcher(&dispatching);
}

/* What can be done elsewhere is done there, the rest waits for its shardhost. */
Test(gateway_dispatcher, when_a_shardhost_is_silent_others_are_asked_if_that_is_safe)
{
    static const struct {
        bool put;
        bool idempotency_key;
        bool moves;
    } cases[] = {{false, false, true}, {true, true, true}, {true, false, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct dispatching dispatching;
        open_three(&dispatching);
        struct asking asking = cases[i].put ? put_request(cases[i].idempotency_key) : get_request();
        dispatch(&dispatching, &asking);
        for (size_t ms = 100; ms <= 400; ms += 100) {
            cr_expect_eq(batches(&dispatching), 1, "case %zu", i);
            fake_env_advance(&dispatching.fake, 100);
            heartbeat(&dispatching, "n2");
            heartbeat(&dispatching, "n3");
            tick(&dispatching);
        }
        cr_expect_eq(asking.ended, 0, "case %zu", i);
        cr_expect_eq(batches(&dispatching), cases[i].moves ? 2 : 1, "case %zu", i);
        if (cases[i].moves) {
            cr_expect_str_neq(last_target(&dispatching), "fake://n1", "case %zu", i);
            const char *node = last_target(&dispatching) + strlen("fake://");
            answer(&dispatching, node, &(struct said){.err = NK_NOT_LEADER});
            tick(&dispatching);
            cr_expect_eq(batches(&dispatching), 2, "case %zu", i); /* there is no leader yet */
            lead(&dispatching, "n3", true);
            tick(&dispatching);
            cr_expect_eq(batches(&dispatching), 3, "case %zu", i);
            cr_expect_str_eq(last_target(&dispatching), "fake://n3", "case %zu", i);
            answer(&dispatching, "n3", &(struct said){.response = "done"});
        } else {
            answer(&dispatching, "n1", &(struct said){.response = "done"}); /* it was only slow */
        }
        expect_end(&asking, NK_OK, "");
        close_dispatcher(&dispatching);
    }
}

/* The disk of n1 hangs: it does not learn what has become of the writes that it has proposed. */
Test(gateway_dispatcher, the_new_leader_is_asked_for_what_a_former_one_does_not_answer)
{
    for (size_t i = 0; i < 2; i++) {
        bool idempotency_key = i == 1;
        struct dispatching dispatching;
        open_three(&dispatching);
        advance(&dispatching, 1000);
        struct asking asking = put_request(idempotency_key);
        dispatch(&dispatching, &asking);
        lead(&dispatching, "n1", false);
        lead(&dispatching, "n2", true);
        advance(&dispatching, 100);
        cr_expect_eq(batches(&dispatching), 1, "it mostly answers at once");
        for (size_t ms = 0; ms < 600; ms += 100) {
            advance(&dispatching, 100);
        }
        cr_expect_eq(batches(&dispatching), idempotency_key ? 2 : 1);
        const char *node = idempotency_key ? "n2" : "n1";
        cr_expect_str_eq(last_target(&dispatching) + strlen("fake://"), node);
        answer(&dispatching, node, &(struct said){.response = "done"});
        expect_end(&asking, NK_OK, "");
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, a_write_without_key_is_given_up_when_its_connection_is)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    struct asking asking = put_request(false);
    dispatch(&dispatching, &asking);
    nk_peer before = fake_env_link(&dispatching.fake, "fake://n1");
    for (size_t ms = 100; ms <= 1200; ms += 100) {
        cr_assert_eq(asking.ended, 0, "after %zu ms", ms);
        fake_env_advance(&dispatching.fake, 100);
        heartbeat(&dispatching, "n2");
        tick(&dispatching);
    }
    expect_end(&asking, NK_TIMEOUT, LOST);
    cr_expect_neq(fake_env_link(&dispatching.fake, "fake://n1"), before);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, the_only_shardhost_is_waited_for)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking sent = get_request();
    dispatch(&dispatching, &sent);
    for (size_t i = 0; i < 9; i++) {
        advance_silent(&dispatching, 100);
    }
    struct asking late = put_request(false);
    dispatch(&dispatching, &late);
    cr_expect_eq(batches(&dispatching), 1);
    answer(&dispatching, "n1", &(struct said){.response = "slow"});
    expect_end(&sent, NK_OK, "");
    tick(&dispatching);
    cr_expect_eq(batches(&dispatching), 2);
    answer(&dispatching, "n1", &(struct said){.response = "now"});
    expect_end(&late, NK_OK, "");
    close_dispatcher(&dispatching);
}

/* A process that did not run itself has no reason to think that the others are silent. */
Test(gateway_dispatcher, after_a_pause_of_its_own_it_listens_first)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    tick(&dispatching);
    struct asking asking = put_request(false);
    dispatch(&dispatching, &asking);
    advance_silent(&dispatching, 5000 - 1);
    cr_expect_eq(asking.ended, 0);
    answer(&dispatching, "n1", &(struct said){.response = "done"});
    expect_end(&asking, NK_OK, "");
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, a_missing_frame_counts_like_silence)
{
    static const struct {
        bool put;
        bool repeated;
    } cases[] = {{false, true}, {true, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct dispatching dispatching;
        open_single(&dispatching);
        struct asking asking = cases[i].put ? put_request(false) : get_request();
        dispatch(&dispatching, &asking);
        dispatching.hosts[0].number++; /* this frame had the answer */
        heartbeat(&dispatching, "n1");
        cr_expect_eq(asking.ended, cases[i].repeated ? 0 : 1, "case %zu", i);
        tick(&dispatching); /* greets over a new connection */
        cr_expect_eq(batches(&dispatching), 1, "case %zu", i);
        lead(&dispatching, "n1", true);
        tick(&dispatching);
        cr_expect_eq(batches(&dispatching), cases[i].repeated ? 2 : 1, "case %zu", i);
        gateway_dispatcher_cancel(&dispatching.dispatcher, &asking.request);
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, stale_reads_go_to_the_nearest_replica_and_to_the_leader_if_it_refuses)
{
    static const char *const levels[] = {"stale_ok", "eventual", "bounded_staleness", "lease"};
    for (size_t i = 0; i < NK_COUNT_OF(levels); i++) {
        struct dispatching dispatching;
        open_three(&dispatching);
        lead(&dispatching, "n2", true);
        char message[32];
        int size = snprintf(message, sizeof message, "\x0a\x01k\x12%c%s", (char)strlen(levels[i]),
                            levels[i]);
        struct asking asking = get_request();
        asking.request.message = nk_bytes_of(message, (size_t)size);
        dispatch(&dispatching, &asking);
        if (i < 3) {
            cr_expect_str_eq(last_target(&dispatching), "fake://n1", "%s", levels[i]);
            answer(&dispatching, "n1", &(struct said){.err = NK_NOT_LEADER, .leader = "n2"});
            tick(&dispatching);
        }
        cr_expect_str_eq(last_target(&dispatching), "fake://n2", "%s", levels[i]);
        answer(&dispatching, "n2", &(struct said){.response = "value"});
        expect_end(&asking, NK_OK, "");
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, a_leader_that_cannot_be_reached_from_here_is_named_to_the_caller)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    lead(&dispatching, "n1", false);
    dispatching.hosts[2].number = 0; /* n3 is not heard any more */
    struct asking asking = put_request(false);
    asking.request.deadline_us = dispatching.fake.now_us + 2000 * NK_US_PER_MS;
    for (size_t i = 0; i < 10; i++) {
        advance(&dispatching, 100);
    }
    accept(&dispatching, &asking);
    size_t answered = 0;
    while (asking.ended == 0) {
        advance(&dispatching, 10);
        if (batches(&dispatching) > answered) {
            answered++;
            const char *node = last_target(&dispatching) + strlen("fake://");
            cr_expect_str_neq(node, "n3");
            answer(&dispatching, node, &(struct said){.err = NK_NOT_LEADER, .leader = "n3"});
        }
    }
    expect_end(&asking, NK_NOT_LEADER, NO_LEADER);
    cr_expect_str_eq(asking.request.leader_hint, "g3:3");
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, without_a_majority_the_caller_is_told_so)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    lead(&dispatching, "n1", false);
    dispatching.hosts[1].number = 0;
    dispatching.hosts[2].number = 0;
    for (size_t i = 0; i < 10; i++) {
        advance(&dispatching, 100);
    }
    struct asking asking = put_request(false);
    accept(&dispatching, &asking);
    gateway_dispatcher_abort_all(&dispatching.dispatcher);
    expect_end(&asking, NK_NO_QUORUM, NO_QUORUM);
    close_dispatcher(&dispatching);
}

/* n3 is cut off, and after 3 s n2 as well; no other node leads. */
Test(gateway_dispatcher, without_a_majority_the_caller_is_told_so_before_its_deadline)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    lead(&dispatching, "n1", false);
    dispatching.hosts[2].number = 0;
    struct asking asking = get_request();
    dispatch(&dispatching, &asking);
    size_t answered = 0;
    for (uint64_t ms = 0; ms < 4000 && asking.ended == 0; ms += 10) {
        if (ms == 3000) {
            dispatching.hosts[1].number = 0;
        }
        cr_expect(asking.ended == 0 || ms > 3000, "there may be a leader soon");
        if (batches(&dispatching) > answered) {
            answered = batches(&dispatching);
            const char *node = last_target(&dispatching) + strlen("fake://");
            if (dispatching.hosts[node[1] - '1'].number > 0) {
                answer(&dispatching, node, &(struct said){.err = NK_NOT_LEADER});
            }
        }
        advance(&dispatching, 10);
    }
    expect_end(&asking, NK_NO_QUORUM, NO_QUORUM);
    close_dispatcher(&dispatching);
}

/* There is no other gateway to ask. */
Test(gateway_dispatcher, a_single_shardhost_that_restarts_is_awaited)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking asking = get_request();
    dispatching.hosts[0].number = 0;
    for (size_t i = 0; i < 50; i++) {
        advance(&dispatching, 100);
        if (i == 5) {
            dispatch(&dispatching, &asking);
        }
    }
    cr_expect_eq(asking.ended, 0);
    follow_single(&dispatching, 8);
    tick(&dispatching);
    answer(&dispatching, "n1", &(struct said){.response = "value"});
    expect_end(&asking, NK_OK, "");
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, a_full_table_refuses_at_once_and_nothing_was_done)
{
    struct dispatching dispatching;
    open_dispatcher(&dispatching);
    struct asking asking[9];
    for (size_t i = 0; i < NK_COUNT_OF(asking); i++) {
        asking[i] = put_request(false);
        accept(&dispatching, &asking[i]);
    }
    expect_end(&asking[8], NK_BUSY, "OVERLOADED: too many requests in flight on this gateway");
    cr_expect_eq(asking[7].ended, 0);
    gateway_dispatcher_abort_all(&dispatching.dispatcher);
    for (size_t i = 0; i < 8; i++) {
        expect_end(&asking[i], NK_NOT_LEADER, NO_LEADER);
    }
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, a_full_queue_to_the_shardhost_is_overload_and_a_missing_one_is_waited_for)
{
    static const struct {
        enum nk_err err;
        bool ends;
    } cases[] = {{NK_BUSY, true}, {NK_UNAVAILABLE, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct dispatching dispatching;
        open_single(&dispatching);
        fake_env_fail(&dispatching.fake, FAKE_ENV_NET_SEND, 1, cases[i].err);
        struct asking asking = put_request(false);
        dispatch(&dispatching, &asking);
        if (cases[i].ends) {
            expect_end(&asking, NK_BUSY, "OVERLOADED: the send queue to the shardhost is full");
        } else {
            cr_expect_eq(asking.ended, 0);
            advance(&dispatching, 5);
            cr_expect_eq(batches(&dispatching), 1);
        }
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, a_request_waits_for_a_leader_and_goes_as_soon_as_there_is_one)
{
    struct dispatching dispatching;
    open_dispatcher(&dispatching);
    struct asking asking = get_request();
    dispatch(&dispatching, &asking);
    advance(&dispatching, 4);
    cr_expect_eq(batches(&dispatching), 0);
    follow_single(&dispatching, 7);
    tick(&dispatching); /* before its pause is over */
    cr_expect_eq(batches(&dispatching), 1);
    gateway_dispatcher_cancel(&dispatching.dispatcher, &asking.request);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, a_withdrawn_request_never_ends_and_its_shardhost_is_told)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking asking = put_request(false);
    dispatch(&dispatching, &asking);
    gateway_dispatcher_cancel(&dispatching.dispatcher, &asking.request);
    gateway_dispatcher_cancel(&dispatching.dispatcher, &asking.request); /* not in any more */
    answer(&dispatching, "n1", &(struct said){.response = "late"});
    tick(&dispatching);
    cr_expect_eq(asking.ended, 0);
    const batch_message *batch =
        (const batch_message *)fake_env_sent(&dispatching.fake, NK_FRAME_SHARD_REQUESTS);
    cr_expect_eq(batch->n_cancelled, 1);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, a_stop_ends_what_was_not_sent_and_lets_the_rest_be_answered)
{
    struct dispatching dispatching;
    open_single(&dispatching);
    struct asking sent = put_request(false);
    struct asking unsent = put_request(false);
    struct asking refused = put_request(false);
    struct asking late = put_request(false);
    dispatch(&dispatching, &sent);
    accept(&dispatching, &unsent);
    gateway_dispatcher_stop(&dispatching.dispatcher);
    expect_end(&unsent, NK_UNAVAILABLE, STOPPING);
    accept(&dispatching, &refused);
    expect_end(&refused, NK_UNAVAILABLE, STOPPING);
    gateway_dispatcher_reject_stopping(&late.request);
    cr_expect_eq(late.request.err, NK_UNAVAILABLE);
    cr_expect_str_eq(late.request.text, STOPPING);
    answer(&dispatching, "n1", &(struct said){.err = NK_NOT_LEADER}); /* no more attempts */
    expect_end(&sent, NK_UNAVAILABLE, STOPPING);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, it_wants_to_be_called_when_the_next_thing_is_due)
{
    struct dispatching dispatching;
    open_dispatcher(&dispatching);
    uint64_t now_us = dispatching.fake.now_us;
    cr_expect_eq(gateway_dispatcher_tick(&dispatching.dispatcher, now_us), UINT64_MAX);
    struct asking asking = get_request();
    asking.request.deadline_us = now_us + 7 * NK_US_PER_MS;
    accept(&dispatching, &asking);
    cr_expect_eq(gateway_dispatcher_tick(&dispatching.dispatcher, now_us),
                 now_us + 5 * NK_US_PER_MS); /* the next attempt */
    now_us += 5 * NK_US_PER_MS;
    cr_expect_eq(gateway_dispatcher_tick(&dispatching.dispatcher, now_us),
                 asking.request.deadline_us);
    gateway_dispatcher_cancel(&dispatching.dispatcher, &asking.request);
    follow_single(&dispatching, 7);
    cr_expect_eq(gateway_dispatcher_tick(&dispatching.dispatcher, now_us),
                 now_us + 200 * NK_US_PER_MS); /* the next look at the link */
    close_dispatcher(&dispatching);
}

/* Whatever happens in whatever order, each request ends exactly once, and a write without
 * idempotency key is handed to at most one incarnation. */
Test(gateway_dispatcher, every_request_ends_exactly_once_whatever_happens)
{
    for (uint64_t seed = 1; seed <= 200; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct dispatching dispatching;
        open_dispatcher(&dispatching);
        uint64_t incarnation = 7;
        follow_single(&dispatching, incarnation);
        struct asking asking[200];
        size_t count = 0;
        while (count < NK_COUNT_OF(asking)) {
            switch (nk_prng_below(&prng, 9)) {
            case 0:
                follow_single(&dispatching, ++incarnation);
                break;
            case 1:
                fake_env_fail(&dispatching.fake, FAKE_ENV_NET_SEND, nk_prng_between(&prng, 1, 3),
                              nk_prng_below(&prng, 2) == 0 ? NK_BUSY : NK_UNAVAILABLE);
                break;
            case 2:
            case 3:
                if (dispatching.fake.frame_count > 0) {
                    static const enum nk_err errs[] = {NK_OK, NK_OK, NK_NOT_LEADER, NK_BUSY, NK_IO};
                    struct said said = {
                        .err = errs[nk_prng_below(&prng, NK_COUNT_OF(errs))],
                        .leader = nk_prng_below(&prng, 2) == 0 ? "n1" : "",
                    };
                    if (batches(&dispatching) > 0) {
                        answer(&dispatching, "n1", &said);
                    }
                }
                break;
            case 4:
                advance_silent(&dispatching, nk_prng_below(&prng, 300));
                break;
            case 5:
                dispatching.hosts[0].number += nk_prng_below(&prng, 2);
                heartbeat(&dispatching, "n1");
                break;
            default:
                asking[count] = nk_prng_below(&prng, 2) == 0
                                    ? get_request()
                                    : put_request(nk_prng_below(&prng, 2) == 0);
                if (nk_prng_below(&prng, 4) == 0) {
                    asking[count].request.deadline_us =
                        dispatching.fake.now_us + nk_prng_below(&prng, 400 * NK_US_PER_MS);
                }
                accept(&dispatching, &asking[count]);
                count++;
                tick(&dispatching);
                break;
            }
        }
        gateway_dispatcher_stop(&dispatching.dispatcher);
        gateway_dispatcher_abort_all(&dispatching.dispatcher);
        for (size_t i = 0; i < count; i++) {
            cr_assert_eq(asking[i].ended, 1, "seed %llu, request %zu", (unsigned long long)seed, i);
            cr_assert_null(asking[i].request.entry);
        }
        close_dispatcher(&dispatching);
    }
}

/* A request as it was handed to a shardhost. */
struct handed {
    uint64_t id;
    nk_peer to;
    bool refused; /* the shardhost said that it did nothing */
};

struct handing {
    struct dispatching dispatching;
    struct handed handed[4096];
    size_t count;
    size_t frames_read;
};

/* Of the puts that have left since the last call none is with a shardhost already. */
static void check_handed(struct handing *handing, uint64_t seed)
{
    struct fake_env *fake = &handing->dispatching.fake;
    for (; handing->frames_read < fake->frame_count; handing->frames_read++) {
        const struct fake_env_frame *frame = &fake->frames[handing->frames_read];
        const batch_message *batch = (const batch_message *)fake_env_message(fake, frame);
        for (size_t i = 0; i < batch->n_requests; i++) {
            uint64_t id = batch->requests[i]->id;
            for (size_t k = 0; k < handing->count; k++) {
                cr_assert(handing->handed[k].id != id || handing->handed[k].refused,
                          "seed %llu: a write was handed over twice", (unsigned long long)seed);
            }
            cr_assert_lt(handing->count, NK_COUNT_OF(handing->handed));
            handing->handed[handing->count++] = (struct handed){id, frame->to, false};
        }
    }
}

/* One of the shardhosts that have a write answers, if its connection is still there. */
static void answer_any(struct handing *handing, struct nk_prng *prng)
{
    static const enum nk_err errs[] = {NK_OK, NK_NOT_LEADER, NK_NOT_LEADER, NK_UNAVAILABLE};
    static const char *const leaders[] = {"", "n1", "n2", "n3"};
    if (handing->count == 0) {
        return;
    }
    struct handed *handed = &handing->handed[nk_prng_below(prng, handing->count)];
    const char *address = fake_env_address(&handing->dispatching.fake, handed->to);
    if (address[0] == '\0' || handed->refused) {
        return;
    }
    struct said said = {.err = errs[nk_prng_below(prng, NK_COUNT_OF(errs))],
                        .leader = leaders[nk_prng_below(prng, NK_COUNT_OF(leaders))]};
    handed->refused = said.err != NK_OK;
    answer_request(&handing->dispatching, address + strlen("fake://"), handed->id, &said);
}

/* Whatever becomes of three shardhosts and the links to them. */
Test(gateway_dispatcher, a_write_without_key_is_never_with_two_shardhosts)
{
    static const char *const nodes[] = {"n1", "n2", "n3"};
    for (uint64_t seed = 1; seed <= 200; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        static struct handing handing;
        memset(&handing, 0, sizeof handing);
        struct dispatching *dispatching = &handing.dispatching;
        open_three(dispatching);
        struct asking asking[100];
        size_t count = 0;
        while (count < NK_COUNT_OF(asking)) {
            const char *node = nodes[nk_prng_below(&prng, NK_COUNT_OF(nodes))];
            struct host *host = &dispatching->hosts[node[1] - '1'];
            switch (nk_prng_below(&prng, 12)) {
            case 0:
                lead(dispatching, node, nk_prng_below(&prng, 2) == 0);
                break;
            case 1:
                host->number += nk_prng_below(&prng, 2); /* a frame was lost */
                heartbeat(dispatching, node);
                break;
            case 2:
                start_host(dispatching, node, host->incarnation + 1);
                heartbeat(dispatching, node);
                break;
            case 3:
                advance_silent(dispatching, nk_prng_below(&prng, 200));
                break;
            case 4:
            case 5:
                heartbeat(dispatching, node);
                break;
            case 6:
                fake_env_fail(&dispatching->fake, FAKE_ENV_NET_SEND, nk_prng_between(&prng, 1, 3),
                              NK_UNAVAILABLE);
                break;
            case 7:
            case 8:
            case 9:
                answer_any(&handing, &prng);
                break;
            default:
                asking[count] = put_request(false);
                accept(dispatching, &asking[count]);
                count++;
                break;
            }
            tick(dispatching);
            check_handed(&handing, seed);
        }
        gateway_dispatcher_abort_all(&dispatching->dispatcher);
        for (size_t i = 0; i < count; i++) {
            cr_assert_eq(asking[i].ended, 1, "seed %llu, request %zu", (unsigned long long)seed, i);
        }
        close_dispatcher(dispatching);
    }
}

Test(gateway_dispatcher, a_probe_waits_longer_only_on_a_congested_link)
{
    for (int congested = 0; congested <= 1; congested++) {
        struct dispatching dispatching;
        open_single(&dispatching);
        dispatching.dispatcher.links.congestion_us = congested ? NK_US_PER_SEC : 0;
        dispatching.dispatcher.links.congestion_end_us = UINT64_MAX;
        struct asking probe = {.request = {.op = GATEWAY_OP_PROBE,
                                           .deadline_us = dispatching.fake.now_us + NK_US_PER_SEC}};
        dispatch(&dispatching, &probe);
        advance(&dispatching, 4999);
        cr_expect_eq(probe.ended, congested ? 0 : 1);
        advance(&dispatching, 1);
        expect_end(&probe, NK_EXPIRED, NOT_DONE);
        close_dispatcher(&dispatching);
    }
}

/* ---- Relays ---- */

/* Lets 400 ms pass in which only n1 is silent. Returns the connection of the last batch that named
 * n1 as its destination and was not a probe, or 0 if there was none. */
static nk_peer silence_leader(struct dispatching *dispatching)
{
    for (size_t i = 0; i < 4; i++) {
        heartbeat(dispatching, "n2");
        heartbeat(dispatching, "n3");
        advance_silent(dispatching, 100);
    }
    nk_peer relayed = 0;
    for (size_t i = 0; i < dispatching->fake.frame_count; i++) {
        const struct fake_env_frame *frame = &dispatching->fake.frames[i];
        const batch_message *batch = (const void *)fake_env_message(&dispatching->fake, frame);
        if (strcmp(batch->destination_node, "n1") == 0 && batch->probe == 0) {
            relayed = frame->to;
        }
    }
    return relayed;
}

/* Delivers a frame of n1 through a relay. It acknowledges request `id` unless that is 0. */
static void say_relayed(struct dispatching *dispatching, nk_peer relayed, uint64_t number,
                        uint64_t id)
{
    reply_message reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = id;
    reply_message *list[] = {&reply};
    replies_message message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.incarnation = 7;
    message.number = number;
    message.replies = list;
    message.n_replies = id != 0 ? 1 : 0;
    uint32_t shard = nk_shard_of_key(nk_bytes_of_string("k"), SHARDS);
    message.led_shard = &shard;
    message.led_term = &dispatching->term;
    message.n_led_shard = message.n_led_term = number == 1 ? 1 : 0;
    struct nk_buf packed = {0};
    nk_pack(&message.base, &packed);
    cr_expect(gateway_dispatcher_receive(&dispatching->dispatcher, relayed, nk_buf_bytes(&packed),
                                         dispatching->fake.now_us));
    nk_buf_deinit(&packed);
}

Test(gateway_dispatcher, no_relay_is_used_before_the_upgrade_is_complete)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    cr_expect_eq(silence_leader(&dispatching), 0);
    close_dispatcher(&dispatching);
}

static void set_round_trip(struct dispatching *dispatching, const char *node_id, uint64_t span_ms)
{
    uint32_t node = gateway_router_find(&dispatching->dispatcher.router, node_id);
    struct nk_round_trip *round_trip = &dispatching->dispatcher.links.links[node].round_trip;
    *round_trip = (struct nk_round_trip){0};
    nk_round_trip_add(round_trip, span_ms * NK_US_PER_MS, dispatching->fake.now_us, NK_US_PER_SEC);
}

Test(gateway_dispatcher, a_standby_link_takes_over_only_after_a_new_probe_has_succeeded)
{
    for (int probe_succeeds = 0; probe_succeeds <= 1; probe_succeeds++) {
        struct dispatching dispatching;
        open_three(&dispatching);
        dispatching.dispatcher.router.may_relay = true;
        set_round_trip(&dispatching, "n1", 100);
        struct gateway_links *links = &dispatching.dispatcher.links;
        uint32_t node = gateway_router_find(&dispatching.dispatcher.router, "n1");
        const struct gateway_link *relayed = &links->links[gateway_link_relayed(node)];
        advance(&dispatching, 200);
        advance(&dispatching, 200);
        nk_peer standby = relayed->peer;
        cr_assert_str_eq(fake_env_address(&dispatching.fake, standby), "fake://n2");

        /* The response belongs to a probe from before or after the direct link became late. */
        replies_message response = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
        response.incarnation = 7;
        response.probe = relayed->probe_sent_us;
        cr_expect_eq(silence_leader(&dispatching), 0);
        response.probe = probe_succeeds ? relayed->probe_sent_us : response.probe;
        gateway_link_receive_probe(links, gateway_link_relayed(node), &response,
                                   dispatching.fake.now_us);
        cr_expect_eq(gateway_links_route(links, node), node);

        cr_expect_eq(silence_leader(&dispatching), standby);
        cr_expect_eq(gateway_links_route(links, node),
                     probe_succeeds ? gateway_link_relayed(node) : GATEWAY_NODE_NONE);
        close_dispatcher(&dispatching);
    }
}

Test(gateway_dispatcher, a_write_stays_on_its_link_when_the_route_changes)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    dispatching.dispatcher.router.may_relay = true;
    struct asking direct_write = put_request(false);
    dispatch(&dispatching, &direct_write);
    uint64_t direct_id = last_batch(&dispatching)->requests[0]->id;

    /* The first write may have been applied, so only the second one goes through the relay. */
    nk_peer relayed = silence_leader(&dispatching);
    cr_assert_str_eq(fake_env_address(&dispatching.fake, relayed), "fake://n2");
    say_relayed(&dispatching, relayed, 1, 0);
    struct asking relayed_write = put_request(false);
    dispatch(&dispatching, &relayed_write);
    cr_expect_eq(batches(&dispatching), 2);
    cr_expect_eq(dispatching.batch_to, relayed);
    cr_expect_eq(last_batch(&dispatching)->n_requests, 1);
    uint64_t relayed_id = last_batch(&dispatching)->requests[0]->id;

    /* The direct link returns. It takes new requests, and the relayed link stays open for its
     * outstanding reply. */
    answer_request(&dispatching, "n1", direct_id, &(struct said){.err = NK_OK});
    expect_end(&direct_write, NK_OK, "");
    struct asking read = get_request();
    accept(&dispatching, &read);
    advance_silent(&dispatching, 200);
    cr_expect_str_eq(last_target(&dispatching), "fake://n1");
    say_relayed(&dispatching, relayed, 2, relayed_id);
    expect_end(&relayed_write, NK_OK, "");
    heartbeat(&dispatching, "n1");
    advance_silent(&dispatching, 200);
    cr_expect_str_eq(fake_env_address(&dispatching.fake, relayed), "");
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, a_write_that_a_relay_loses_is_not_sent_again)
{
    struct dispatching dispatching;
    open_three(&dispatching);
    dispatching.dispatcher.router.may_relay = true;
    nk_peer relayed = silence_leader(&dispatching);
    say_relayed(&dispatching, relayed, 1, 0);
    struct asking write = put_request(false);
    dispatch(&dispatching, &write);

    /* The relay has opened a new connection to n1, on which the numbers restart. */
    say_relayed(&dispatching, relayed, 1, 0);
    tick(&dispatching);
    expect_end(&write, NK_TIMEOUT, LOST);
    cr_expect_eq(batches(&dispatching), 1);
    close_dispatcher(&dispatching);
}

Test(gateway_dispatcher, only_the_default_deadline_grows_with_the_round_trip_time)
{
    static const struct {
        uint64_t round_trip_ms;
        uint64_t client_timeout_ms;
        uint32_t timeout_ms;
    } cases[] = {{0, 0, 5000}, {10, 0, 5000}, {500, 0, 12840}, {500, 2000, 2000}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct dispatching dispatching;
        open_three(&dispatching);
        set_round_trip(&dispatching, "n3", cases[i].round_trip_ms);
        advance(&dispatching, 200);
        struct asking write = put_request(false);
        write.request.deadline_us =
            cases[i].client_timeout_ms == 0
                ? UINT64_MAX
                : dispatching.fake.now_us + cases[i].client_timeout_ms * NK_US_PER_MS;
        dispatch(&dispatching, &write);
        cr_expect_eq(last_batch(&dispatching)->requests[0]->timeout_ms, cases[i].timeout_ms,
                     "case %zu", i);
        close_dispatcher(&dispatching);
    }
}
