#include "scheduling.h"

#include <dirent.h>
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

#include "common/base/units.h"

/* The load is sustained if a period contains at least EVENTS_MIN events, and at least
 * LOADED_ITERATIONS_MIN iterations with more than one event. */
#define PERIOD_US             NK_US_PER_SEC
#define EVENTS_MIN            250
#define LOADED_ITERATIONS_MIN 25

/* Lists the threads in /proc, because ZeroMQ and gRPC do not expose their threads. A thread that is
 * created later inherits the policy. */
static void set_policy_of_all_threads(int policy)
{
    DIR *threads = opendir("/proc/self/task");
    if (threads == NULL) {
        return;
    }
    const struct dirent *entry;
    while ((entry = readdir(threads)) != NULL) {
        pid_t thread = (pid_t)strtol(entry->d_name, NULL, 10);

        /* The check fails if /proc belongs to another PID namespace. */
        if (thread > 0 && tgkill(getpid(), thread, 0) == 0) {
            (void)sched_setscheduler(thread, policy, &(struct sched_param){0});
        }
    }
    (void)closedir(threads);
}

void scheduling_init(struct scheduling *scheduling)
{
    *scheduling = (struct scheduling){.enabled = sched_getscheduler(0) == SCHED_OTHER};
}

void scheduling_update(struct scheduling *scheduling, size_t event_count, uint64_t now_us)
{
    scheduling->event_count += event_count;
    scheduling->loaded_iteration_count += event_count > 1;
    bool sustained = scheduling->event_count >= EVENTS_MIN &&
                     scheduling->loaded_iteration_count >= LOADED_ITERATIONS_MIN;
    if (!sustained && now_us < scheduling->period_end_us) {
        return;
    }
    if (scheduling->enabled && sustained != scheduling->batching) {
        scheduling->batching = sustained;
        set_policy_of_all_threads(sustained ? SCHED_BATCH : SCHED_OTHER);
    }
    scheduling->period_end_us = now_us + PERIOD_US;
    scheduling->event_count = 0;
    scheduling->loaded_iteration_count = 0;
}
