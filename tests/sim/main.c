/* Parses the command line of norikv-sim. */

#include <stdlib.h>

#include "common/base/injected_bug.h"
#include "common/base/text.h"
#include "tests/sim/runner.h"

static const char usage[] =
    "Usage: norikv-sim [OPTION]...\n"
    "Run NoriKV on simulated clocks, networks and disks, and check the results.\n"
    "\n"
    "  --tier N         run Raft groups (1), shardhosts (2) or clusters (3, the default)\n"
    "  --directed       run hand-written partition scenarios (tier 1)\n"
    "  --backups        create backups and restore one into a new cluster (tiers 2 and 3)\n"
    "  --operator       stop, wipe, replace and add nodes, relying on ok-to-stop (tier 3)\n"
    "  --swarm          combine backups, restores, recoveries, moves and divergence (tier 3)\n"
    "  --slow-network   use high-latency or low-bandwidth links as the only fault (tier 3)\n"
    "  --wrong-clock    give one of three nodes an incorrect wall clock (tier 3)\n"
    "  --data-api       run transactions, batches, scans, watches and locks under faults (tier 3)\n"
    "  --seeds N        run N seeds (default 100)\n"
    "  --first N        start at seed N (default 1)\n"
    "  --seed N         run only seed N\n"
    "  --seeds-file F   run the seeds in file F, which has one seed at the start of each line\n"
    "  --jobs N         run N processes in parallel (default 1)\n"
    "  --twice          run each seed twice and compare the traces\n"
    "  --hashes         print the trace hash of every seed\n"
    "  --keep-going     continue after a failure\n"
    "  --bug NAME       enable an injected bug (requires a build with NK_INJECT_BUGS)\n"
    "  --expect-failure CHECK[,CHECK]...\n"
    "                   exit with status 0 only if one of these checks fails\n"
    "  --nodes N        use N nodes, from 1 to 5, or up to 60 with --swarm (default: random)\n"
    "  --run-ms N       inject faults for N simulated ms (default 6000, or 15000 with\n"
    "                   --operator, --swarm or --wrong-clock)\n"
    "  --recovery-ms N  allow N simulated ms for recovery (default 15000)\n"
    "  --trace          print every event\n"
    "\n"
    "Exit status: 0 on success; 1 if a seed fails or the expected failure does not occur;\n"
    "2 on a usage error.\n"
    "\n"
    "Examples:\n"
    "  norikv-sim --tier 2 --seeds 300 --jobs 2 --keep-going\n"
    "  norikv-sim --seed 233 --trace\n";

static bool parse_number_option(int argc, char **argv, int *index, const char *name,
                                uint64_t *out_number)
{
    if (strcmp(argv[*index], name) != 0) {
        return false;
    }
    if (*index + 1 >= argc ||
        !nk_text_parse_u64(nk_bytes_of_string(argv[*index + 1]), out_number)) {
        (void)fprintf(stderr, "norikv-sim: %s requires a number\n", name);
        exit(2);
    }
    (*index)++;
    return true;
}

static bool parse_text_option(int argc, char **argv, int *index, const char *name,
                              const char **out_text)
{
    if (strcmp(argv[*index], name) != 0) {
        return false;
    }
    if (*index + 1 >= argc) {
        (void)fprintf(stderr, "norikv-sim: %s requires a value\n", name);
        exit(2);
    }
    (*index)++;
    *out_text = argv[*index];
    return true;
}

static bool parse_boolean_option(const char *argument, const char *name, bool *out_value)
{
    bool matches = strcmp(argument, name) == 0;
    *out_value = *out_value || matches;
    return matches;
}

static bool enable_bug(const char *bug)
{
#ifdef NK_INJECT_BUGS
    return nk_inject_bug(bug);
#else
    (void)bug;
    return false;
#endif
}

int main(int argc, char **argv)
{
    struct run_command command = {
        .tier = 3, .first = 1, .count = 100, .jobs = 1, .options = {.recovery_ms = 15000}};
    bool help = false;
    for (int i = 1; i < argc; i++) {
        if (parse_number_option(argc, argv, &i, "--seed", &command.first)) {
            command.count = 1;
        } else if (!parse_number_option(argc, argv, &i, "--seeds", &command.count) &&
                   !parse_number_option(argc, argv, &i, "--first", &command.first) &&
                   !parse_number_option(argc, argv, &i, "--jobs", &command.jobs) &&
                   !parse_number_option(argc, argv, &i, "--tier", &command.tier) &&
                   !parse_number_option(argc, argv, &i, "--run-ms", &command.options.run_ms) &&
                   !parse_number_option(argc, argv, &i, "--recovery-ms",
                                        &command.options.recovery_ms) &&
                   !parse_number_option(argc, argv, &i, "--nodes", &command.options.nodes) &&
                   !parse_text_option(argc, argv, &i, "--seeds-file", &command.seeds_file) &&
                   !parse_text_option(argc, argv, &i, "--expect-failure", &command.expected) &&
                   !parse_text_option(argc, argv, &i, "--bug", &command.bug) &&
                   !parse_boolean_option(argv[i], "--backups", &command.backups) &&
                   !parse_boolean_option(argv[i], "--operator", &command.options.with_operator) &&
                   !parse_boolean_option(argv[i], "--slow-network",
                                         &command.options.slow_network) &&
                   !parse_boolean_option(argv[i], "--wrong-clock", &command.options.wrong_clock) &&
                   !parse_boolean_option(argv[i], "--data-api", &command.options.data_api) &&
                   !parse_boolean_option(argv[i], "--swarm", &command.options.swarm) &&
                   !parse_boolean_option(argv[i], "--directed", &command.directed) &&
                   !parse_boolean_option(argv[i], "--twice", &command.twice) &&
                   !parse_boolean_option(argv[i], "--hashes", &command.print_hashes) &&
                   !parse_boolean_option(argv[i], "--keep-going", &command.keep_going) &&
                   !parse_boolean_option(argv[i], "--trace", &command.options.trace) &&
                   !parse_boolean_option(argv[i], "--help", &help)) {
            (void)fprintf(stderr, "norikv-sim: unknown option %s\n%s", argv[i], usage);
            return 2;
        }
    }
    if (help) {
        (void)fputs(usage, stdout);
        return 0;
    }
    if (command.count == 0 || command.jobs == 0) {
        (void)fprintf(stderr, "norikv-sim: --seeds and --jobs must be at least 1\n");
        return 2;
    }
    if (command.tier < 1 || command.tier > 3) {
        (void)fprintf(stderr, "norikv-sim: --tier must be 1, 2 or 3\n");
        return 2;
    }
    if (command.directed && command.tier != 1) {
        (void)fprintf(stderr, "norikv-sim: --directed requires tier 1\n");
        return 2;
    }
    if (command.backups && (command.tier == 1 || command.options.nodes != 0)) {
        (void)fprintf(
            stderr,
            "norikv-sim: --backups requires tier 2 or 3 and cannot be combined with --nodes\n");
        return 2;
    }
    command.options.with_operator |= command.options.swarm;
    if (command.options.with_operator && (command.tier != 3 || command.backups)) {
        (void)fprintf(stderr,
                      "norikv-sim: --operator and --swarm require tier 3 and cannot be combined "
                      "with --backups\n");
        return 2;
    }
    if (command.options.slow_network &&
        (command.tier != 3 || command.backups || command.options.with_operator ||
         command.options.nodes != 0)) {
        (void)fprintf(
            stderr,
            "norikv-sim: --slow-network requires tier 3 and cannot be combined with --backups, "
            "--operator and --nodes\n");
        return 2;
    }
    if (command.options.wrong_clock &&
        (command.tier != 3 || command.backups || command.options.with_operator ||
         command.options.slow_network || command.options.nodes != 0)) {
        (void)fprintf(
            stderr,
            "norikv-sim: --wrong-clock requires tier 3 and cannot be combined with --backups, "
            "--operator, --slow-network and --nodes\n");
        return 2;
    }
    if (command.options.data_api &&
        (command.tier != 3 || command.backups || command.options.with_operator ||
         command.options.slow_network || command.options.wrong_clock)) {
        (void)fprintf(stderr, "norikv-sim: --data-api requires tier 3 and cannot be combined with "
                              "another scenario\n");
        return 2;
    }
    if (command.options.run_ms == 0) {
        command.options.run_ms =
            command.options.with_operator || command.options.wrong_clock ? 15000 : 6000;
    }
    unsigned nodes_max = command.options.swarm ? SIM_SWARM_NODES_MAX : SIM_INITIAL_NODES_MAX;
    if (command.options.nodes > nodes_max) {
        (void)fprintf(stderr, "norikv-sim: --nodes must be at most %u\n", nodes_max);
        return 2;
    }
    if (command.bug != NULL && !enable_bug(command.bug)) {
        (void)fprintf(stderr,
                      "norikv-sim: cannot enable bug %s: the name is unknown or the build lacks "
                      "NK_INJECT_BUGS\n",
                      command.bug);
        return 2;
    }
    return command.seeds_file != NULL ? run_seeds_file(&command) : run_seeds(&command);
}
