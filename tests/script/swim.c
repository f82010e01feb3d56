/* The commands of swim scripts, on the network of tests/unit/swim/lan.h: 1 ms one way.  Places are
 * machines with the addresses 10.0.0.1, 10.0.0.2 and so on; their numbers begin at 1.
 *
 *     lan seed=7 [probes]   the network; with `probes` also pings, requests for them and acks
 *     seeds N...            where processes that start from now on look for others
 *     start N [NAME]        a process at this place, named nN unless given
 *     kill N
 *     pause N, resume N     SIGSTOP and SIGCONT
 *     partition N...        these places reach each other, and no other one
 *     heal
 *     cluster N C           the data of place N belongs to cluster C from the next tick on
 *     clock-back            the next process to start has a lower incarnation than all before
 *     advance TIME          5s, 40ms
 *     show N                whom it knows
 */

#include <stdio.h>

#include "common/base/alloc.h"
#include "tests/unit/swim/lan.h"

#include "script.h"

#define PLACES_MAX ((size_t)9)

struct swim_script {
    struct nk_buf *out;
    struct lan *lan; /* NULL before the command */
    size_t seeds[PLACES_MAX];
    size_t seed_count;
};

static void trace(void *ctx, uint64_t now_ms, const char *text)
{
    struct swim_script *script = ctx;
    char line[300];
    (void)snprintf(line, sizeof line, "%6llu %s\n", (unsigned long long)now_ms, text);
    nk_buf_append_string(script->out, line);
}

static bool refuse(struct nk_text *problem, const char *what, const char *word)
{
    nk_text_add(problem, what);
    nk_text_add(problem, word);
    return false;
}

static bool begin(struct swim_script *script, char *const *words, size_t word_count,
                  struct nk_text *problem)
{
    struct lan_options options = {
        .delay_ms_min = 1, .delay_ms_max = 1, .trace = trace, .trace_ctx = script};
    for (size_t i = 1; i < word_count; i++) {
        if (script_parse_option(words[i], "seed=", &options.seed)) {
            continue;
        }
        if (strcmp(words[i], "probes") != 0) {
            return refuse(problem, "no such option: ", words[i]);
        }
        options.trace_probes = true;
    }
    if (script->lan != NULL) {
        return refuse(problem, "one network is enough for a script", "");
    }
    script->lan = lan_open(&options);
    return true;
}

static bool parse_places(char *const *words, size_t count, size_t *out_places,
                         struct nk_text *problem)
{
    for (size_t i = 0; i < count; i++) {
        uint64_t place;
        if (!nk_text_parse_u64(nk_bytes_of_string(words[i]), &place) || place < 1 ||
            place > PLACES_MAX) {
            return refuse(problem, "no such place: ", words[i]);
        }
        out_places[i] = place - 1;
    }
    return true;
}

static void start(struct swim_script *script, size_t place, const char *name)
{
    char own_name[8];
    (void)snprintf(own_name, sizeof own_name, "n%zu", place + 1);
    lan_start(script->lan, place, name != NULL ? name : own_name, script->seeds,
              script->seed_count);
}

static void partition(struct swim_script *script, const size_t *places, size_t count)
{
    for (size_t i = 0; i < PLACES_MAX; i++) {
        lan_set_side(script->lan, i, 0);
    }
    for (size_t i = 0; i < count; i++) {
        lan_set_side(script->lan, places[i], 1);
    }
}

static void show(struct swim_script *script, size_t place)
{
    static const char *const states[] = {
        [SWIM_STATE_ALIVE] = "", [SWIM_STATE_SUSPECT] = "?", [SWIM_STATE_FAILED] = "!"};
    const struct swim *swim = lan_swim(script->lan, place);
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_u64(&text, place + 1);
    nk_text_add(&text, " knows");
    for (size_t i = 0; i < swim_member_count(swim); i++) {
        const struct swim_member *member = swim_member_at(swim, i);
        nk_text_add(&text, " ");
        nk_text_add(&text, member->node_id);
        nk_text_add(&text, states[member->state]);
    }
    if (swim_foreign(swim) != NULL) {
        nk_text_add(&text, "; rejects ");
        nk_text_add(&text, swim_foreign(swim)->node_id);
    }
    if (swim_conflict(swim) != NULL) {
        nk_text_add(&text, "; node ID conflict with ");
        nk_endpoint_add(&text, &swim_conflict(swim)->address);
    }
    trace(script, lan_now_ms(script->lan), memory);
}

static bool command(void *ctx, char *const *words, size_t word_count, struct nk_text *problem)
{
    struct swim_script *script = ctx;
    const char *verb = words[0];
    if (strcmp(verb, "lan") == 0) {
        return begin(script, words, word_count, problem);
    }
    if (script->lan == NULL) {
        return refuse(problem, "there is no network for ", verb);
    }
    if (strcmp(verb, "advance") == 0 && word_count == 2) {
        uint64_t span_ms;
        if (!script_parse_span(words[1], &span_ms)) {
            return refuse(problem, "no span of time: ", words[1]);
        }
        lan_advance(script->lan, span_ms);
        return true;
    }
    bool joins = strcmp(verb, "cluster") == 0 && word_count == 3;
    bool named = joins || (strcmp(verb, "start") == 0 && word_count == 3);
    size_t places[PLACES_MAX + 1] = {0};
    size_t count = word_count - 1 - named;
    if (count > PLACES_MAX || !parse_places(words + 1, count, places, problem)) {
        return refuse(problem, problem->size > 0 ? "" : "too many places", "");
    }
    bool runs = lan_is_running(script->lan, places[0]);
    if (strcmp(verb, "seeds") == 0) {
        memcpy(script->seeds, places, sizeof script->seeds);
        script->seed_count = count;
    } else if (strcmp(verb, "partition") == 0 && count > 0) {
        partition(script, places, count);
    } else if (strcmp(verb, "heal") == 0 && count == 0) {
        partition(script, NULL, 0);
    } else if (strcmp(verb, "clock-back") == 0 && count == 0) {
        lan_rewind_clock(script->lan);
    } else if (strcmp(verb, "start") == 0 && count == 1 && !runs) {
        start(script, places[0], named ? words[2] : NULL);
    } else if (strcmp(verb, "kill") == 0 && count == 1 && runs) {
        lan_kill(script->lan, places[0]);
    } else if (strcmp(verb, "pause") == 0 && count == 1 && runs) {
        lan_pause(script->lan, places[0]);
    } else if (strcmp(verb, "resume") == 0 && count == 1 && runs) {
        lan_resume(script->lan, places[0]);
    } else if (joins && runs) {
        lan_set_cluster(script->lan, places[0], (uint64_t)words[2][0]);
    } else if (strcmp(verb, "show") == 0 && count == 1 && runs) {
        show(script, places[0]);
    } else {
        return refuse(problem, "no such command, or not now: ", verb);
    }
    return true;
}

static void *open_script(struct nk_buf *out)
{
    struct swim_script *script = nk_alloc_zero(1, sizeof *script);
    script->out = out;
    return script;
}

static bool close_script(void *ctx, struct nk_text *problem)
{
    struct swim_script *script = ctx;
    (void)problem;
    if (script->lan != NULL) {
        lan_close(&script->lan);
    }
    nk_free(script);
    return true;
}

const struct script_language script_swim = {
    .name = "swim",
    .open = open_script,
    .command = command,
    .close = close_script,
};
