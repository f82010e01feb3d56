/* Finds the memory that is available to this process, and returns unused memory to the kernel. See
 * cgroups(7) and proc(5) for the file formats. */

#include "env_posix.h"

#include <malloc.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "common/base/limits.h"
#include "common/base/units.h"

/* This fraction of the machine's memory is left to the operating system. */
#define SYSTEM_DIVISOR      8
#define PATH_BYTES          (4 * NK_PATH_BYTES_MAX)

/* The heap is trimmed again when it has grown by this fraction of the budget. */
#define TRIM_STEP_DIVISOR   16

/* A process gains at most about one page of 4 KiB per microsecond, the time of a page fault. */
#define GROWTH_BYTES_PER_US (4 * NK_KIB)

/* Returns the number that follows `prefix` at the start of a line of the file `directory`/`name`.
 * Returns UINT64_MAX if there is no such file or number, which includes the value "max". */
static uint64_t read_number(const char *directory, const char *name, const char *prefix)
{
    char line[PATH_BYTES];
    int size = snprintf(line, sizeof line, "%s/%s", directory, name);
    FILE *file = size > 0 && (size_t)size < sizeof line ? fopen(line, "re") : NULL;
    if (file == NULL) {
        return UINT64_MAX;
    }
    uint64_t number = UINT64_MAX;
    while (fgets(line, sizeof line, file) != NULL) {
        if (strncmp(line, prefix, strlen(prefix)) == 0) {
            char *end;
            uint64_t value = strtoull(line + strlen(prefix), &end, 10);
            number = end > line + strlen(prefix) ? value : UINT64_MAX;
            break;
        }
    }
    (void)fclose(file);
    return number;
}

/* Returns the lowest limit of the cgroup `path` and, if `inherited` is set, of its ancestors. A
 * container without a cgroup namespace sees its path on the host, although its own cgroup is
 * mounted as the root. Missing directories are therefore skipped. */
static uint64_t lowest_limit(const char *root, const char *mount, const char *path, bool inherited)
{
    char directory[PATH_BYTES];
    int size = snprintf(directory, sizeof directory, "%s%s%s", root, mount, path);
    if (size < 0 || (size_t)size >= sizeof directory) {
        return UINT64_MAX;
    }
    uint64_t limit = UINT64_MAX;
    for (;;) {
        limit = nk_min_u64(limit, read_number(directory, "memory.max", ""));
        limit = nk_min_u64(limit, read_number(directory, "memory.high", ""));
        limit = nk_min_u64(limit, read_number(directory, "memory.limit_in_bytes", ""));
        if (!inherited && access(directory, F_OK) == 0) {
            return limit;
        }

        /* In cgroup v1, this value also covers the ancestors that a container cannot see. */
        limit =
            nk_min_u64(limit, read_number(directory, "memory.stat", "hierarchical_memory_limit "));
        char *slash = strrchr(directory + strlen(root) + strlen(mount), '/');
        if (slash == NULL) {
            return limit;
        }
        *slash = '\0';
    }
}

uint64_t env_posix_cgroup_memory_limit(const char *root, bool inherited)
{
    char line[PATH_BYTES];
    (void)snprintf(line, sizeof line, "%s/proc/self/cgroup", root);
    FILE *file = fopen(line, "re");
    if (file == NULL) {
        return UINT64_MAX;
    }
    uint64_t limit = UINT64_MAX;
    while (fgets(line, sizeof line, file) != NULL) {
        line[strcspn(line, "\n")] = '\0';
        const char *controllers = strchr(line, ':');
        const char *path = controllers != NULL ? strchr(controllers + 1, ':') : NULL;
        if (path == NULL) {
            continue;
        }
        if (path == controllers + 1) {
            limit = nk_min_u64(limit, lowest_limit(root, "/sys/fs/cgroup", path + 1, inherited));
        } else if (memmem(controllers, (size_t)(path - controllers), "memory", 6) != NULL) {
            limit =
                nk_min_u64(limit, lowest_limit(root, "/sys/fs/cgroup/memory", path + 1, inherited));
        }
    }
    (void)fclose(file);
    return limit;
}

/* Returns the size of the machine's memory, or 0 if it is unknown. */
static uint64_t machine_memory(void)
{
    long pages = sysconf(_SC_PHYS_PAGES);
    return pages > 0 ? (uint64_t)pages * (uint64_t)sysconf(_SC_PAGESIZE) : 0;
}

uint64_t env_posix_available_memory(void)
{
    uint64_t machine_bytes = machine_memory();
    uint64_t bytes = env_posix_cgroup_memory_limit("", true);
    if (machine_bytes > 0) {
        bytes = nk_min_u64(bytes, machine_bytes - machine_bytes / SYSTEM_DIVISOR);
    }
    return bytes != UINT64_MAX ? bytes : 0;
}

bool env_posix_has_memory_limit(void)
{
    return env_posix_cgroup_memory_limit("", false) < machine_memory();
}

/* Returns the resident anonymous memory, or 0 if it cannot be read. */
static uint64_t anonymous_bytes(void)
{
    uint64_t kib = read_number("/proc/self", "status", "RssAnon:");
    return kib != UINT64_MAX ? kib * NK_KIB : 0;
}

void env_posix_trim_heap(struct env_posix_trimmer *trimmer, uint64_t budget_bytes, uint64_t now_us)
{
    if (now_us < trimmer->due_us) {
        return;
    }
    uint64_t step_bytes = budget_bytes / TRIM_STEP_DIVISOR;
    uint64_t bytes = anonymous_bytes();
    if (bytes > nk_max_u64(budget_bytes, trimmer->trimmed_bytes + step_bytes)) {
        (void)malloc_trim(0);
        bytes = trimmer->trimmed_bytes = anonymous_bytes();
    }
    trimmer->trimmed_bytes = nk_min_u64(trimmer->trimmed_bytes, bytes);
    uint64_t spare_bytes = budget_bytes - nk_min_u64(budget_bytes, bytes);
    trimmer->due_us = now_us + (spare_bytes + step_bytes) / GROWTH_BYTES_PER_US;
}
