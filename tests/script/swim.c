/* The commands of SWIM scripts. They run on the network of tests/unit/gossip/swim/lan.h, with a
 * one-way delay of 1 ms. Hosts are numbered from 1, and host N has the address 10.0.0.N.
 *
 *   lan seed=7 [probes]  Create the network. With `probes`, also trace pings, ping-reqs and acks.
 *   seeds N...           Set the seeds of the processes that start later.
 *   start N [NAME]       Start a process on host N. The default node ID is nN.
 *   kill N               Kill the process.
 *   pause N, resume N    Suspend or resume the process.
 *   partition N...       Separate these hosts from all others.
 *   heal                 Undo the partition.
 *   cluster N C          Assign host N to cluster C.
 *   clock-back           Give the next process a lower incarnation than all earlier processes.
 *   advance TIME         Advance the time, for example by 5s or 40ms.
 *   show N               Print the member list of host N.
 */

#include <stdio.h>

#include "common/base/alloc.h"
#include "tests/unit/gossip/swim/lan.h"

#include "script.h"

#define HOSTS_MAX ((size_t)9)

struct swim_script {
    struct nk_buf *out;

    /* The network is NULL until the `lan` command. */
    struct lan *lan;
    size_t seeds[HOSTS_MAX];
    size_t seed_count;
};

static void trace(void *ctx, uint64_t now_ms, const char *text)
{
    struct swim_script *script = ctx;
    char line[300];
    (void)snprintf(line, sizeof line, "%6llu %s\n", (unsigned long long)now_ms, text);
    nk_buf_append_string(script->out, line);
}

static bool report_error(struct nk_text *problem, const char *what, const char *word)
{
    nk_text_add(problem, what);
    nk_text_add(problem, word);
    return false;
}

static bool open_network(struct swim_script *script, char *const *words, size_t word_count,
                         struct nk_text *problem)
{
    struct lan_options options = {
        .delay_ms_min = 1, .delay_ms_max = 1, .trace = trace, .trace_ctx = script};
    for (size_t i = 1; i < word_count; i++) {
        if (script_parse_option(words[i], "seed=", &options.seed)) {
            continue;
        }
        if (strcmp(words[i], "probes") != 0) {
            return report_error(problem, "unknown option: ", words[i]);
        }
        options.trace_probes = true;
    }
    if (script->lan != NULL) {
        return report_error(problem, "the network was already created", "");
    }
    script->lan = lan_open(&options);
    return true;
}

static bool parse_hosts(char *const *words, size_t count, size_t *out_hosts,
                        struct nk_text *problem)
{
    for (size_t i = 0; i < count; i++) {
        uint64_t host;
        if (!nk_text_parse_u64(nk_bytes_of_string(words[i]), &host) || host < 1 ||
            host > HOSTS_MAX) {
            return report_error(problem, "no such host: ", words[i]);
        }
        out_hosts[i] = host - 1;
    }
    return true;
}

static void start_process(struct swim_script *script, size_t host, const char *name)
{
    char default_name[8];
    (void)snprintf(default_name, sizeof default_name, "n%zu", host + 1);
    lan_start(script->lan, host, name != NULL ? name : default_name, script->seeds,
              script->seed_count);
}

static void partition(struct swim_script *script, const size_t *hosts, size_t count)
{
    for (size_t i = 0; i < HOSTS_MAX; i++) {
        lan_set_side(script->lan, i, 0);
    }
    for (size_t i = 0; i < count; i++) {
        lan_set_side(script->lan, hosts[i], 1);
    }
}

static void print_members(struct swim_script *script, size_t host)
{
    static const char *const states[] = {
        [SWIM_STATE_ALIVE] = "", [SWIM_STATE_SUSPECT] = "?", [SWIM_STATE_FAILED] = "!"};
    const struct swim *swim = lan_swim(script->lan, host);
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_u64(&text, host + 1);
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

static bool execute_command(void *ctx, char *const *words, size_t word_count,
                            struct nk_text *problem)
{
    struct swim_script *script = ctx;
    const char *verb = words[0];
    if (strcmp(verb, "lan") == 0) {
        return open_network(script, words, word_count, problem);
    }
    if (script->lan == NULL) {
        return report_error(problem, "the lan command must precede ", verb);
    }
    if (strcmp(verb, "advance") == 0 && word_count == 2) {
        uint64_t span_ms;
        if (!script_parse_span(words[1], &span_ms)) {
            return report_error(problem, "invalid duration: ", words[1]);
        }
        lan_advance(script->lan, span_ms);
        return true;
    }
    bool joins = strcmp(verb, "cluster") == 0 && word_count == 3;
    bool named = joins || (strcmp(verb, "start") == 0 && word_count == 3);
    size_t hosts[HOSTS_MAX + 1] = {0};
    size_t count = word_count - 1 - named;
    if (count > HOSTS_MAX || !parse_hosts(words + 1, count, hosts, problem)) {
        return report_error(problem, problem->size > 0 ? "" : "too many hosts", "");
    }
    bool running = lan_is_running(script->lan, hosts[0]);
    if (strcmp(verb, "seeds") == 0) {
        memcpy(script->seeds, hosts, sizeof script->seeds);
        script->seed_count = count;
    } else if (strcmp(verb, "partition") == 0 && count > 0) {
        partition(script, hosts, count);
    } else if (strcmp(verb, "heal") == 0 && count == 0) {
        partition(script, NULL, 0);
    } else if (strcmp(verb, "clock-back") == 0 && count == 0) {
        lan_rewind_clock(script->lan);
    } else if (strcmp(verb, "start") == 0 && count == 1 && !running) {
        start_process(script, hosts[0], named ? words[2] : NULL);
    } else if (strcmp(verb, "kill") == 0 && count == 1 && running) {
        lan_kill(script->lan, hosts[0]);
    } else if (strcmp(verb, "pause") == 0 && count == 1 && running) {
        lan_pause(script->lan, hosts[0]);
    } else if (strcmp(verb, "resume") == 0 && count == 1 && running) {
        lan_resume(script->lan, hosts[0]);
    } else if (joins && running) {
        lan_set_cluster(script->lan, hosts[0], (uint64_t)words[2][0]);
    } else if (strcmp(verb, "show") == 0 && count == 1 && running) {
        print_members(script, hosts[0]);
    } else {
        return report_error(problem,
                            "unknown command, or not allowed in the current state: ", verb);
    }
    return true;
}

static void *open_script(struct nk_buf *out)
{
    struct swim_script *script = nk_alloc_zero(1, sizeof *script);
    script->out = out;
    return script;
}

static bool close_script(void *ctx, struct nk_text *)
{
    struct swim_script *script = ctx;
    if (script->lan != NULL) {
        lan_close(&script->lan);
    }
    nk_free(script);
    return true;
}

const struct script_language script_swim = {
    .name = "swim",
    .open = open_script,
    .command = execute_command,
    .close = close_script,
};
