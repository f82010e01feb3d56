/* Implements "norikvctl top". */

#include <poll.h>
#include <stdlib.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"

#include "services/ctl/admin_call.h"

#define LIMIT_DEFAULT 10
#define REFRESH_MS    2000

static const char help[] =
    "Usage: norikvctl top [OPTION...]\n"
    "\n"
    "Show the busiest and the largest shards with their leaders, and the etcd keyspaces that cost\n"
    "the most time. Operators and administrators see all keyspaces, and a tenant sees its own. "
    "For\n"
    "an administrator, also show the most frequently accessed native keys.\n"
    "\n"
    "Rates are averages over the last 5 to 10 seconds, and each operation of a native batch or\n"
    "transaction counts as one read or write. TIME estimates the CPU time that a keyspace costs,\n"
    "as a percentage of one core. The rates of keys are estimated from a random sample. Binary\n"
    "data and control characters in keys are shown as \\xNN. With --json, a key that is not valid\n"
    "UTF-8 is printed in the field key_base64.\n"
    "\n"
    "  --limit N         number of rows in each list, with at most 20 keys; default 10\n"
    "  --no-keys         omit the keys and keyspaces, for example because you share the output\n"
    "  --watch           refresh every 2 seconds until interrupted\n" CTL_COMMON_HELP "\n"
    "Exit status: 0 on success; 1 if the result is incomplete, because a node did not respond, a\n"
    "shard has no leader or the keyspaces could not be read; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl top --watch\n"
    "  norikvctl top --json | jq -r '.costliest_keyspaces[0].name'\n";

struct top {
    struct ctl_admin command;
    uint32_t limit;
    bool watch;
    bool no_keys;

    /* Whether the last response reported that the user may request the keys. */
    bool keys_permitted;
};

struct ranking {
    Norikv__V1__ShardLoad **shards;
    size_t count;
};

struct summary {
    const Norikv__V1__Load *load;
    struct ranking busiest;
    struct ranking largest;
    size_t key_count;

    /* NULL unless the keyspaces are shown. The first `keyspace_count` are the costliest. */
    const Norikv__V1__Usage *usage;
    size_t keyspace_count;

    /* The reason why the keyspaces are missing or incomplete, or an empty string. */
    char usage_warning[CLIENT_ERROR_BYTES_MAX];

    /* The sums over all shards. */
    Norikv__V1__ShardLoad total;
    size_t leaderless_count;
};

static bool includes_keys(const struct top *top)
{
    return !top->no_keys && top->keys_permitted;
}

static double rate_of(const Norikv__V1__ShardLoad *shard)
{
    return shard->reads_per_s + shard->writes_per_s + shard->scans_per_s;
}

static double size_of(const Norikv__V1__ShardLoad *shard)
{
    return (double)shard->bytes;
}

/* Returns up to `limit` shards with the highest positive scores, in descending order. */
static struct ranking rank_shards(const Norikv__V1__Load *load, size_t limit,
                                  double (*score)(const Norikv__V1__ShardLoad *shard),
                                  struct nk_arena *arena)
{
    struct ranking ranking = {nk_arena_alloc(arena, (load->n_shards + 1) * sizeof(void *)), 0};
    for (size_t i = 0; i < load->n_shards; i++) {
        Norikv__V1__ShardLoad *shard = load->shards[i];
        if (score(shard) > 0) {
            size_t position = ranking.count;
            for (; position > 0 && score(ranking.shards[position - 1]) < score(shard); position--) {
                ranking.shards[position] = ranking.shards[position - 1];
            }
            ranking.shards[position] = shard;
            ranking.count = nk_min_size(ranking.count + 1, limit);
        }
    }
    return ranking;
}

static struct summary summarize_load(struct top *top, const Norikv__V1__Load *load)
{
    struct summary summary = {
        .load = load,
        .busiest = rank_shards(load, top->limit, rate_of, &top->command.arena),
        .largest = rank_shards(load, top->limit, size_of, &top->command.arena),
        .key_count = nk_min_size(load->n_hot_keys, top->limit),
    };
    for (size_t i = 0; i < load->n_shards; i++) {
        const Norikv__V1__ShardLoad *shard = load->shards[i];
        summary.total.reads_per_s += shard->reads_per_s;
        summary.total.writes_per_s += shard->writes_per_s;
        summary.total.scans_per_s += shard->scans_per_s;
        summary.total.bytes += shard->bytes;
        summary.leaderless_count += shard->leader[0] == '\0';
    }
    return summary;
}

static int compare_by_descending_time(const void *a, const void *b)
{
    const Norikv__V1__KeyspaceUsage *left = *(Norikv__V1__KeyspaceUsage *const *)a;
    const Norikv__V1__KeyspaceUsage *right = *(Norikv__V1__KeyspaceUsage *const *)b;
    int order =
        (left->time_us_per_s < right->time_us_per_s) - (left->time_us_per_s > right->time_us_per_s);
    return order != 0 ? order : strcmp(left->name, right->name);
}

/* Sorts the keyspaces of `usage`, and adds those that have cost any time to the summary. */
static void rank_keyspaces(Norikv__V1__Usage *usage, size_t limit, struct summary *summary)
{
    if (usage->n_keyspaces > 0) {
        qsort(usage->keyspaces, usage->n_keyspaces, sizeof(void *), compare_by_descending_time);
    }
    summary->usage = usage;
    while (summary->keyspace_count < nk_min_size(usage->n_keyspaces, limit) &&
           usage->keyspaces[summary->keyspace_count]->time_us_per_s > 0) {
        summary->keyspace_count++;
    }
}

/* ---- JSON ---- */

/* Writes an array of messages. `items` is an array of pointers, as in a repeated field. */
static void write_messages(struct nk_json *json, const char *name, const void *items, size_t count)
{
    nk_json_name(json, name);
    nk_json_open(json, '[');
    for (size_t i = 0; i < count; i++) {
        nk_data_json_write(json, ((const ProtobufCMessage *const *)items)[i], 0);
    }
    nk_json_close(json, ']');
}

static void print_json(const struct top *top, const struct summary *summary)
{
    const Norikv__V1__Load *load = summary->load;
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    nk_json_name(&json, "reads_per_s");
    nk_json_decimal(&json, summary->total.reads_per_s);
    nk_json_name(&json, "writes_per_s");
    nk_json_decimal(&json, summary->total.writes_per_s);
    ctl_json_number(&json, "bytes", summary->total.bytes);
    ctl_json_number(&json, "leaderless_shards", summary->leaderless_count);
    write_messages(&json, "missing_nodes", load->missing_nodes, load->n_missing_nodes);
    write_messages(&json, "busiest_shards", summary->busiest.shards, summary->busiest.count);
    write_messages(&json, "largest_shards", summary->largest.shards, summary->largest.count);
    if (includes_keys(top)) {
        write_messages(&json, "hot_keys", load->hot_keys, summary->key_count);
    }
    if (summary->usage != NULL) {
        write_messages(&json, "costliest_keyspaces", summary->usage->keyspaces,
                       summary->keyspace_count);
    }
    if (summary->usage_warning[0] != '\0') {
        nk_json_name(&json, "keyspaces_warning");
        nk_json_text(&json, summary->usage_warning);
    }
    ctl_json_end(&json);
}

/* ---- Tables ---- */

static const char *format_rate(double rate, char out[CTL_CELL_SIZE])
{
    (void)snprintf(out, CTL_CELL_SIZE, "%.*f", rate > 0 && rate < 10 ? 1 : 0, rate);
    return out;
}

/* Formats `part` as a percentage of `total`. An estimate can exceed the total. */
static const char *format_share(double part, double total, char out[CTL_CELL_SIZE])
{
    (void)snprintf(out, CTL_CELL_SIZE, "%.1f%%", part < total ? 100 * part / total : 100);
    return out;
}

static void print_totals(const struct summary *summary)
{
    char cells[3][CTL_CELL_SIZE];
    (void)printf("%s reads/s, %s writes/s, %s in %zu shards\n",
                 format_rate(summary->total.reads_per_s, cells[0]),
                 format_rate(summary->total.writes_per_s, cells[1]),
                 ctl_bytes(summary->total.bytes, cells[2]), summary->load->n_shards);
    for (size_t i = 0; i < summary->load->n_missing_nodes; i++) {
        const Norikv__V1__MissingNode *node = summary->load->missing_nodes[i];
        (void)printf("warning: the load of %s is not included: %s\n", node->node_id, node->reason);
    }
    if (summary->leaderless_count > 0) {
        (void)printf("warning: the load and size of %zu shard%s are unknown: no leader responded\n",
                     summary->leaderless_count, summary->leaderless_count == 1 ? "" : "s");
    }
    if (summary->usage_warning[0] != '\0') {
        (void)printf("warning: %s\n", summary->usage_warning);
    }
}

static void print_shards(const struct summary *summary, const char *title, struct ranking ranking,
                         double (*score)(const Norikv__V1__ShardLoad *shard))
{
    static const char *const headers[] = {"SHARD",    "LEADER",  "SHARE", "READS/S",
                                          "WRITES/S", "SCANS/S", "SIZE"};
    (void)printf("\n%s:%s\n", title, ranking.count == 0 ? " none" : "");
    if (ranking.count == 0) {
        return;
    }
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < ranking.count; i++) {
        const Norikv__V1__ShardLoad *shard = ranking.shards[i];
        bool has_leader = shard->leader[0] != '\0';
        char cell[CTL_CELL_SIZE];
        ctl_table_add_number(&table, shard->id);
        ctl_table_add(&table, has_leader ? shard->leader : "-");
        ctl_table_add(&table, format_share(score(shard), score(&summary->total), cell));
        ctl_table_add(&table, format_rate(shard->reads_per_s, cell));
        ctl_table_add(&table, format_rate(shard->writes_per_s, cell));
        ctl_table_add(&table, format_rate(shard->scans_per_s, cell));
        ctl_table_add(&table, has_leader ? ctl_bytes(shard->bytes, cell) : "-");
    }
    ctl_table_end(&table);
}

static void print_keyspaces(const struct summary *summary)
{
    static const char *const headers[] = {"SHARD",    "LEADER",  "TIME", "REQUESTS/S",
                                          "ERRORS/S", "WATCHES", "SIZE", "KEYSPACE"};
    const Norikv__V1__Load *load = summary->load;
    (void)printf("\nCostliest keyspaces:\n");
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < summary->keyspace_count; i++) {
        const Norikv__V1__KeyspaceUsage *keyspace = summary->usage->keyspaces[i];
        const char *leader =
            keyspace->shard < load->n_shards ? load->shards[keyspace->shard]->leader : "";
        char cell[CTL_CELL_SIZE];
        ctl_table_add_number(&table, keyspace->shard);
        ctl_table_add(&table, leader[0] != '\0' ? leader : "-");
        double percent = 100 * keyspace->time_us_per_s / NK_US_PER_SEC;
        (void)snprintf(cell, sizeof cell, "%.1f%%", percent);
        ctl_table_add(&table, percent < 0.1 ? "<0.1%" : cell);
        ctl_table_add(&table, format_rate(keyspace->requests_per_s, cell));
        ctl_table_add(&table, format_rate(keyspace->errors_per_s, cell));
        ctl_table_add_number(&table, keyspace->watches);
        ctl_table_add(&table, keyspace->unavailable ? "-" : ctl_bytes(keyspace->bytes, cell));
        ctl_table_add(&table, keyspace->name);
    }
    ctl_table_end(&table);
}

static void print_key_table(const struct summary *summary)
{
    static const char *const headers[] = {"SHARD", "LEADER", "SHARE", "READS/S", "WRITES/S", "KEY"};
    const Norikv__V1__Load *load = summary->load;
    double total_rate = summary->total.reads_per_s + summary->total.writes_per_s;
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < summary->key_count; i++) {
        const Norikv__V1__HotKey *hot = load->hot_keys[i];
        const char *leader = hot->shard < load->n_shards ? load->shards[hot->shard]->leader : "";
        char cell[CTL_CELL_SIZE];
        ctl_table_add_number(&table, hot->shard);
        ctl_table_add(&table, leader[0] != '\0' ? leader : "-");
        ctl_table_add(&table, format_share(hot->reads_per_s + hot->writes_per_s, total_rate, cell));
        ctl_table_add(&table, format_rate(hot->reads_per_s, cell));
        ctl_table_add(&table, format_rate(hot->writes_per_s, cell));
        struct nk_buf key = {0};
        ctl_append_printable(&key, nk_bytes_of_binary(hot->key));
        nk_buf_append_u8(&key, 0);
        ctl_table_add(&table, (const char *)key.data);
        nk_buf_deinit(&key);
    }
    ctl_table_end(&table);
}

static void print_keys(const struct top *top, const struct summary *summary)
{
    if (!top->keys_permitted) {
        (void)printf("\nThe hottest keys are not shown, because you are not an administrator.\n");
        return;
    }
    (void)printf("\nHottest keys (estimated):%s\n",
                 summary->key_count == 0 ? " none in the native API" : "");
    if (summary->key_count > 0) {
        print_key_table(summary);
    }
}

/* ---- Requests ---- */

static enum client_result call_method(struct top *top, const char *path,
                                      ProtobufCMessage **out_response,
                                      char out_error[CLIENT_ERROR_BYTES_MAX])
{
    const struct client_method method = {.path = path, .response = &norikv__v1__load__descriptor};
    struct nk_text reason;
    nk_text_init(&reason, out_error, CLIENT_ERROR_BYTES_MAX);
    struct client client = ctl_client(&top->command.common, &top->command.arena);
    Norikv__V1__GetLoadRequest request = NORIKV__V1__GET_LOAD_REQUEST__INIT;
    return client_call(&client, &method, &request.base, out_response, &reason);
}

/* Returns the load, with the keys if the user may see them. The keys are requested only after the
 * gateway has confirmed that permission, because a rejection would appear in the audit log. On
 * failure, returns NULL and sets `out_error`. */
static const Norikv__V1__Load *fetch_load(struct top *top, char out_error[CLIENT_ERROR_BYTES_MAX])
{
    ProtobufCMessage *response = NULL;
    if (includes_keys(top) &&
        call_method(top, "/norikv.v1.Admin/GetHotKeys", &response, out_error) == CLIENT_OK) {
        return (const Norikv__V1__Load *)response;
    }

    /* The permission is not confirmed, or may have been revoked since the last report. */
    enum client_result result = call_method(top, "/norikv.v1.Admin/GetLoad", &response, out_error);
    top->keys_permitted =
        result == CLIENT_OK && ((const Norikv__V1__Load *)response)->hot_keys_permitted;
    if (includes_keys(top)) {
        result = call_method(top, "/norikv.v1.Admin/GetHotKeys", &response, out_error);
    }
    return result == CLIENT_OK ? (const Norikv__V1__Load *)response : NULL;
}

/* Adds the keyspaces to the summary if the user may see any. A failure only sets the warning,
 * because the load of the shards is most useful when the cluster is overloaded. */
static void fetch_usage(struct top *top, struct summary *summary)
{
    if (top->no_keys || !summary->load->usage_available) {
        return;
    }
    const struct client_method method = {.path = "/norikv.v1.Admin/GetUsage",
                                         .response = &norikv__v1__usage__descriptor};
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    struct nk_text warning;
    nk_text_init(&warning, summary->usage_warning, sizeof summary->usage_warning);
    struct client client = ctl_client(&top->command.common, &top->command.arena);
    Norikv__V1__GetUsageRequest request = NORIKV__V1__GET_USAGE_REQUEST__INIT;
    ProtobufCMessage *response = NULL;
    if (client_call(&client, &method, &request.base, &response, &reason) != CLIENT_OK) {
        nk_text_printf(&warning, "the keyspaces are not shown: %s", error);
        return;
    }
    Norikv__V1__Usage *usage = (Norikv__V1__Usage *)response;
    rank_keyspaces(usage, top->limit, summary);
    for (size_t i = 0; i < usage->n_missing_nodes; i++) {
        nk_text_add(&warning, i == 0 ? "the usage of the keyspaces does not include " : ", ");
        nk_text_add(&warning, usage->missing_nodes[i]->node_id);
    }
}

static enum ctl_exit fetch_and_print_load(struct top *top)
{
    nk_arena_reset(&top->command.arena);
    char error[CLIENT_ERROR_BYTES_MAX];
    const Norikv__V1__Load *load = fetch_load(top, error);
    struct summary summary = load != NULL ? summarize_load(top, load) : (struct summary){0};
    if (load != NULL) {
        fetch_usage(top, &summary);
    }
    if (top->watch && !top->command.common.json && isatty(STDOUT_FILENO)) {
        /* Move the cursor to the top and clear the screen. */
        (void)fputs("\033[H\033[2J", stdout);
        (void)fflush(stdout);
    }
    if (load == NULL) {
        return ctl_fail(top->command.name, error);
    }
    if (top->command.common.json) {
        print_json(top, &summary);
    } else {
        print_totals(&summary);
        print_shards(&summary, "Busiest shards", summary.busiest, rate_of);
        print_shards(&summary, "Largest shards", summary.largest, size_of);
        if (summary.keyspace_count > 0) {
            print_keyspaces(&summary);
        }
        if (!top->no_keys) {
            print_keys(top, &summary);
        }
    }
    bool is_complete = load->n_missing_nodes == 0 && summary.leaderless_count == 0 &&
                       summary.usage_warning[0] == '\0';
    return is_complete ? CTL_OK : CTL_BAD;
}

enum ctl_exit ctl_top(int argc, char **argv)
{
    struct top top = {.command = {.name = "top"}, .limit = LIMIT_DEFAULT};
    struct ctl_admin *command = &top.command;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command->common),
        {"--limit", CTL_OPTION_COUNT, &top.limit},
        {"--no-keys", CTL_OPTION_FLAG, &top.no_keys},
        {"--watch", CTL_OPTION_FLAG, &top.watch},
    };
    if (!ctl_admin_begin(command, help, options, NK_COUNT_OF(options), argc, argv, 0, 0)) {
        return ctl_admin_end(command);
    }
    if (top.limit == 0) {
        ctl_admin_usage_error(command, "--limit must be at least 1");
        return ctl_admin_end(command);
    }
    command->exit = fetch_and_print_load(&top);
    while (top.watch && fflush(stdout) == 0) {
        (void)poll(NULL, 0, REFRESH_MS);
        command->exit = fetch_and_print_load(&top);
    }
    return ctl_admin_end(command);
}
