/* The commands of liveness scripts. They run on the mesh of
 * tests/unit/shardhost/engine/liveness/mesh.h, with a one-way delay of 10 ms, heartbeats every 100
 * ms, 400 ms of support and a 360 ms lease.
 *
 *   nodes N          Start N nodes, with store IDs 1 to N.
 *   frames on|off    Trace each frame as from>to, incarnations, stream.number and body.
 *   append N M       Send an append from the leader on N to its follower on M.
 *   supported N M    Print whether the leader on N can rely on its follower on M.
 *   cut N M          Drop all frames from N to M.
 *   partition N      Drop all frames to and from N.
 *   heal             Undo all cuts and partitions.
 *   crash N          Crash the node.
 *   restart N        Restart a crashed node.
 *   pause N TIME     Suspend the node while its clock keeps running.
 *   advance TIME     Advance the time, for example by 5s or 40ms.
 *   describe N M     Print N's state for its peer M. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "tests/unit/shardhost/engine/liveness/mesh.h"

#include "script.h"

struct liveness_script {
    struct nk_buf *out;

    /* The mesh is NULL until the `nodes` command. */
    struct mesh *mesh;
    struct network *network;
    size_t node_count;
};

static void print(void *ctx, uint64_t now_ms, const char *text)
{
    struct liveness_script *script = ctx;
    char line[512];
    (void)snprintf(line, sizeof line, "%6llu %s\n", (unsigned long long)now_ms, text);
    nk_buf_append_string(script->out, line);
}

static void start_mesh(struct liveness_script *script, uint64_t node_count)
{
    struct network_options options = network_default_options(node_count, 1);
    options.trace = print;
    options.trace_ctx = script;
    script->node_count = node_count;
    script->mesh = mesh_open(&options, 0);
    script->network = mesh_network(script->mesh);
}

static void show_support(struct liveness_script *script, uint64_t store, uint64_t by)
{
    char line[80];
    (void)snprintf(line, sizeof line, "%llu %s rely on %llu", (unsigned long long)store,
                   mesh_supported(script->mesh, store, by) ? "can" : "cannot",
                   (unsigned long long)by);
    print(script, network_now_ms(script->network), line);
}

static void describe(struct liveness_script *script, uint64_t store, uint64_t peer)
{
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_printf(&text, "%" PRIu64 " peer %" PRIu64 ": ", store, peer);
    liveness_describe(network_liveness(script->network, store), peer, &text);
    print(script, network_now_ms(script->network), memory);
}

enum verb {
    VERB_NODES,
    VERB_FRAMES,
    VERB_APPEND,
    VERB_SUPPORTED,
    VERB_CUT,
    VERB_PARTITION,
    VERB_HEAL,
    VERB_CRASH,
    VERB_RESTART,
    VERB_PAUSE,
    VERB_ADVANCE,
    VERB_DESCRIBE,
    VERB_COUNT,
};

/* The syntax of each command: the number of node arguments, and whether another argument
 * follows. */
static const struct {
    const char *name;
    size_t nodes;
    bool word;

    /* Set if the first node must be running. */
    bool alive;
} verbs[VERB_COUNT] = {
    [VERB_NODES] = {"nodes", 0, true, false},
    [VERB_FRAMES] = {"frames", 0, true, false},
    [VERB_APPEND] = {"append", 2, false, true},
    [VERB_SUPPORTED] = {"supported", 2, false, true},
    [VERB_CUT] = {"cut", 2, false, false},
    [VERB_PARTITION] = {"partition", 1, false, false},
    [VERB_HEAL] = {"heal", 0, false, false},
    [VERB_CRASH] = {"crash", 1, false, true},
    [VERB_RESTART] = {"restart", 1, false, false},
    [VERB_PAUSE] = {"pause", 1, true, true},
    [VERB_ADVANCE] = {"advance", 0, true, false},
    [VERB_DESCRIBE] = {"describe", 2, false, true},
};

/* Validates a command and parses its node arguments. Returns an error message, or NULL. */
static const char *parse_command(const struct liveness_script *script, char *const *words,
                                 size_t word_count, enum verb *out_verb, uint64_t *out_stores)
{
    size_t verb = 0;
    while (verb < VERB_COUNT && strcmp(verbs[verb].name, words[0]) != 0) {
        verb++;
    }
    if (verb == VERB_COUNT) {
        return "unknown command";
    }
    if (word_count != 1 + verbs[verb].nodes + verbs[verb].word) {
        return "wrong number of arguments";
    }
    if ((verb == VERB_NODES) != (script->mesh == NULL)) {
        return "the nodes command must come first and only once";
    }
    for (size_t i = 0; i < verbs[verb].nodes; i++) {
        if (!nk_text_parse_u64(nk_bytes_of_string(words[1 + i]), &out_stores[i]) ||
            out_stores[i] < 1 || out_stores[i] > script->node_count) {
            return "no such node";
        }
    }
    if (verbs[verb].alive && network_liveness(script->network, out_stores[0]) == NULL) {
        return "the node has crashed";
    }
    *out_verb = (enum verb)verb;
    return NULL;
}

static const char *execute_command(struct liveness_script *script, enum verb verb,
                                   const uint64_t *stores, const char *word)
{
    struct mesh *mesh = script->mesh;
    struct network *network = script->network;
    uint64_t number = 0;
    switch (verb) {
    case VERB_NODES:
        if (!nk_text_parse_u64(nk_bytes_of_string(word), &number) || number > NETWORK_STORES_MAX) {
            return "invalid number of nodes";
        }
        start_mesh(script, number);
        break;
    case VERB_FRAMES:
        network_trace_frames(network, strcmp(word, "on") == 0);
        break;
    case VERB_APPEND:
        mesh_append(mesh, stores[0], stores[1]);
        break;
    case VERB_SUPPORTED:
        show_support(script, stores[0], stores[1]);
        break;
    case VERB_CUT:
        network_cut(network, stores[0], stores[1]);
        break;
    case VERB_PARTITION:
        network_isolate(network, stores[0]);
        break;
    case VERB_HEAL:
        network_heal(network);
        break;
    case VERB_CRASH:
        mesh_crash(mesh, stores[0]);
        break;
    case VERB_RESTART:
        if (network_liveness(network, stores[0]) != NULL) {
            return "the node is already running";
        }
        network_start(network, stores[0]);
        break;
    case VERB_PAUSE:
    case VERB_ADVANCE:
        if (!script_parse_span(word, &number)) {
            return "invalid duration";
        }
        if (verb == VERB_PAUSE) {
            network_pause(network, stores[0], number);
        } else {
            mesh_advance(mesh, number);
        }
        break;
    case VERB_DESCRIBE:
        describe(script, stores[0], stores[1]);
        break;
    case VERB_COUNT:
        break;
    }
    return NULL;
}

static bool command(void *ctx, char *const *words, size_t word_count, struct nk_text *problem)
{
    struct liveness_script *script = ctx;
    enum verb verb = VERB_COUNT;
    uint64_t stores[2] = {0};
    const char *error = parse_command(script, words, word_count, &verb, stores);
    if (error == NULL) {
        error = execute_command(script, verb, stores, words[word_count - 1]);
    }
    if (error != NULL) {
        nk_text_printf(problem, "%s: %s", error, words[0]);
    }
    return error == NULL;
}

static void *open_script(struct nk_buf *out)
{
    struct liveness_script *script = nk_alloc_zero(1, sizeof *script);
    script->out = out;
    return script;
}

/* Fails if the mesh has recorded a violated invariant. */
static bool close_script(void *ctx, struct nk_text *problem)
{
    struct liveness_script *script = ctx;
    bool ok = true;
    if (script->mesh != NULL) {
        const char *violation = mesh_violation(script->mesh);
        if (violation != NULL) {
            nk_text_add(problem, violation);
            ok = false;
        }
        mesh_close(&script->mesh);
    }
    nk_free(script);
    return ok;
}

const struct script_language script_liveness = {
    .name = "liveness",
    .open = open_script,
    .command = command,
    .close = close_script,
};
