/* Tests the /meta/cluster and /meta/targets routes. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/gossip/gossip.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(gossip_http, .timeout = 10);

/* An HTTP exchange that records its response. */
struct recorder {
    struct nk_http_exchange exchange;
    size_t response_count;
    unsigned status;
    char content_type[64];
    char allow[32];
    char body[512];
};

static struct nk_bytes header(struct nk_http_exchange *, const char *, size_t *out_count)
{
    *out_count = 0;
    return nk_bytes_of(NULL, 0);
}

static void record_response(struct nk_http_exchange *exchange,
                            const struct nk_http_response *response)
{
    struct recorder *recorder = NK_CONTAINER_OF(exchange, struct recorder, exchange);
    recorder->response_count++;
    recorder->status = response->status;
    (void)snprintf(recorder->content_type, sizeof recorder->content_type, "%s",
                   response->content_type);
    (void)snprintf(recorder->body, sizeof recorder->body, "%.*s", (int)response->body.size,
                   (const char *)response->body.data);
}

static void record_error(struct nk_http_exchange *exchange, unsigned status, const char *code,
                         const char *, const struct nk_http_field *fields, size_t field_count)
{
    struct recorder *recorder = NK_CONTAINER_OF(exchange, struct recorder, exchange);
    recorder->response_count++;
    recorder->status = status;
    (void)snprintf(recorder->body, sizeof recorder->body, "%s", code);
    if (field_count == 1 && strcmp(fields[0].name, "Allow") == 0) {
        (void)snprintf(recorder->allow, sizeof recorder->allow, "%s", fields[0].value);
    }
}

static const struct nk_http_exchange_ops exchange_ops = {
    .header = header, .respond = record_response, .respond_error = record_error};

static struct recorder make_request(const char *method, const char *path)
{
    return (struct recorder){
        .exchange = {.ops = &exchange_ops, .method = method, .path = path, .query = ""}};
}

struct server {
    struct fake_env fake;
    void *role;
    struct nk_http_handler handler;
};

static void open_server(struct server *server)
{
    fake_env_open(&server->fake);
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    cr_assert_eq(gossip_role_ops.init(&server->fake.context, &server->role, &reason), NK_OK);
    (void)gossip_role_ops.tick(server->role);
    server->handler = gossip_http_handler(server->role);
}

static void close_server(struct server *server)
{
    gossip_role_ops.deinit(&server->role);
    fake_env_close(&server->fake);
}

Test(gossip_http, serves_json_pages)
{
    static const struct {
        const char *method;
        const char *path;

        /* The expected prefix of the body. */
        const char *body;
    } cases[] = {
        {"GET", "/meta/cluster", "{\"epoch\":"},
        /* The handler produces a body for HEAD too, because the response includes its size. */
        {"HEAD", "/meta/cluster", "{\"epoch\":"},
        {"GET", "/meta/targets", "[{\"targets\":[\"localhost:8080\"]"},
    };
    struct server server;
    open_server(&server);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct recorder recorder = make_request(cases[i].method, cases[i].path);
        size_t body_max = 0;
        cr_expect(server.handler.begin(server.handler.ctx, &recorder.exchange, &body_max));
        cr_expect_eq(recorder.response_count, 1, "case %zu", i);
        cr_expect_eq(recorder.status, 200, "case %zu", i);
        cr_expect_str_eq(recorder.content_type, "application/json", "case %zu", i);
        cr_expect_eq(strncmp(recorder.body, cases[i].body, strlen(cases[i].body)), 0,
                     "case %zu: %s", i, recorder.body);
    }
    close_server(&server);
}

Test(gossip_http, rejects_unsupported_methods)
{
    static const char *const methods[] = {"PUT", "POST", "DELETE", "get", ""};
    struct server server;
    open_server(&server);
    for (size_t i = 0; i < NK_COUNT_OF(methods); i++) {
        struct recorder recorder = make_request(methods[i], "/meta/targets");
        size_t body_max = 0;
        cr_expect(server.handler.begin(server.handler.ctx, &recorder.exchange, &body_max));
        cr_expect_eq(recorder.response_count, 1, "case %zu", i);
        cr_expect_eq(recorder.status, 405, "case %zu", i);
        cr_expect_str_eq(recorder.allow, "GET, HEAD", "case %zu", i);
        cr_expect_eq(body_max, 0, "case %zu", i);
    }
    close_server(&server);
}

Test(gossip_http, ignores_other_paths)
{
    static const char *const paths[] = {
        "/", "/meta", "/meta/cluster/", "/meta/clusters", "/Meta/cluster", "/metrics"};
    struct server server;
    open_server(&server);
    for (size_t i = 0; i < NK_COUNT_OF(paths); i++) {
        struct recorder recorder = make_request("GET", paths[i]);
        size_t body_max = 0;
        cr_expect(!server.handler.begin(server.handler.ctx, &recorder.exchange, &body_max),
                  "case %zu", i);
        cr_expect_eq(recorder.response_count, 0, "case %zu", i);
    }
    close_server(&server);
}
