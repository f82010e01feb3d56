/* Runs seeds in parallel. Each job is a child process, so that a failed assertion kills only that
 * job, which is then restarted at its next seed. The jobs report their results through shared
 * memory. */

#include "tests/sim/runner.h"

#include <signal.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/table_hash.h"
#include "common/base/text.h"
#include "tests/sim/raft/directed.h"
#include "tests/sim/raft/run.h"
#include "tests/sim/cluster/data_api/run.h"
#include "tests/sim/cluster/operator/run.h"
#include "tests/sim/cluster/swarm/run.h"
#include "tests/sim/shardhost/tier2.h"
#include "tests/sim/cluster/slow_network.h"

#define JOBS_MAX             64

/* A seed that uses more CPU time than this is assumed to hang. The limit applies once for every
 * SEED_CPU_NODES nodes, or part thereof. */
#define SEED_CPU_SECONDS_MAX 120
#define SEED_CPU_NODES       10

/* A batch with at least this many seeds fails unless every event of its scenario has occurred. The
 * swarm scenario has its own limit. */
#define COVERAGE_SEEDS_MIN   40

struct job {
    /* The offset of the current seed from the first one. */
    uint64_t next;
    uint64_t seeds_run;
    uint64_t events;
    uint64_t failed;
    struct sim_coverage coverage;
};

struct results {
    struct job jobs[JOBS_MAX];

    /* The number of expected failures that have occurred. */
    uint64_t found;
};

/* These variables are global because the assertion handler and the signal handler need them. */
static uint64_t current_seed;
static struct results *current_results;
static const struct run_command *current_command;

/* ---- Failures ---- */

static void print_command(void)
{
    const struct run_command *command = current_command;
    (void)printf("replay: norikv-sim");
    if (command->tier != 3) {
        (void)printf(" --tier %llu", (unsigned long long)command->tier);
    }
    if (command->directed) {
        (void)printf(" --directed");
    }
    if (command->backups) {
        (void)printf(" --backups");
    }
    if (command->options.with_operator) {
        (void)printf(command->options.swarm ? " --swarm" : " --operator");
    }
    if (command->options.slow_network) {
        (void)printf(" --slow-network");
    }
    if (command->options.wrong_clock) {
        (void)printf(" --wrong-clock");
    }
    if (command->options.data_api) {
        (void)printf(" --data-api");
    }
    if (command->options.nodes != 0) {
        (void)printf(" --nodes %llu", (unsigned long long)command->options.nodes);
    }
    if (command->bug != NULL) {
        (void)printf(" --bug %s", command->bug);
    }
}

static void print_replay(uint64_t seed)
{
    print_command();
    (void)printf(" --seed %llu\n", (unsigned long long)seed);
    (void)fflush(stdout);
}

static bool is_expected(const struct run_command *command, const char *check)
{
    const char *at = command->expected;
    size_t size = strlen(check);
    while (at != NULL) {
        if (strncmp(at, check, size) == 0 && (at[size] == '\0' || at[size] == ',')) {
            return true;
        }
        at = strchr(at, ',');
        at += at != NULL;
    }
    return false;
}

static void record_failure(const char *check)
{
    if (is_expected(current_command, check)) {
        __atomic_fetch_add(&current_results->found, 1, __ATOMIC_RELAXED);
    }
}

_Noreturn void nk_assert_fail(const char *condition, const char *file, int line, const char *func)
{
    (void)printf("seed %llu: [assert] %s (%s:%d, %s)\n", (unsigned long long)current_seed,
                 condition, file, line, func);
    print_replay(current_seed);
    record_failure("assert");
    abort();
}

const struct nk_siphash_key *nk_table_hash_key(void)
{
    static const struct nk_siphash_key key = {{1, 2}};
    return &key;
}

static int cpu_limit_seconds(const struct run_command *command)
{
    uint64_t nodes = nk_max_u64(command->options.nodes, 1);
    return SEED_CPU_SECONDS_MAX * (int)((nodes + SEED_CPU_NODES - 1) / SEED_CPU_NODES);
}

static void handle_cpu_timeout(int)
{
    (void)printf("seed %llu: [availability] did not finish within %d seconds of CPU time\n",
                 (unsigned long long)current_seed, cpu_limit_seconds(current_command));
    print_replay(current_seed);
    abort();
}

/* ---- One seed ---- */

static void set_cpu_limit(int seconds)
{
    struct itimerval timer = {.it_value = {.tv_sec = seconds}};
    (void)setitimer(ITIMER_PROF, &timer, NULL);
}

static bool run_once(uint64_t seed, const struct run_command *command,
                     struct sim_coverage *coverage, uint64_t *out_hash, uint64_t *out_events)
{
    current_seed = seed;
    set_cpu_limit(cpu_limit_seconds(command));
    struct sim_result result;
    if (command->backups) {
        backups_run_seed(command->tier == 2 ? &backups_tier_2 : &backups_tier_3, seed,
                         command->options.trace, &result);
    } else if (command->directed) {
        directed_run_seed(seed, command->options.trace, &result);
    } else if (command->tier == 1) {
        tier1_run_seed(seed, command->options.trace, &result);
    } else if (command->tier == 2) {
        tier2_run_seed(seed, &command->options, &result);
    } else if (command->options.swarm) {
        swarm_run_seed(seed, &command->options, coverage, &result);
    } else if (command->options.with_operator) {
        scenario_run_seed(seed, &command->options, coverage, &result);
    } else if (command->options.data_api) {
        data_api_run_seed(seed, &command->options, coverage, &result);
    } else if (command->options.slow_network) {
        slow_network_run_seed(seed, &command->options, &result);
    } else {
        tier3_run_seed(seed, &command->options, &result);
    }
    if (result.check != NULL) {
        (void)printf("seed %llu: [%s] %s\n", (unsigned long long)seed, result.check,
                     result.failure);
        print_replay(seed);
        record_failure(result.check);
    }
    *out_hash = result.trace_hash;
    *out_events = result.events;
    set_cpu_limit(0);
    return result.check == NULL;
}

static bool run_seed(const struct run_command *command, uint64_t seed, struct job *job)
{
    uint64_t hash;
    uint64_t count;
    bool passed = run_once(seed, command, &job->coverage, &hash, &count);
    job->events += count;
    if (command->twice) {
        uint64_t second_hash;
        passed = run_once(seed, command, &job->coverage, &second_hash, &count) && passed;
        if (hash != second_hash) {
            (void)printf("seed %llu: nondeterministic: trace hashes %016llx and %016llx\n",
                         (unsigned long long)seed, (unsigned long long)hash,
                         (unsigned long long)second_hash);
            print_replay(seed);
            passed = false;
        }
    }
    if (command->count == 1 || command->print_hashes) {
        (void)printf("seed %llu: trace %016llx, %llu events\n", (unsigned long long)seed,
                     (unsigned long long)hash, (unsigned long long)count);
    }
    return passed;
}

/* ---- Batches ---- */

static bool should_continue(const struct run_command *command, const struct job *job)
{
    if (command->expected != NULL) {
        return __atomic_load_n(&current_results->found, __ATOMIC_RELAXED) == 0;
    }
    return command->keep_going || job->failed == 0;
}

/* Runs every `jobs`-th seed, starting at offset job->next. */
static void run_job(const struct run_command *command, struct job *job)
{
    while (job->next < command->count && should_continue(command, job)) {
        job->seeds_run++;
        job->failed += !run_seed(command, command->first + job->next, job);
        job->next += command->jobs;
    }
}

static pid_t start_job(const struct run_command *command, struct job *job)
{
    (void)fflush(stdout);
    pid_t pid = fork();
    if (pid == 0) {
        run_job(command, job);
        (void)fflush(stdout);
        _exit(0);
    }
    if (pid < 0) {
        perror("fork");
    }
    return pid;
}

/* Starts the jobs and waits for them. A job that crashes is restarted at its next seed. */
static bool run_jobs(const struct run_command *command)
{
    pid_t pids[JOBS_MAX];
    for (uint64_t i = 0; i < command->jobs; i++) {
        current_results->jobs[i].next = i;
        pids[i] = start_job(command, &current_results->jobs[i]);
        if (pids[i] < 0) {
            return false;
        }
    }
    int status;
    for (pid_t pid = wait(&status); pid > 0; pid = wait(&status)) {
        uint64_t i = 0;
        while (i < command->jobs && pids[i] != pid) {
            i++;
        }
        if (i == command->jobs || (WIFEXITED(status) && WEXITSTATUS(status) == 0)) {
            continue;
        }
        struct job *job = &current_results->jobs[i];
        (void)printf("seed %llu: killed by signal %d\n",
                     (unsigned long long)(command->first + job->next),
                     WIFSIGNALED(status) ? WTERMSIG(status) : 0);
        job->failed++;
        job->next += command->jobs;
        if (should_continue(command, job)) {
            pids[i] = start_job(command, job);
        }
    }
    return true;
}

/* Prints how often each of a scenario's `event_count` events occurred. Returns false if an event
 * never occurred in a batch of at least `seeds_min` seeds. */
static bool report_coverage(const struct run_command *command, uint64_t seeds_run,
                            uint64_t seeds_min, size_t event_count,
                            const char *(*name_of)(size_t event))
{
    bool required = seeds_run >= seeds_min && command->options.nodes == 0;
    bool covered = true;
    for (size_t event = 0; event < event_count; event++) {
        uint64_t total = 0;
        for (uint64_t i = 0; i < command->jobs; i++) {
            total += current_results->jobs[i].coverage.counts[event];
        }
        bool missing = required && total == 0;
        (void)printf("%8llu %s%s\n", (unsigned long long)total, name_of(event),
                     missing ? ": NEVER OCCURRED" : "");
        covered = covered && !missing;
    }
    return covered;
}

static int print_summary(const struct run_command *command)
{
    uint64_t seeds_run = 0;
    uint64_t events = 0;
    uint64_t failed = 0;
    for (uint64_t i = 0; i < command->jobs; i++) {
        seeds_run += current_results->jobs[i].seeds_run;
        events += current_results->jobs[i].events;
        failed += current_results->jobs[i].failed;
    }
    bool passed = command->expected == NULL ? failed == 0 : current_results->found > 0;
    if (command->options.swarm && command->expected == NULL) {
        passed = report_coverage(command, seeds_run, SWARM_COVERAGE_SEEDS_MIN, swarm_event_count(),
                                 swarm_event_name) &&
                 passed;
    } else if (command->options.with_operator && command->expected == NULL) {
        passed = report_coverage(command, seeds_run, COVERAGE_SEEDS_MIN, ACTION_COUNT,
                                 scenario_action_name) &&
                 passed;
    } else if (command->options.data_api && command->expected == NULL) {
        passed = report_coverage(command, seeds_run, COVERAGE_SEEDS_MIN, data_api_event_count(),
                                 data_api_event_name) &&
                 passed;
    }
    const char *verdict = command->expected == NULL ? (passed ? "PASSED" : "FAILED")
                          : passed                  ? "DETECTED"
                                                    : "NOT DETECTED";
    (void)printf("%s: ran %llu seeds in the range %llu to %llu, %llu failed, %llu events\n",
                 verdict, (unsigned long long)seeds_run, (unsigned long long)command->first,
                 (unsigned long long)(command->first + command->count - 1),
                 (unsigned long long)failed, (unsigned long long)events);
    return passed ? 0 : 1;
}

int run_seeds(const struct run_command *command)
{
    if (command->jobs > JOBS_MAX) {
        (void)fprintf(stderr, "norikv-sim: --jobs must be at most %d\n", JOBS_MAX);
        return 2;
    }
    current_command = command;
    print_command();
    (void)printf(" --first %llu --seeds %llu\n", (unsigned long long)command->first,
                 (unsigned long long)command->count);
    current_results = mmap(NULL, sizeof *current_results, PROT_READ | PROT_WRITE,
                           MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (current_results == MAP_FAILED) {
        perror("mmap");
        return 2;
    }
    (void)signal(SIGPROF, handle_cpu_timeout);
    if (command->count == 1 && command->expected == NULL) {
        /* A single seed runs without forking, which makes debugging easier. */
        run_job(command, &current_results->jobs[0]);
    } else if (!run_jobs(command)) {
        return 2;
    }
    int status = print_summary(command);
    (void)munmap(current_results, sizeof *current_results);
    return status;
}

int run_seeds_file(const struct run_command *command)
{
    current_command = command;
    FILE *file = fopen(command->seeds_file, "r");
    if (file == NULL) {
        perror(command->seeds_file);
        return 2;
    }
    char line[512];
    int failed = 0;
    int seeds_run = 0;
    struct job job = {0};
    while (fgets(line, sizeof line, file) != NULL) {
        uint64_t seed;
        if (nk_text_parse_u64(nk_bytes_of(line, strcspn(line, " \t\n")), &seed)) {
            failed += !run_seed(command, seed, &job);
            seeds_run++;
        }
    }
    (void)fclose(file);
    (void)printf("%s: ran %d seeds from %s\n", failed == 0 ? "PASSED" : "FAILED", seeds_run,
                 command->seeds_file);
    return failed > 0 || seeds_run == 0;
}
