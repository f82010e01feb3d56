#pragma once

/* Runs the HTTP handler on a gateway in a fake environment. The test acts as both the client and
 * the shardhost that leads every shard. */

#include "common/env/http.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/gateway.h"
#include "tests/unit/fake_env/fake_env.h"

struct fixture {
    struct fake_env fake;
    struct gateway *gateway;
    struct nk_http_handler handler;

    /* The link to the shardhost and the number of its last frame. */
    nk_peer shardhost;
    uint64_t shardhost_number;
};

/* Starts a gateway that does not know any shardhost yet. */
void fixture_open(struct fixture *fixture);

/* Announces the shardhost and connects to it. */
void fixture_join(struct fixture *fixture);
void fixture_close(struct fixture *fixture);

/* An HTTP request and its recorded response. */
struct test_call {
    struct nk_http_exchange exchange;

    /* Alternating names and values, terminated by NULL. */
    const char *const *headers;
    bool is_route;
    size_t body_max;
    unsigned response_count;
    unsigned status;
    char type[64];

    /* The response headers, one "name: value" line each. */
    char fields[1024];
    struct nk_buf body;

    /* The source of a streamed response, whose `closed` callback the test must call. */
    struct nk_http_stream_source source;
};

/* Passes a request to the handler. Unless the handler responds immediately, also delivers the body
 * and ticks the gateway. */
void fixture_send(struct fixture *fixture, struct test_call *test_call, const char *method,
                  const char *target, const char *const *headers, const char *body);
void test_call_deinit(struct test_call *test_call);

/* Returns the last request sent to the shardhost, ignoring probes, or NULL if no request was
 * sent. */
const Norikv__Internal__V1__ShardRequest *fixture_last_request(struct fixture *fixture);

/* Replies to the last request on behalf of the shardhost. */
void fixture_reply(struct fixture *fixture, enum nk_err err, const char *message,
                   struct nk_bytes response);
