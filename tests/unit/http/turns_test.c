/* Tests that the HTTP thread serves tenants in turns. Each turn of the busy tenant advances the
 * clock beyond a slice, and the quiet tenant's connection is in the middle of the busy ones. */

#include <criterion/criterion.h>
#include <semaphore.h>
#include <stdio.h>
#include <unistd.h>

#include "common/http/turns.h"

#include "fixture.h"

#define CLIENT_COUNT 41
#define QUIET        (CLIENT_COUNT / 2)

static struct fixture fixture;
static struct reply reply;
static int fds[CLIENT_COUNT];
static struct nk_http_exchange *exchanges[CLIENT_COUNT];
static sem_t blocked;
static sem_t released;
static int blocker_fd;

/* The number of turns so far, and its value at the turn of the quiet tenant. */
static _Atomic unsigned turn_count;
static _Atomic unsigned quiet_position;

static void take_turn(bool is_quiet)
{
    turn_count++;
    if (is_quiet) {
        quiet_position = turn_count;
    } else {
        fixture_advance(&fixture, 5);
    }
}

static void send_request(size_t client, const char *path)
{
    char request[100];
    (void)snprintf(request, sizeof request, "GET %s HTTP/1.1\r\nHost: a\r\n%s\r\n", path,
                   client == QUIET ? "Authorization: q\r\n" : "");
    fixture_send(fds[client], request);
}

static void open_clients(void)
{
    fixture_open(&fixture, &(struct fixture_limits){0});
    cr_assert(sem_init(&blocked, 0, 0) == 0 && sem_init(&released, 0, 0) == 0);
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        fds[i] = fixture_connect(&fixture);
        send_request(i, "/echo");
        fixture_receive(fds[i], &reply);
    }
}

static void close_clients(void)
{
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        (void)close(fds[i]);
    }
    (void)close(blocker_fd);
    fixture_close(&fixture);
}

TestSuite(turns, .init = open_clients, .fini = close_clients, .timeout = 60);

static void respond(struct nk_http_exchange *exchange)
{
    exchange->ops->respond(exchange, &(struct nk_http_response){.status = 200});
}

static void await_release(struct nk_http_exchange *exchange)
{
    (void)sem_post(&blocked);
    (void)sem_wait(&released);
    respond(exchange);
}

/* Stops the HTTP thread until expect_early_turn, so that it finds all of the work at once. */
static void block_thread(void)
{
    blocker_fd = fixture_connect(&fixture);
    fixture_send(blocker_fd, "GET /held HTTP/1.1\r\nHost: a\r\n\r\n");
    struct nk_http_exchange *exchange = fixture_take_held(&fixture);
    exchange->ops->defer(exchange, await_release);
    (void)sem_wait(&blocked);
}

static void hold_requests(void)
{
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        send_request(i, "/held");
        exchanges[i] = fixture_take_held(&fixture);
        exchanges[i]->user = i;
    }
    block_thread();
}

static void expect_early_turn(void)
{
    (void)sem_post(&released);
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        fixture_receive_head(fds[i], &reply);
        cr_assert_eq(reply.status, 200);
    }
    while (turn_count < CLIENT_COUNT) {
        (void)sched_yield();
    }
    cr_expect_leq(quiet_position, QUIET / 2, "position %u", quiet_position);
}

static void parse_request(struct nk_http_exchange *exchange)
{
    size_t count;
    (void)exchange->ops->header(exchange, "Authorization", &count);
    take_turn(count > 0);
}

Test(turns, requests_are_parsed_in_turns)
{
    block_thread();
    fixture.before_echo = parse_request;
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        send_request(i, "/echo");
    }
    expect_early_turn();
}

static void build_response(struct nk_http_exchange *exchange)
{
    take_turn(exchange->user == QUIET);
    respond(exchange);
}

Test(turns, responses_are_encoded_in_turns)
{
    hold_requests();
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        exchanges[i]->ops->defer(exchanges[i], build_response);
    }
    expect_early_turn();
}

static bool read_chunk(void *fd, struct nk_buf *out)
{
    take_turn(fd == &fds[QUIET]);
    nk_buf_append_string(out, "chunk");
    return false;
}

static void ignore_close(void *)
{
}

Test(turns, chunks_are_produced_in_turns)
{
    hold_requests();
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        const struct nk_http_stream_source source = {read_chunk, ignore_close, &fds[i], true};
        struct nk_http_stream *stream = exchanges[i]->ops->respond_stream(
            exchanges[i], &(struct nk_http_response){.status = 200}, &source);
        stream->release(stream);
    }
    expect_early_turn();
}

/* Blocks in the middle of the queue until the test has received the response to its probe. */
static void build_or_block(struct nk_http_exchange *exchange)
{
    take_turn(false);
    if (turn_count == QUIET) {
        (void)sem_wait(&released);
    }
    respond(exchange);
}

Test(turns, a_probe_does_not_wait_for_the_queue)
{
    int probe = fixture_connect(&fixture);
    hold_requests();
    for (size_t i = 0; i < CLIENT_COUNT; i++) {
        exchanges[i]->ops->defer(exchanges[i], build_or_block);
    }
    fixture_send(probe, "GET /livez HTTP/1.1\r\nHost: a\r\n\r\n");
    (void)sem_post(&released);
    fixture_receive(probe, &reply);
    cr_expect_neq(reply.status, 0);
    (void)close(probe);
    expect_early_turn();
}

TestSuite(turn_slices, .timeout = 60);

static uint64_t now_us;

static uint64_t read_clock(void *)
{
    return now_us;
}

static void run_for_five_slices(struct turn *)
{
    now_us += 5 * TURNS_SLICE_US;
}

static void run_briefly(struct turn *)
{
    now_us++;
}

Test(turn_slices, sockets_and_light_tenants_precede_the_next_long_turn)
{
    static const struct nk_clock_ops ops = {.mono_us = read_clock};
    struct turns turns;
    turns_init(&turns, (struct nk_clock){.ops = &ops});
    struct turn heavy[4];
    for (size_t i = 0; i < NK_COUNT_OF(heavy); i++) {
        heavy[i] = (struct turn){.tenant = 2};
        nk_list_init(&heavy[i].link);
        cr_expect_eq(turns_take(&turns, &heavy[i], run_for_five_slices), i == 0);
    }
    cr_expect(turns_run_slice(&turns, true));
    cr_expect_not(nk_list_linked(&heavy[1].link));

    struct turn light = {.tenant = 3};
    nk_list_init(&light.link);
    cr_expect(turns_take(&turns, &light, run_briefly));
    cr_expect(turns_run_slice(&turns, true));
    cr_expect(nk_list_linked(&heavy[2].link));

    /* The next turn runs when the sockets have had as much time, or when they are idle. */
    now_us += 4 * TURNS_SLICE_US;
    cr_expect(turns_run_slice(&turns, true));
    cr_expect_not(nk_list_linked(&heavy[2].link));
    cr_expect_not(turns_run_slice(&turns, false));
    turns_deinit(&turns);
}
