#include "services/gateway/http/pages.h"

#include <string.h>

#include "common/base/units.h"
#include "common/service/cluster_id.h"
#include "common/service/json.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/http/call.h"
#include "services/gateway/http/console.h"

struct page_call {
    struct http_call base;
    struct nk_http_client client;
    const struct http_page *page;
};

struct http_page {
    const char *path;

    /* The operation that authorizes the client and obtains the page's data. It is GATEWAY_OP_NONE
     * for a monitoring route, which the HTTP server has already authorized. */
    enum gateway_op op;

    /* Sends the response after the operation has succeeded. */
    void (*respond)(struct page_call *call);
};

/* Sends a JSON document and frees `body`. The console adds the cluster's ID to the commands that it
 * recommends. */
static void respond_with_json(struct page_call *call, struct nk_buf *body)
{
    char text[NK_SHORT_ID_SIZE];
    uint64_t short_id = gateway_short_cluster_id(call->base.gateway);
    const struct nk_http_field cluster = {"Norikv-Cluster", nk_short_id_format(short_id, text)};
    const struct nk_http_response response = {.status = 200,
                                              .content_type = "application/json",
                                              .fields = &cluster,
                                              .field_count = short_id != 0 ? 1 : 0,
                                              .body = nk_buf_bytes(body)};
    call->base.exchange->ops->respond(call->base.exchange, &response);
    nk_buf_deinit(body);
}

static void respond_with_console(struct page_call *call)
{
    http_console_respond(call->base.exchange);
}

static void respond_with_user(struct page_call *call)
{
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    struct nk_buf body = {0};
    enum nk_err err =
        gateway_caller_json(call->base.gateway, &call->base.request.caller, &body, &text);
    if (err == NK_OK) {
        respond_with_json(call, &body);
    } else {
        http_call_respond_error(call->base.exchange, err, reason);
    }
}

static void respond_with_cluster_view(struct page_call *call)
{
    struct nk_buf body = {0};
    gateway_view_json(call->base.gateway, &call->client, &body);
    respond_with_json(call, &body);
}

static void respond_with_targets(struct page_call *call)
{
    struct nk_buf body = {0};
    gateway_targets_json(call->base.gateway, &call->client, &body);
    respond_with_json(call, &body);
}

static const char *target_health_name(Norikv__V1__BackupStatus__TargetHealth health)
{
    switch (health) {
    case NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__HEALTHY:
        return "healthy";
    case NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__FAILING:
        return "failing";
    case NORIKV__V1__BACKUP_STATUS__TARGET_HEALTH__HUNG:
        return "hung";
    default:
        return "unknown";
    }
}

static void respond_with_backup_status(struct page_call *call)
{
    struct nk_bytes packed = call->base.request.response;
    Norikv__V1__BackupStatus *status =
        norikv__v1__backup_status__unpack(NULL, packed.size, packed.data);
    if (status == NULL) {
        http_call_reject_response(call->base.gateway, call->base.exchange);
        return;
    }
    struct nk_buf body = {0};
    struct nk_json json;
    nk_json_init(&json, &body);
    nk_json_open(&json, '{');
    nk_json_name(&json, "target");
    nk_json_text(&json, target_health_name(status->target));
    nk_json_name(&json, "deletion_suspended");
    nk_json_bool(&json, status->deletion_suspended);
    if (status->last_backup_started_ms != 0) {
        nk_json_name(&json, "last_backup");
        nk_json_open(&json, '{');
        nk_json_name(&json, "started_ms");
        nk_json_number(&json, status->last_backup_started_ms);
        nk_json_name(&json, "bytes");
        nk_json_number(&json, status->last_backup_bytes);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, '}');
    nk_buf_append_u8(&body, '\n');
    norikv__v1__backup_status__free_unpacked(status, NULL);
    respond_with_json(call, &body);
}

static void respond_with_placement(struct page_call *call)
{
    struct nk_bytes packed = call->base.request.response;
    Norikv__V1__Placement *placement =
        norikv__v1__placement__unpack(NULL, packed.size, packed.data);
    if (placement == NULL) {
        http_call_reject_response(call->base.gateway, call->base.exchange);
        return;
    }
    http_call_respond_message(call->base.exchange, 200, &placement->base, 0, NULL);
    norikv__v1__placement__free_unpacked(placement, NULL);
}

static void respond_with_problems(struct page_call *call)
{
    struct nk_bytes packed = call->base.request.response;
    Norikv__V1__GetProblemsResponse *response =
        norikv__v1__get_problems_response__unpack(NULL, packed.size, packed.data);
    if (response == NULL) {
        http_call_reject_response(call->base.gateway, call->base.exchange);
        return;
    }

    /* The placement and the backup status have routes of their own. */
    Norikv__V1__GetProblemsResponse problems = *response;
    problems.placement = NULL;
    problems.backup = NULL;
    http_call_respond_message(call->base.exchange, 200, &problems.base, 0, NULL);
    norikv__v1__get_problems_response__free_unpacked(response, NULL);
}

const struct http_page *http_page_find(const char *path)
{
    static const struct http_page pages[] = {
        {"/", GATEWAY_OP_AUTHORIZE_VIEW, respond_with_console},
        {"/meta/backup", GATEWAY_OP_GET_BACKUP_STATUS, respond_with_backup_status},
        {"/meta/cluster", GATEWAY_OP_AUTHORIZE_VIEW, respond_with_cluster_view},
        {"/meta/placement", GATEWAY_OP_GET_PLACEMENT, respond_with_placement},
        {"/meta/problems", GATEWAY_OP_GET_PROBLEMS, respond_with_problems},
        {"/meta/targets", GATEWAY_OP_NONE, respond_with_targets},
        {"/meta/user", GATEWAY_OP_AUTHORIZE_VIEW, respond_with_user},
    };
    for (size_t i = 0; i < NK_COUNT_OF(pages); i++) {
        if (strcmp(pages[i].path, path) == 0) {
            return &pages[i];
        }
    }
    return NULL;
}

static void finish_page_call(struct gateway_request *request)
{
    struct page_call *call = NK_CONTAINER_OF(request, struct page_call, base.request);
    if (request->err == NK_OK) {
        call->page->respond(call);
    } else {
        http_call_respond_error(call->base.exchange, request->err, request->text);
    }
}

void http_page_serve(struct gateway *gateway, struct nk_http_exchange *exchange,
                     const struct http_page *page)
{
    size_t count;
    struct page_call *call = http_call_new(gateway, exchange, sizeof *call);
    call->client =
        (struct nk_http_client){exchange->ops->header(exchange, "Host", &count), exchange->peer};
    call->page = page;
    struct gateway_request *request = &call->base.request;

    /* Authorize on this thread if possible, so that the console remains available while the
     * event loop is stalled or shutting down. */
    if (page->op == GATEWAY_OP_AUTHORIZE_VIEW &&
        !gateway_must_wait(gateway, &request->caller, GATEWAY_PERMISSION_VIEW)) {
        struct nk_text text;
        nk_text_init(&text, request->text, sizeof request->text);
        request->err = gateway_authorize(gateway, &request->caller, GATEWAY_PERMISSION_VIEW,
                                         (struct nk_bytes){0}, &text);
        finish_page_call(request);
    } else if (page->op == GATEWAY_OP_NONE) {
        finish_page_call(request);
    } else {
        request->op = page->op;

        /* Client disconnects are not detected, so the long default timeout of Admin calls would let
         * abandoned requests accumulate. */
        request->deadline_us = gateway_default_deadline_us(gateway);
        request->done = finish_page_call;
        http_call_start(&call->base);
    }
}

static void retry_exchange(struct page_call *call)
{
    call->base.exchange->ops->retry(call->base.exchange);
}

void http_page_wait_for_users(struct gateway *gateway, struct nk_http_exchange *exchange)
{
    static const struct http_page retry = {.op = GATEWAY_OP_AUTHORIZE_VIEW,
                                           .respond = retry_exchange};
    http_page_serve(gateway, exchange, &retry);
}
