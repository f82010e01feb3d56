#include "services/gateway/api/problem_queries.h"

#include "common/base/alloc.h"
#include "proto/frame.h"
#include "services/gateway/request/status.h"

/* How long a query waits for the admin process. A placement plan takes a round of reports from all
 * shardhosts, but the other problems must not be delayed for long if no admin process is active. */
#define ADMIN_WAIT_US (2 * NK_US_PER_SEC)

enum { PART_PLACEMENT, PART_BACKUP, PART_COUNT };

struct problem_queries {
    struct admin_proxy_options options;
    struct admin_proxy *proxy;
    struct health_monitor *monitor;
    const struct nk_clock *clock;
};

/* One call to the admin process. */
struct query_part {
    struct gateway_request request;
    struct problem_query *query;
    const ProtobufCMessageDescriptor *response_type;

    /* NULL unless the call has succeeded. It lives in the query's arena. */
    ProtobufCMessage *response;
};

struct problem_query {
    struct gateway_request *request;
    struct query_part parts[PART_COUNT];

    /* The number of unfinished parts, plus one while the parts are being started. */
    size_t pending_count;
    bool overloaded;
    struct nk_arena arena;
};

void problem_queries_cancel(struct gateway_request *request)
{
    struct problem_query *query = request->entry;
    if (query != NULL) {
        for (size_t i = 0; i < PART_COUNT; i++) {
            admin_proxy_cancel(&query->parts[i].request);
        }
        request->entry = NULL;
        nk_arena_deinit(&query->arena);
        nk_free(query);
    }
}

static void pack_response(struct problem_queries *queries, const struct problem_query *query,
                          struct nk_buf *out)
{
    Norikv__V1__GetProblemsResponse response = NORIKV__V1__GET_PROBLEMS_RESPONSE__INIT;
    response.placement = (Norikv__V1__Placement *)query->parts[PART_PLACEMENT].response;
    response.backup = (Norikv__V1__BackupStatus *)query->parts[PART_BACKUP].response;
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    health_monitor_find_problems(queries->monitor, response.placement, response.backup,
                                 nk_mono_us(queries->clock), &list);
    response.problems = list.items;
    response.n_problems = list.count;
    nk_pack(&response.base, out);
    nk_problem_list_deinit(&list);
}

/* Completes and frees the query if it has nothing else to wait for. */
static void release_query(struct problem_queries *queries, struct problem_query *query)
{
    if (--query->pending_count > 0) {
        return;
    }
    struct gateway_request *request = query->request;
    struct nk_buf response = {0};
    if (query->overloaded) {
        gateway_request_set_error(request, NK_BUSY, "too many status queries are in progress");
    } else {
        pack_response(queries, query, &response);
        request->err = NK_OK;
        request->response = nk_buf_bytes(&response);
    }
    problem_queries_cancel(request);
    queries->options.completed(queries->options.ctx, request);
    nk_buf_deinit(&response);
}

static void handle_part_completed(void *ctx, struct gateway_request *request)
{
    struct query_part *part = NK_CONTAINER_OF(request, struct query_part, request);
    if (request->err == NK_OK) {
        part->response = nk_unpack(part->response_type, request->response, &part->query->arena);
    }
    part->query->overloaded |= request->err == NK_BUSY;
    release_query(ctx, part->query);
}

void problem_queries_accept(struct problem_queries *queries, struct gateway_request *request,
                            uint64_t now_us)
{
    static const struct {
        enum gateway_op op;
        const ProtobufCMessageDescriptor *response_type;
    } calls[PART_COUNT] = {
        [PART_PLACEMENT] = {GATEWAY_OP_GET_PLACEMENT, &norikv__v1__placement__descriptor},
        [PART_BACKUP] = {GATEWAY_OP_GET_BACKUP_STATUS, &norikv__v1__backup_status__descriptor},
    };
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    request->err = gateway_authorizer_check_admin(queries->options.authorizer, request, &text);
    if (request->err != NK_OK) {
        queries->options.completed(queries->options.ctx, request);
        return;
    }
    struct problem_query *query = nk_alloc_zero(1, sizeof *query);
    query->request = request;
    query->pending_count = PART_COUNT + 1;
    nk_arena_init(&query->arena, 4 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    request->entry = query;

    /* Leave half of the client's time for the response. */
    uint64_t remaining_us = request->deadline_us - nk_min_u64(now_us, request->deadline_us);
    for (size_t i = 0; i < PART_COUNT; i++) {
        struct query_part *part = &query->parts[i];
        part->query = query;
        part->response_type = calls[i].response_type;
        part->request.op = calls[i].op;
        part->request.caller = request->caller;
        part->request.deadline_us = now_us + nk_min_u64(ADMIN_WAIT_US, remaining_us / 2);
        admin_proxy_accept(queries->proxy, &part->request, now_us);
    }
    release_query(queries, query);
}

void problem_queries_open(const struct admin_proxy_options *options, struct health_monitor *monitor,
                          const struct nk_clock *clock, struct problem_queries **out_queries)
{
    struct problem_queries *queries = nk_alloc_zero(1, sizeof *queries);
    queries->options = *options;
    queries->monitor = monitor;
    queries->clock = clock;
    struct admin_proxy_options proxy = *options;
    proxy.completed = handle_part_completed;
    proxy.ctx = queries;
    admin_proxy_open(&proxy, &queries->proxy);
    *out_queries = queries;
}

void problem_queries_close(struct problem_queries **queries)
{
    admin_proxy_close(&(*queries)->proxy);
    nk_free(*queries);
    *queries = NULL;
}
