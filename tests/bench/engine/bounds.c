/* Measures the memory and latency bounds of the storage engine (see tests/bench/README.md). */

#include "tests/bench/engine/bounds.h"

#include <getopt.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "common/base/units.h"
#include "tests/bench/engine/process.h"

#define EXIT_BOUND_EXCEEDED 1
#define EXIT_USAGE          2

static const struct {
    const char *name;
    bool (*run)(const struct bounds_options *options);

    /* The default value of --mib. */
    uint64_t mib;
} workloads[] = {
    {"instances", bounds_instances, 4096},
    {"storm", bounds_storm, 8192},
    {"checkpoint", bounds_checkpoint, 2048},
};

static _Noreturn void usage(int code)
{
    (void)fprintf(code == 0 ? stdout : stderr,
                  "usage: bench_bounds instances|storm|checkpoint [--mib N] [--seconds 600]\n"
                  "  [--databases 1024] [--write-buffer-mb 256] [--cache-mb 256]\n"
                  "  [--directory DIR] [--seed 1]\n"
                  "  --mib        data to write (instances), initial store size (storm) or total\n"
                  "               table size (checkpoint)\n"
                  "  --seconds    duration of the storm workload\n"
                  "  --databases  number of databases in the instances workload\n"
                  "  --directory  parent of the temporary data directory (default: /tmp)\n"
                  "Prints a JSON object. The exit status is 1 if a bound is exceeded.\n");
    exit(code);
}

static void parse_options(struct bounds_options *options, int argc, char **argv)
{
    enum { MIB, SECONDS, DATABASES, WRITE_BUFFER, CACHE, DIRECTORY, SEED, HELP };
    static const struct option known[] = {
        {"mib", required_argument, NULL, MIB},
        {"seconds", required_argument, NULL, SECONDS},
        {"databases", required_argument, NULL, DATABASES},
        {"write-buffer-mb", required_argument, NULL, WRITE_BUFFER},
        {"cache-mb", required_argument, NULL, CACHE},
        {"directory", required_argument, NULL, DIRECTORY},
        {"seed", required_argument, NULL, SEED},
        {"help", no_argument, NULL, HELP},
        {0},
    };
    for (int option; (option = getopt_long(argc, argv, "", known, NULL)) != -1;) {
        switch (option) {
        case MIB:
            options->mib = bench_number(optarg);
            break;
        case SECONDS:
            options->seconds = bench_seconds(optarg);
            break;
        case DATABASES:
            options->databases = (size_t)bench_number(optarg);
            break;
        case WRITE_BUFFER:
            options->write_buffer_bytes = (size_t)(bench_number(optarg) * NK_MIB);
            break;
        case CACHE:
            options->cache_bytes = (size_t)(bench_number(optarg) * NK_MIB);
            break;
        case DIRECTORY:
            options->directory = optarg;
            break;
        case SEED:
            options->seed = bench_number(optarg);
            break;
        default:
            usage(option == HELP ? 0 : EXIT_USAGE);
        }
    }
    if (optind != argc - 1) {
        usage(EXIT_USAGE);
    }
}

int main(int argc, char **argv)
{
    struct bounds_options options = {
        .databases = 1024,
        .write_buffer_bytes = 256 * NK_MIB,
        .cache_bytes = 256 * NK_MIB,
        .seconds = 600,
        .seed = 1,
    };
    parse_options(&options, argc, argv);
    size_t which = 0;
    while (which < NK_COUNT_OF(workloads) && strcmp(workloads[which].name, argv[optind]) != 0) {
        which++;
    }
    if (which == NK_COUNT_OF(workloads)) {
        usage(EXIT_USAGE);
    }
    options.mib = options.mib != 0 ? options.mib : workloads[which].mib;
    char directory[1024];
    int size = snprintf(directory, sizeof directory, "%s/norikv-bounds-XXXXXX",
                        options.directory != NULL ? options.directory : "/tmp");
    if (size < 0 || (size_t)size >= sizeof directory || mkdtemp(directory) == NULL) {
        bench_fail("cannot create %s", directory);
    }
    options.directory = directory;
    bool passed = workloads[which].run(&options);
    process_remove(directory);
    return passed ? 0 : EXIT_BOUND_EXCEEDED;
}
