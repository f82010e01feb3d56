/* Implements "norikvctl ok-to-stop". */

#include <netdb.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/backoff.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "proto/norikv/v1/admin.pb-c.h"

#include "services/ctl/client/clock.h"
#include "services/ctl/ctl.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"

#define COMMAND         "ok-to-stop"
#define TEXT_BYTES_MAX  1024
#define ARENA_BYTES_MAX ((size_t)(4 * NK_MIB))
#define TIMEOUT_MS      ((uint64_t)15000)

/* The pause between checks. It doubles after each consecutive error. */
#define PAUSE_MS_MIN    ((uint64_t)200)
#define PAUSE_MS_MAX    ((uint64_t)2000)

/* The number of shard ranges that the text output lists for each reason. */
#define RANGES_MAX      16

/* The number of consecutive lookups that must report that a host name does not exist. One lookup is
 * not enough, because the resolver returns the result for the unqualified name if its query for a
 * search domain times out. */
#define LOOKUPS_MIN     3

static const char help[] =
    "Usage: " CTL_PROGRAM " ok-to-stop [OPTION...] NODE... | --self\n"
    "\n"
    "Check whether every shard would still have a quorum if the given nodes were stopped at the\n"
    "same time. Run this command before you stop, restart, wipe or replace a node.\n"
    "\n"
    "The result reflects only the current state of the cluster. The command does not take a\n"
    "lock, so do not perform maintenance on other nodes at the same time.\n"
    "\n"
    "  --self            check the node that the variable NORIKV_NODE_ID names\n"
    "  --wait TIME       repeat the check for up to TIME while shards are at risk\n"
    "  --retry-errors    with --wait, also repeat the check after any error, unless DNS reports\n"
    "                    that the host names of --addr do not exist\n" CTL_ADDRESS_HELP
    "  --timeout TIME    time limit for each check; default "
    "15s\n" CTL_JSON_HELP CTL_CREDENTIALS_HELP "\n"
    "Exit status: 0 if the nodes can be stopped safely; 1 if stopping them would put shards at\n"
    "risk; 2 on any error, such as an unknown node.\n"
    "\n"
    "Examples:\n"
    "  " CTL_PROGRAM " ok-to-stop n2 n3\n"
    "  " CTL_PROGRAM " ok-to-stop --wait 10m n2 && systemctl restart norikv\n";

static const char *describe_reason(Norikv__V1__ShardsAtRisk__Reason reason)
{
    static const char *const texts[] = {
        [NORIKV__V1__SHARDS_AT_RISK__REASON__REASON_UNSPECIFIED] = "unknown reason",
        [NORIKV__V1__SHARDS_AT_RISK__REASON__NO_LEADER] = "no leader has reported",
        [NORIKV__V1__SHARDS_AT_RISK__REASON__NO_QUORUM] = "too few following voters would remain",
        [NORIKV__V1__SHARDS_AT_RISK__REASON__LINK_DOWN] =
            "the remaining voters cannot reach each other",
        [NORIKV__V1__SHARDS_AT_RISK__REASON__MEMBERSHIP_CHANGE] =
            "a pending membership change would leave too few voters",
    };
    return texts[(size_t)reason < NK_COUNT_OF(texts) ? reason : 0];
}

static void print_shards(const Norikv__V1__ShardsAtRisk *group)
{
    (void)printf("at risk (%s): %s", describe_reason(group->reason),
                 group->system_shard ? "system" : "");
    size_t next = 0;
    for (size_t ranges = 0; next < group->n_shards && ranges < RANGES_MAX; ranges++) {
        size_t first = next++;
        while (next < group->n_shards && group->shards[next] == group->shards[next - 1] + 1) {
            next++;
        }
        (void)printf("%s%u", first > 0 || group->system_shard ? ", " : "", group->shards[first]);
        if (next - first > 1) {
            (void)printf("-%u", group->shards[next - 1]);
        }
    }
    if (next < group->n_shards) {
        (void)printf(" and %zu more (--json lists all)", group->n_shards - next);
    }
    (void)putchar('\n');
}

static void print_names(char *const *names, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        (void)printf("%s%s", i > 0 ? ", " : "", names[i]);
    }
}

static void print_text(const Norikv__V1__OkToStopRequest *request,
                       const Norikv__V1__OkToStopResponse *response)
{
    size_t count = 0;
    for (size_t i = 0; i < response->n_at_risk; i++) {
        count += response->at_risk[i]->n_shards + (response->at_risk[i]->system_shard ? 1 : 0);
    }
    (void)fputs(response->ok ? "ok to stop " : "not ok to stop ", stdout);
    print_names(request->node_ids, request->n_node_ids);
    if (response->ok) {
        (void)puts(": every shard keeps a quorum");
    } else {
        (void)printf(": %zu %s at risk\n", count, count == 1 ? "shard is" : "shards are");
    }
    for (size_t i = 0; i < response->n_at_risk; i++) {
        print_shards(response->at_risk[i]);
    }
    if (response->n_lagging_nodes > 0) {
        (void)fputs("nodes that are down, lagging or short of disk space: ", stdout);
        print_names(response->lagging_nodes, response->n_lagging_nodes);
        (void)putchar('\n');
    }
}

static void print_json(const Norikv__V1__OkToStopResponse *response)
{
    struct nk_buf memory;
    struct nk_json json;
    char reason[CTL_CELL_SIZE];
    ctl_json_begin(&json, &memory);
    nk_json_name(&json, "ok");
    nk_json_bool(&json, response->ok);
    nk_json_name(&json, "at_risk");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < response->n_at_risk; i++) {
        const Norikv__V1__ShardsAtRisk *group = response->at_risk[i];
        nk_json_open(&json, '{');
        ctl_json_text(
            &json, "reason",
            ctl_enum(&norikv__v1__shards_at_risk__reason__descriptor, (int)group->reason, reason));
        nk_json_name(&json, "system_shard");
        nk_json_bool(&json, group->system_shard);
        ctl_json_numbers(&json, "shards", group->shards, group->n_shards);
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    nk_json_name(&json, "lagging_nodes");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < response->n_lagging_nodes; i++) {
        nk_json_text(&json, response->lagging_nodes[i]);
    }
    nk_json_close(&json, ']');
    ctl_json_end(&json);
}

/* Returns true if the resolver reports that none of the nodes' host names exists. Returns false if
 * a lookup fails for another reason, such as an unreachable DNS server. */
static bool host_names_are_absent(const struct client_nodes *nodes)
{
    for (size_t i = 0; i < nodes->count; i++) {
        struct nk_config_address address;
        if (nk_config_address_parse(nodes->items[i].address, &address) != NK_OK) {
            return false;
        }
        struct addrinfo *found = NULL;
        int error = getaddrinfo(address.host, NULL, NULL, &found);
        if (error == 0) {
            freeaddrinfo(found);
        }
        if (error != EAI_NONAME) {
            return false;
        }
    }
    return true;
}

/* Repeats the check for up to `wait_ms`, until the cluster reports that the nodes can be stopped.
 * The check is also repeated if the cluster cannot evaluate it yet. Returns the last response, or
 * NULL with the error in `reason`.
 *
 * `retry_errors` is intended for a shutdown hook, after which the node stops regardless of the exit
 * status. An error must not end such a wait, because the node may still be needed. The exception is
 * a host name that does not exist, which in Kubernetes means that the Service has been deleted. */
static const Norikv__V1__OkToStopResponse *check_nodes(const struct client *client,
                                                       const Norikv__V1__OkToStopRequest *request,
                                                       uint64_t wait_ms, bool retry_errors,
                                                       struct nk_text *reason)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Admin/OkToStop",
        .response = &norikv__v1__ok_to_stop_response__descriptor,
    };
    uint64_t start_us = ctl_now_us();
    size_t absent_lookups = 0;
    bool error_printed = false;
    uint64_t error_count = 0;
    for (;;) {
        ProtobufCMessage *message = NULL;
        nk_arena_reset(client->arena);
        enum client_result result = client_call(client, &method, &request->base, &message, reason);
        const Norikv__V1__OkToStopResponse *response =
            result == CLIENT_OK ? (const Norikv__V1__OkToStopResponse *)message : NULL;
        bool failed = response == NULL && result != CLIENT_CONDITION;
        bool retry = failed ? retry_errors : response == NULL || !response->ok;
        uint64_t elapsed_ms = (ctl_now_us() - start_us) / NK_US_PER_MS;
        if (!retry || elapsed_ms >= wait_ms) {
            return response;
        }
        absent_lookups = failed && host_names_are_absent(client->nodes) ? absent_lookups + 1 : 0;
        if (absent_lookups >= LOOKUPS_MIN) {
            nk_text_add(reason, "; not retrying, because the host name does not exist");
            return NULL;
        }
        if (failed && !error_printed) {
            error_printed = true;
            (void)fprintf(stderr, CTL_PROGRAM " " COMMAND ": %s; retrying\n", reason->data);
        }
        uint64_t pause_ms = nk_backoff(PAUSE_MS_MIN, PAUSE_MS_MAX, failed ? error_count : 0);
        error_count = failed ? error_count + 1 : 0;
        (void)poll(NULL, 0, (int)nk_min_u64(pause_ms, wait_ms - elapsed_ms));
    }
}

enum ctl_exit ctl_ok_to_stop(int argc, char **argv)
{
    struct ctl_common common;
    uint64_t wait_ms = 0;
    bool retry_errors = false;
    bool self = false;
    const struct ctl_option options[] = {{"--wait", CTL_OPTION_DURATION, &wait_ms},
                                         {"--retry-errors", CTL_OPTION_FLAG, &retry_errors},
                                         {"--self", CTL_OPTION_FLAG, &self},
                                         CTL_COMMON_OPTIONS(&common)};
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    ctl_common_init(&common);
    int count = 0;
    if (!ctl_options_parse(options, NK_COUNT_OF(options), argc, argv, &count, &reason)) {
        return ctl_fail(COMMAND, line);
    }
    if (common.help) {
        (void)fputs(help, stdout);
        return CTL_OK;
    }
    char *own_id = getenv("NORIKV_NODE_ID");
    if (self && (count > 0 || own_id == NULL)) {
        return ctl_fail(COMMAND, "--self requires NORIKV_NODE_ID and accepts no other node IDs");
    }
    if (retry_errors && wait_ms == 0) {
        return ctl_fail(COMMAND, "--retry-errors requires --wait");
    }
    if (!self && count == 0) {
        return ctl_fail(COMMAND, "specify at least one node ID; see --help");
    }
    Norikv__V1__OkToStopRequest request = NORIKV__V1__OK_TO_STOP_REQUEST__INIT;
    request.node_ids = self ? &own_id : argv;
    request.n_node_ids = self ? 1 : (size_t)count;
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, ARENA_BYTES_MAX);
    struct client client = ctl_client(&common, &arena);
    client.timeout_ms = common.timeout_ms != 0 ? common.timeout_ms : TIMEOUT_MS;
    if (retry_errors) {
        /* check_nodes retries failed connections itself, and looks up the host names in between. */
        client.connect_ms = 0;
    }
    const Norikv__V1__OkToStopResponse *response =
        check_nodes(&client, &request, wait_ms, retry_errors, &reason);
    enum ctl_exit code = response == NULL ? ctl_fail(COMMAND, line)
                         : response->ok   ? CTL_OK
                                          : CTL_BAD;
    if (response != NULL && common.json) {
        print_json(response);
    } else if (response != NULL) {
        print_text(&request, response);
    }
    nk_arena_deinit(&arena);
    return code;
}
