/* The commands of Raft scripts. They run on the simulated cluster of tier 1, with a one-way delay
 * of 10 ms, 2 ms per disk write, heartbeats every 100 ms, 400 ms of support, a maximum election
 * timeout of 600 ms and a 360 ms lease. Replica N is initially on store N.
 *
 *   cluster stores=N seed=N [OPTION...]
 *       voters=N         Make only the first N stores voters. The default is all stores.
 *       disks            Also trace persisted and applied entries.
 *       routine          Also trace appends that carry only the commit index, and their replies.
 *       flush            Make the state machine durable after every apply.
 *       append=N         Send at most N entries per append.
 *       retained=N       Keep at most N bytes of applied entries in memory.
 *       catchup=N        Make the last N entries available from disk. The default is 0.
 *       unapplied=N      Keep at most N bytes of unapplied entries in memory.
 *   elect N              Elect replica N without tracing, and wait until the group converges.
 *   campaign N           Start an election.
 *   propose N TEXT...    Propose one command for each text.
 *   read N ID            Start a linearizable read.
 *   lease N              Print whether the replica holds a lease.
 *   members N A B (C)    Make leader N change the members to voters A and B and learner C.
 *                        A member such as 5@3 is replica 5 on store 3.
 *   replace N            Destroy the replica's log, and print the ID of its replacement.
 *   transfer N M         Transfer leadership from N to M.
 *   close N, open N      Close or reopen the replica without restarting its process.
 *   corrupt N            Corrupt the replica's state machine.
 *   cut N M              Drop all frames from N to M.
 *   lose N M             Drop the next frame from N to M.
 *   partition N          Drop all frames to and from N.
 *   heal                 Undo all cuts and partitions.
 *   crash N, restart N   Crash or restart the store. Pending writes may partially survive.
 *   pause N TIME         Suspend the store while its clock keeps running.
 *   hold N, release N    Stall or resume the store's disk.
 *   advance TIME         Advance the time, for example by 5s or 40ms.
 *   describe N           Print the replica's state. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "tests/sim/raft/cluster.h"

#include "script.h"

#define ELECTION_MS_MAX ((uint64_t)60000)

struct raft_script {
    struct nk_buf *out;

    /* The cluster is NULL until the `cluster` command. */
    struct cluster *cluster;
    struct network *network;
    size_t store_count;
    bool quiet;
};

static void print(void *ctx, uint64_t now_ms, const char *text)
{
    struct raft_script *script = ctx;
    char line[512];
    if (!script->quiet) {
        (void)snprintf(line, sizeof line, "%6llu %s\n", (unsigned long long)now_ms, text);
        nk_buf_append_string(script->out, line);
    }
}

static void print_line(struct raft_script *script, const char *text)
{
    print(script, network_now_ms(script->network), text);
}

static bool fail(struct nk_text *problem, const char *message, const char *word)
{
    nk_text_add(problem, message);
    nk_text_add(problem, word);
    return false;
}

static bool parse_cluster_option(struct cluster_options *options, const char *word)
{
    uint64_t number;
    if (script_parse_option(word, "stores=", &number)) {
        options->network.store_count = number;
    } else if (script_parse_option(word, "seed=", &number)) {
        options->network.seed = number;
    } else if (script_parse_option(word, "voters=", &number)) {
        options->voter_count = number;
    } else if (script_parse_option(word, "append=", &number)) {
        options->entries_per_append_max = (uint32_t)number;
    } else if (script_parse_option(word, "retained=", &number)) {
        options->retained_bytes_max = number;
    } else if (script_parse_option(word, "catchup=", &number)) {
        options->catchup_entries_max = (uint32_t)number;
    } else if (script_parse_option(word, "unapplied=", &number)) {
        options->unapplied_bytes_max = number;
    } else if (strcmp(word, "disks") == 0) {
        options->trace_disks = true;
    } else if (strcmp(word, "routine") == 0) {
        options->trace_routine = true;
    } else if (strcmp(word, "flush") == 0) {
        options->flush_per_million = 1000000;
    } else {
        return false;
    }
    return true;
}

static bool start_cluster(struct raft_script *script, char *const *words, size_t word_count,
                          struct nk_text *problem)
{
    struct cluster_options options = cluster_default_options(0, 0);
    options.network.trace = print;
    options.network.trace_ctx = script;
    options.store_warmup_ms = 200;
    for (size_t i = 1; i < word_count; i++) {
        if (!parse_cluster_option(&options, words[i])) {
            return fail(problem, "unknown option: ", words[i]);
        }
    }
    size_t store_count = options.network.store_count;
    options.voter_count = options.voter_count == 0 ? store_count : options.voter_count;
    if (store_count < 1 || store_count > NETWORK_STORES_MAX || options.voter_count > store_count) {
        return fail(problem, "invalid number of stores or voters", "");
    }
    if (script->cluster != NULL) {
        return fail(problem, "the cluster was already created", "");
    }
    script->store_count = store_count;
    script->quiet = true;
    script->cluster = cluster_open(&options);
    script->quiet = false;
    script->network = cluster_network(script->cluster);
    return true;
}

static bool elect(struct raft_script *script, raft_id id, struct nk_text *problem)
{
    script->quiet = true;
    cluster_campaign(script->cluster, id);
    bool settled = false;
    for (uint64_t waited_ms = 0; !settled && waited_ms < ELECTION_MS_MAX; waited_ms += 10) {
        cluster_advance(script->cluster, 10);
        settled = cluster_converged(script->cluster, 0);
    }
    script->quiet = false;
    return (settled && cluster_leader(script->cluster, 0) == id) ||
           fail(problem, "the replica was not elected", "");
}

static void print_if_rejected(struct raft_script *script, raft_id id, const char *message,
                              enum nk_err err)
{
    if (err != NK_OK) {
        char line[128];
        (void)snprintf(line, sizeof line, "%llu rejects a %s: %s", (unsigned long long)id, message,
                       nk_err_name(err));
        print_line(script, line);
    }
}

static bool propose(struct raft_script *script, raft_id id, char *const *texts, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        print_if_rejected(script, id, "proposal",
                          cluster_propose(script->cluster, id, nk_bytes_of_string(texts[i])));
    }
    return true;
}

static bool change_members(struct raft_script *script, raft_id id, char *const *words, size_t count,
                           struct nk_text *problem)
{
    struct raft_configuration wanted = {0};
    for (size_t i = 0; i < count; i++) {
        struct nk_bytes word = nk_bytes_of_string(words[i]);
        struct raft_member *member = &wanted.members[wanted.count++];
        member->after = word.data[0] == '(' ? RAFT_LEARNER : RAFT_VOTER;
        if (member->after == RAFT_LEARNER) {
            word = nk_bytes_of(word.data + 1, word.size - 2);
        }
        const uint8_t *at = memchr(word.data, '@', word.size);
        size_t id_size = at != NULL ? (size_t)(at - word.data) : word.size;
        struct nk_bytes store = at != NULL ? nk_bytes_of(at + 1, word.size - id_size - 1) : word;
        if (!nk_text_parse_u64(nk_bytes_of(word.data, id_size), &member->id) ||
            !nk_text_parse_u64(store, &member->store) || member->store < 1 ||
            member->store > script->store_count) {
            return fail(problem, "no such replica: ", words[i]);
        }
    }
    print_if_rejected(script, id, "membership change",
                      cluster_configure(script->cluster, id, &wanted));
    return true;
}

static void replace(struct raft_script *script, raft_id id)
{
    uint64_t store = cluster_store(script->cluster, id);
    cluster_lose_log(script->cluster, id);
    char line[128];
    (void)snprintf(line, sizeof line, "%llu lost its log; replacement is %llu",
                   (unsigned long long)id,
                   (unsigned long long)cluster_member_id(script->cluster, 0, store));
    print_line(script, line);
}

static void show_lease(struct raft_script *script, raft_id id)
{
    struct raft_status status;
    cluster_status(script->cluster, id, &status);
    char line[128];
    if (status.lease_valid) {
        (void)snprintf(line, sizeof line, "%llu holds a lease and reads at %llu",
                       (unsigned long long)id, (unsigned long long)status.commit);
    } else {
        (void)snprintf(line, sizeof line, "%llu holds no lease", (unsigned long long)id);
    }
    print_line(script, line);
}

static void describe(struct raft_script *script, raft_id id)
{
    char memory[384];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_printf(&text, "%" PRIu64 ": ", id);
    cluster_describe(script->cluster, id, &text);
    print_line(script, memory);
}

enum verb {
    VERB_CLUSTER,
    VERB_ELECT,
    VERB_CAMPAIGN,
    VERB_PROPOSE,
    VERB_READ,
    VERB_LEASE,
    VERB_MEMBERS,
    VERB_TRANSFER,
    VERB_CLOSE,
    VERB_OPEN,
    VERB_CORRUPT,
    VERB_REPLACE,
    VERB_CUT,
    VERB_LOSE,
    VERB_PARTITION,
    VERB_HEAL,
    VERB_CRASH,
    VERB_RESTART,
    VERB_PAUSE,
    VERB_HOLD,
    VERB_RELEASE,
    VERB_ADVANCE,
    VERB_DESCRIBE,
    VERB_COUNT,
};

enum needs {
    NEEDS_NOTHING,
    /* The replica on the first store must be open. */
    NEEDS_OPEN,
    /* The store must be running, and its replica must be closed. */
    NEEDS_UP,
    NEEDS_DOWN,
};

/* The syntax of each command. The first `store_words` arguments are store numbers. */
static const struct {
    const char *name;
    size_t word_min;
    size_t word_max;
    size_t store_words;
    enum needs needs;
} verbs[VERB_COUNT] = {
    [VERB_CLUSTER] = {"cluster", 1, 8, 0, NEEDS_NOTHING},
    [VERB_ELECT] = {"elect", 1, 1, 1, NEEDS_OPEN},
    [VERB_CAMPAIGN] = {"campaign", 1, 1, 1, NEEDS_OPEN},
    [VERB_PROPOSE] = {"propose", 2, 15, 1, NEEDS_OPEN},
    [VERB_READ] = {"read", 2, 2, 1, NEEDS_OPEN},
    [VERB_LEASE] = {"lease", 1, 1, 1, NEEDS_OPEN},
    [VERB_MEMBERS] = {"members", 2, 10, 1, NEEDS_OPEN},
    [VERB_TRANSFER] = {"transfer", 2, 2, 2, NEEDS_OPEN},
    [VERB_CLOSE] = {"close", 1, 1, 1, NEEDS_OPEN},
    [VERB_OPEN] = {"open", 1, 1, 1, NEEDS_UP},
    [VERB_CORRUPT] = {"corrupt", 1, 1, 1, NEEDS_OPEN},
    [VERB_REPLACE] = {"replace", 1, 1, 1, NEEDS_OPEN},
    [VERB_CUT] = {"cut", 2, 2, 2, NEEDS_NOTHING},
    [VERB_LOSE] = {"lose", 2, 2, 2, NEEDS_NOTHING},
    [VERB_PARTITION] = {"partition", 1, 1, 1, NEEDS_NOTHING},
    [VERB_HEAL] = {"heal", 0, 0, 0, NEEDS_NOTHING},
    [VERB_CRASH] = {"crash", 1, 1, 1, NEEDS_OPEN},
    [VERB_RESTART] = {"restart", 1, 1, 1, NEEDS_DOWN},
    [VERB_PAUSE] = {"pause", 2, 2, 1, NEEDS_OPEN},
    [VERB_HOLD] = {"hold", 1, 1, 1, NEEDS_NOTHING},
    [VERB_RELEASE] = {"release", 1, 1, 1, NEEDS_NOTHING},
    [VERB_ADVANCE] = {"advance", 1, 1, 0, NEEDS_NOTHING},
    [VERB_DESCRIBE] = {"describe", 1, 1, 1, NEEDS_OPEN},
};

static bool is_ready(const struct raft_script *script, enum needs needs, uint64_t store)
{
    bool up = network_liveness(script->network, store) != NULL;
    bool open = cluster_is_open(script->cluster, store);
    return needs == NEEDS_OPEN ? open : needs == NEEDS_UP ? up && !open : !up;
}

/* Validates the command name, the number of arguments and the store numbers. */
static bool parse_command(const struct raft_script *script, char *const *words, size_t word_count,
                          enum verb *out_verb, uint64_t *out_stores, struct nk_text *problem)
{
    size_t verb = 0;
    while (verb < VERB_COUNT && strcmp(verbs[verb].name, words[0]) != 0) {
        verb++;
    }
    if (verb == VERB_COUNT) {
        return fail(problem, "unknown command: ", words[0]);
    }
    if (word_count - 1 < verbs[verb].word_min || word_count - 1 > verbs[verb].word_max) {
        return fail(problem, "wrong number of arguments: ", words[0]);
    }
    if (verb != VERB_CLUSTER && script->cluster == NULL) {
        return fail(problem, "the cluster command must precede ", words[0]);
    }
    for (size_t i = 0; i < verbs[verb].store_words; i++) {
        if (!nk_text_parse_u64(nk_bytes_of_string(words[1 + i]), &out_stores[i]) ||
            out_stores[i] < 1 || out_stores[i] > script->store_count) {
            return fail(problem, "no such store: ", words[1 + i]);
        }
    }
    if (verbs[verb].needs != NEEDS_NOTHING && !is_ready(script, verbs[verb].needs, out_stores[0])) {
        return fail(problem, "command not allowed in the current state of store ", words[1]);
    }
    *out_verb = (enum verb)verb;
    return true;
}

/* Executes a command that is addressed to a replica. */
static bool execute_replica_command(struct raft_script *script, enum verb verb,
                                    const uint64_t *stores, char *const *words, size_t word_count,
                                    struct nk_text *problem)
{
    struct cluster *cluster = script->cluster;
    raft_id id = stores[0];
    uint64_t number = 0;
    switch (verb) {
    case VERB_ELECT:
        return elect(script, id, problem);
    case VERB_CAMPAIGN:
        cluster_campaign(cluster, id);
        break;
    case VERB_PROPOSE:
        return propose(script, id, words + 2, word_count - 2);
    case VERB_READ:
        if (!nk_text_parse_u64(nk_bytes_of_string(words[2]), &number)) {
            return fail(problem, "invalid read ID: ", words[2]);
        }
        print_if_rejected(script, id, "read", cluster_read(cluster, id, number));
        break;
    case VERB_LEASE:
        show_lease(script, id);
        break;
    case VERB_MEMBERS:
        return change_members(script, id, words + 2, word_count - 2, problem);
    case VERB_TRANSFER:
        print_if_rejected(script, id, "transfer", cluster_transfer(cluster, id, stores[1]));
        break;
    case VERB_CLOSE:
        cluster_close_replica(cluster, id);
        break;
    case VERB_OPEN:
        cluster_open_replica(cluster, id);
        break;
    case VERB_CORRUPT:
        cluster_corrupt_replica(cluster, id);
        break;
    case VERB_REPLACE:
        replace(script, id);
        break;
    default:
        describe(script, id);
        break;
    }
    return true;
}

static bool command(void *ctx, char *const *words, size_t word_count, struct nk_text *problem)
{
    struct raft_script *script = ctx;
    enum verb verb = VERB_COUNT;
    uint64_t stores[2] = {0};
    uint64_t span_ms = 0;
    if (!parse_command(script, words, word_count, &verb, stores, problem)) {
        return false;
    }
    if ((verb == VERB_ADVANCE || verb == VERB_PAUSE) &&
        !script_parse_span(words[word_count - 1], &span_ms)) {
        return fail(problem, "invalid duration: ", words[word_count - 1]);
    }
    switch (verb) {
    case VERB_CLUSTER:
        return start_cluster(script, words, word_count, problem);
    case VERB_CUT:
        network_cut(script->network, stores[0], stores[1]);
        break;
    case VERB_LOSE:
        network_drop_next_frame(script->network, stores[0], stores[1]);
        break;
    case VERB_PARTITION:
        network_isolate(script->network, stores[0]);
        break;
    case VERB_HEAL:
        network_heal(script->network);
        break;
    case VERB_CRASH:
        cluster_crash(script->cluster, stores[0]);
        break;
    case VERB_RESTART:
        cluster_restart(script->cluster, stores[0]);
        break;
    case VERB_PAUSE:
        network_pause(script->network, stores[0], span_ms);
        break;
    case VERB_HOLD:
    case VERB_RELEASE:
        cluster_block_disk(script->cluster, stores[0], verb == VERB_HOLD);
        break;
    case VERB_ADVANCE:
        cluster_advance(script->cluster, span_ms);
        break;
    default:
        return execute_replica_command(script, verb, stores, words, word_count, problem);
    }
    return true;
}

static void *open_script(struct nk_buf *out)
{
    struct raft_script *script = nk_alloc_zero(1, sizeof *script);
    script->out = out;
    return script;
}

/* Fails if the cluster has recorded a violated invariant. */
static bool close_script(void *ctx, struct nk_text *problem)
{
    struct raft_script *script = ctx;
    bool ok = true;
    if (script->cluster != NULL) {
        const char *violation = cluster_violation(script->cluster);
        if (violation != NULL) {
            ok = fail(problem, "invariant violated: ", violation);
        }
        cluster_close(&script->cluster);
    }
    nk_free(script);
    return ok;
}

const struct script_language script_raft = {
    .name = "raft",
    .open = open_script,
    .command = command,
    .close = close_script,
};
