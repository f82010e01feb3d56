#include "services/admin/recovery/round.h"

#include "common/base/alloc.h"
#include "common/service/copy_string.h"
#include "services/admin/recovery/plan.h"

#define CALL_TIMEOUT_US (8 * NK_US_PER_SEC)

struct recovery_round {
    struct admin *admin;
    const Norikv__V1__RecoverRequest *request;
    enum { ROUND_NEW, ROUND_FIRST_REPORTS, ROUND_SECOND_REPORTS, ROUND_STEPS } state;

    /* The calls in progress, and the error message for the first call that failed, or "". */
    struct nk_list calls;
    char failure[ADMIN_TEXT_SIZE];

    struct newest_backups backups;
    struct recovery_reports previous;
    struct recovery_reports current;
    struct nk_buf response;
};

struct host_call {
    struct nk_list link;
    struct recovery_round *round;
    struct nk_call call;
    struct nk_buf request;
};

static void free_host_call(struct host_call *call)
{
    nk_list_remove(&call->link);
    nk_buf_deinit(&call->request);
    nk_free(call);
}

static void handle_host_response(struct nk_call *rpc, enum nk_err err, const char *text,
                                 struct nk_bytes response)
{
    struct host_call *call = NK_CONTAINER_OF(rpc, struct host_call, call);
    struct recovery_round *round = call->round;
    struct recovery_reports *reports =
        round->state == ROUND_FIRST_REPORTS ? &round->previous : &round->current;
    if (err == NK_OK && round->state != ROUND_STEPS &&
        !recovery_reports_add(reports, rpc->node_id, response)) {
        err = NK_INVALID;
        text = "its report is malformed";
    }
    if (err != NK_OK && round->failure[0] == '\0') {
        struct nk_text failure;
        nk_text_init(&failure, round->failure, sizeof round->failure);
        if (err == NK_UNAVAILABLE) {
            nk_text_printf(&failure,
                           "%s did not respond and is not yet listed as down; if it is lost, make "
                           "sure that it is stopped, and retry in a few seconds",
                           rpc->node_id);
        } else {
            nk_text_printf(&failure,
                           "%s cannot take part in the recovery: %s; if it is lost, stop it and "
                           "retry when it is listed as down",
                           rpc->node_id, text);
        }
    }
    free_host_call(call);
}

/* Takes ownership of `request`. */
static void call_host(struct recovery_round *round, const char *node_id,
                      Norikv__Internal__V1__ShardOp op, struct nk_buf request)
{
    struct host_call *call = nk_alloc_zero(1, sizeof *call);
    call->round = round;
    call->request = request;
    call->call = (struct nk_call){
        .callee = NK_CALLEE_SHARDHOST,
        .op = op,
        .request = nk_buf_bytes(&request),
        .timeout_us = CALL_TIMEOUT_US,
        .done = handle_host_response,
    };
    nk_copy_string(call->call.node_id, sizeof call->call.node_id, node_id);
    nk_list_append(&round->calls, &call->link);
    nk_call_begin(round->admin->calls, &call->call);
}

static void request_reports(struct recovery_round *round)
{
    const struct admin *admin = round->admin;
    const struct nk_cluster *cluster = nk_gossip_client_cluster(admin->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->state != NK_MEMBER_FAILED &&
            memcmp(member->cluster_id, admin->identity.cluster_id, sizeof member->cluster_id) ==
                0) {
            call_host(round, member->node_id, SHARD_OP(RECOVERY_REPORT), (struct nk_buf){0});
        }
    }
}

static void send_steps(struct recovery_round *round, const struct recovery_plan *plan)
{
    nk_log_warn(&round->admin->env->log, "admin.recovery",
                plan->stage == RECOVERY_BAN ? "banning lost stores"
                                            : "restarting shards that have lost their quorum",
                NK_LOG_NUMBER("surviving_nodes", round->current.count),
                NK_LOG_NUMBER("shards_without_survivors", plan->registry.recreated_count),
                NK_LOG_NUMBER("term", plan->registry.recovery_term));
    for (size_t i = 0; i < round->current.count; i++) {
        struct nk_buf steps = {0};
        recovery_plan_encode_steps(plan, &round->current.items[i], &steps);
        call_host(round, round->current.items[i].node_id, SHARD_OP(RECOVERY_STEPS), steps);
    }
}

static enum nk_err plan_and_send_steps(struct recovery_round *round, struct nk_text *reason)
{
    const struct recovery_input input = {
        .request = round->request,
        .previous = &round->previous,
        .current = &round->current,
        .gossip = nk_gossip_client_cluster(round->admin->gossip_client),
        .backups = &round->backups,
        .wall_ms = nk_wall_ms(&round->admin->env->clock),
        .has_secret = round->admin->context->secret != NULL,
    };
    struct recovery_plan plan;
    enum nk_err err = recovery_plan_init(&input, &plan, reason);
    if (err != NK_OK) {
        return err;
    }
    recovery_plan_describe(&plan, &round->response);
    if (round->request->confirm && plan.stage != RECOVERY_IDLE) {
        send_steps(round, &plan);
    }
    recovery_plan_deinit(&plan);
    return NK_OK;
}

static bool names_valid_nodes(const Norikv__V1__RecoverRequest *request)
{
    for (size_t i = 0; i < request->n_lost_nodes; i++) {
        if (!nk_cluster_node_id_valid(request->lost_nodes[i])) {
            return false;
        }
    }
    return true;
}

enum nk_err recovery_round_advance(struct recovery_round *round, struct nk_buf *response,
                                   struct nk_text *reason)
{
    while (round->failure[0] == '\0' && nk_list_empty(&round->calls)) {
        switch (round->state) {
        case ROUND_NEW:
            if (!names_valid_nodes(round->request)) {
                nk_text_add(reason, "the lost nodes must be given as valid node IDs");
                return NK_INVALID;
            }
            round->state = ROUND_FIRST_REPORTS;
            request_reports(round);
            break;
        case ROUND_FIRST_REPORTS:
            round->state = ROUND_SECOND_REPORTS;
            request_reports(round);
            break;
        case ROUND_SECOND_REPORTS:
            round->state = ROUND_STEPS;
            if (plan_and_send_steps(round, reason) != NK_OK) {
                return NK_CONFLICT;
            }
            break;
        case ROUND_STEPS:
            nk_buf_append(response, nk_buf_bytes(&round->response));
            return NK_OK;
        }
    }
    nk_text_add(reason, round->failure);
    return round->failure[0] != '\0' ? NK_CONFLICT : NK_WOULD_BLOCK;
}

struct recovery_round *recovery_round_new(struct admin *admin,
                                          const Norikv__V1__RecoverRequest *request,
                                          const struct nk_target *target)
{
    struct recovery_round *round = nk_alloc_zero(1, sizeof *round);
    round->admin = admin;
    round->request = request;
    round->previous.total_shards = admin->identity.total_shards;
    round->current.total_shards = admin->identity.total_shards;
    nk_list_init(&round->calls);
    newest_backups_read(target, &admin->identity, &round->backups);
    return round;
}

void recovery_round_free(struct recovery_round **round)
{
    if (*round == NULL) {
        return;
    }
    NK_LIST_FOR_EACH_SAFE (struct host_call, call, &(*round)->calls, link) {
        nk_call_cancel(&call->call);
        free_host_call(call);
    }
    newest_backups_deinit(&(*round)->backups);
    recovery_reports_clear(&(*round)->previous);
    recovery_reports_clear(&(*round)->current);
    nk_buf_deinit(&(*round)->response);
    nk_free(*round);
    *round = NULL;
}
