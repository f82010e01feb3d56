#include "tests/sim/cluster/frontend.h"

#include "common/base/alloc.h"
#include "tests/sim/cluster/tier3.h"

#define LIGHT_USER           ((nk_user_id)2)
#define GREEDY_USER          ((nk_user_id)3)

/* The greedy user holds one large charge and this many small ones, and renews them at random
 * intervals. It leaves some memory free, so that some of its requests are admitted. */
#define SMALL_CHARGE_COUNT   8
#define FREE_BYTES_MAX       (4 * GATEWAY_REQUEST_BYTES)
#define FILL_INTERVAL_US_MAX (20 * NK_US_PER_MS)

struct sim_greedy_user {
    struct sim_world *world;
    struct sim_event event;

    /* A separate generator keeps the other draws of the seed unchanged. */
    struct nk_prng prng;

    /* The gateway that holds the charges, or NULL. */
    struct sim_process *gateway;
    struct nk_reclaim_queue queue;
    struct nk_charge charges[1 + SMALL_CHARGE_COUNT];
};

struct call {
    struct sim_process *gateway;
    struct gateway_request *request;
    void (*done)(struct gateway_request *request);
    struct nk_charge charge;
    struct nk_reclaim_queue queue;
    struct sim_event cancel;
    bool is_reclaimed;
};

static void ignore_wakeup(void *)
{
}

static struct nk_account *open_connection(struct frontend_connection *connection,
                                          struct sim_process *gateway, nk_user_id user)
{
    nk_reclaim_queue_init(&connection->queue, gateway->context.budget,
                          (struct nk_waker){ignore_wakeup, NULL});
    struct nk_account *account =
        nk_account_open(&connection->charge, &(struct nk_endpoint){0}, 0, &connection->queue);
    bool fits = nk_account_assign(account, user);
    NK_ASSERT(fits);
    return account;
}

/* ---- The greedy user ---- */

static void release_memory(struct sim_greedy_user *user)
{
    for (size_t i = 0; user->gateway != NULL && i < NK_COUNT_OF(user->charges); i++) {
        nk_charge_close(&user->charges[i]);
    }
    user->gateway = NULL;
}

static void fill_budget(struct sim_greedy_user *user, struct sim_process *gateway)
{
    struct nk_budget_metrics *metrics = nk_budget_metrics(gateway->context.budget);
    size_t small_bytes = GATEWAY_REQUEST_BYTES;
    size_t large_bytes = (size_t)(nk_gauge_get(&metrics->limit[NK_RESOURCE_BYTES]) -
                                  nk_gauge_get(&metrics->used[NK_RESOURCE_BYTES])) -
                         SMALL_CHARGE_COUNT * small_bytes -
                         nk_prng_below(&user->prng, FREE_BYTES_MAX);
    struct frontend_connection connection;
    struct nk_account *account = open_connection(&connection, gateway, GREEDY_USER);
    user->gateway = gateway;
    nk_reclaim_queue_init(&user->queue, gateway->context.budget,
                          (struct nk_waker){ignore_wakeup, NULL});
    for (size_t i = 0; i < NK_COUNT_OF(user->charges); i++) {
        (void)nk_charge_open(&user->charges[i], account, i == 0 ? large_bytes : small_bytes,
                             &user->queue);
    }
    nk_charge_close(&connection.charge);
}

static void step_greedy_user(struct sim_event *event)
{
    struct sim_greedy_user *user = NK_CONTAINER_OF(event, struct sim_greedy_user, event);
    struct sim_world *world = user->world;
    release_memory(user);
    if (sim_nemesis_stopped(world)) {
        return;
    }
    struct sim_process *gateway = &sim_draw_node(world, &user->prng)->processes[SIM_GATEWAY];
    if (gateway->role != NULL) {
        fill_budget(user, gateway);
    }
    sim_schedule(world, world->now_us + nk_prng_below(&user->prng, FILL_INTERVAL_US_MAX), event);
}

void frontend_open(struct sim_world *world)
{
    if (world->profile.has_greedy_user) {
        struct sim_greedy_user *user = nk_alloc(sizeof *user);
        *user = (struct sim_greedy_user){.world = world,
                                         .event = {.name = "greedy", .fire = step_greedy_user}};
        nk_prng_init(&user->prng, world->seed ^ UINT32_MAX);
        sim_schedule(world, world->now_us + FILL_INTERVAL_US_MAX, &user->event);
        world->greedy_user = user;
    }
}

void frontend_close(struct sim_world *world)
{
    if (world->greedy_user != NULL) {
        sim_cancel(world, &world->greedy_user->event);
        nk_free(world->greedy_user);
        world->greedy_user = NULL;
    }
}

void frontend_gateway_exiting(struct sim_process *gateway)
{
    struct sim_greedy_user *user = gateway->world->greedy_user;
    if (user != NULL && user->gateway == gateway) {
        release_memory(user);
    }
}

/* ---- Requests and watches ---- */

static void connect_caller(struct frontend_connection *connection, struct sim_process *gateway,
                           struct gateway_caller *caller)
{
    struct sim_greedy_user *greedy = gateway->world->greedy_user;
    bool is_greedy =
        greedy != NULL && greedy->gateway != NULL && nk_prng_chance(&greedy->prng, 400000);
    caller->user = is_greedy ? GREEDY_USER : LIGHT_USER;
    caller->account = open_connection(connection, gateway, caller->user);
}

/* Runs the `budget` check on the final status message of a request or watch. */
static void check_status(struct sim_world *world, const struct gateway_caller *caller,
                         const char *text)
{
    if (strstr(text, GATEWAY_REJECTED_TEXT) == NULL &&
        strstr(text, GATEWAY_RECLAIMED_TEXT) == NULL) {
        return;
    }
    sim_trace(world, "budget", text, caller->user);
    if (caller->user == LIGHT_USER) {
        sim_fail(world, SIM_CHECK_BUDGET, "the light user received the error \"%s\"", text);
    }
}

static void schedule_cancellation(void *ctx)
{
    struct call *call = ctx;
    call->is_reclaimed = true;
    sim_schedule(call->gateway->world, call->gateway->world->now_us, &call->cancel);
}

static void cancel_call(struct sim_event *event)
{
    struct call *call = NK_CONTAINER_OF(event, struct call, cancel);
    gateway_cancel(call->gateway->role, call->request);
}

bool frontend_was_reclaimed(const struct gateway_request *request)
{
    return NK_CONTAINER_OF(request->charge, struct call, charge)->is_reclaimed;
}

static void finish_call(struct gateway_request *request)
{
    struct call *call = NK_CONTAINER_OF(request->charge, struct call, charge);
    struct sim_world *world = call->gateway->world;
    check_status(world, &request->caller,
                 call->is_reclaimed ? GATEWAY_RECLAIMED_TEXT : request->text);
    sim_cancel(world, &call->cancel);
    nk_charge_close(&call->charge);
    call->done(request);
    nk_free(call);
}

void frontend_submit(struct sim_process *gateway, struct gateway_request *request)
{
    struct call *call = nk_alloc(sizeof *call);
    *call = (struct call){.gateway = gateway,
                          .request = request,
                          .done = request->done,
                          .cancel = {.name = "reclaim", .fire = cancel_call}};
    nk_reclaim_queue_init(&call->queue, gateway->context.budget,
                          (struct nk_waker){schedule_cancellation, call});
    request->charge = &call->charge;
    request->done = finish_call;
    struct frontend_connection connection;
    connect_caller(&connection, gateway, &request->caller);
    size_t bytes = GATEWAY_REQUEST_BYTES + GATEWAY_REQUEST_COPIES * request->message.size;
    bool fits = nk_charge_open(&call->charge, request->caller.account, bytes, &call->queue);
    nk_charge_close(&connection.charge);
    if (fits) {
        gateway_submit(gateway->role, request);
    } else {
        request->err = NK_BUSY;
        strcpy(request->text, "OVERLOADED: " GATEWAY_REJECTED_TEXT);
        finish_call(request);
    }
}

void frontend_open_watch(struct sim_process *gateway, struct frontend_connection *connection,
                         struct gateway_watch *watch)
{
    connect_caller(connection, gateway, &watch->caller);
    gateway_watch_open(gateway->role, watch);
}

void frontend_watch_closed(struct sim_process *gateway, struct frontend_connection *connection,
                           const struct gateway_watch *watch)
{
    check_status(gateway->world, &watch->caller, watch->text);
    nk_charge_close(&connection->charge);
}
