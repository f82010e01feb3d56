/* Tests the detection of the cgroup's memory limit on copies of /proc and /sys, and the trimming of
 * the heap. */

#include <criterion/criterion.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "common/base/units.h"
#include "temp_dir.h"

static struct temp_dir dir;

static void set_up(void)
{
    temp_dir_open(&dir);
}

static void tear_down(void)
{
    temp_dir_close(&dir);
}

TestSuite(env_posix_memory, .init = set_up, .fini = tear_down, .timeout = 10);

static void write_file(const char *name, const char *text)
{
    char path[256];
    (void)snprintf(path, sizeof path, "%s/%s", dir.root, name);
    for (char *slash = strchr(path + 1, '/'); slash != NULL; slash = strchr(slash + 1, '/')) {
        *slash = '\0';
        (void)mkdir(path, 0700);
        *slash = '/';
    }
    FILE *file = fopen(path, "we");
    cr_assert_not_null(file);
    cr_assert_geq(fputs(text, file), 0);
    cr_assert_eq(fclose(file), 0);
}

Test(env_posix_memory, cgroup_v2_has_the_lowest_limit_of_its_ancestors)
{
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, true), UINT64_MAX);
    write_file("proc/self/cgroup", "0::/a.slice/b.service\n");
    write_file("sys/fs/cgroup/a.slice/b.service/memory.max", "max\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, true), UINT64_MAX);
    write_file("sys/fs/cgroup/a.slice/memory.max", "3000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, true), 3000);
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, false), UINT64_MAX);
    write_file("sys/fs/cgroup/a.slice/b.service/memory.high", "2000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, true), 2000);
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, false), 2000);
}

Test(env_posix_memory, a_container_sees_its_cgroup_as_the_root)
{
    write_file("proc/self/cgroup", "0::/\n");
    write_file("sys/fs/cgroup/memory.max", "4000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, true), 4000);
}

Test(env_posix_memory, cgroup_v1_is_found_without_a_namespace)
{
    write_file("proc/self/cgroup", "5:cpu,cpuacct:/other\n4:memory:/docker/1234\n0::/\n");
    write_file("sys/fs/cgroup/memory/other/memory.limit_in_bytes", "1\n");
    write_file("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, true), 5000);
    write_file("sys/fs/cgroup/memory/memory.stat", "cache 1\nhierarchical_memory_limit 4500\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, true), 4500);
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root, false), 5000);
}

static uint64_t anonymous_bytes(void)
{
    FILE *file = fopen("/proc/self/status", "re");
    cr_assert_not_null(file);
    char line[256];
    uint64_t kib = 0;
    while (fgets(line, sizeof line, file) != NULL) {
        if (strncmp(line, "RssAnon:", 8) == 0) {
            kib = strtoull(line + 8, NULL, 10);
        }
    }
    (void)fclose(file);
    return kib * NK_KIB;
}

Test(env_posix_memory, free_pages_are_returned_as_soon_as_they_can_exceed_the_budget)
{
#ifdef __SANITIZE_ADDRESS__
    cr_skip_test("the sanitizer replaces the allocator");
#endif
    enum { BLOCK_BYTES = 32 * NK_KIB, BLOCK_COUNT = 1024 };
    uint64_t budget_bytes = anonymous_bytes() + BLOCK_BYTES * BLOCK_COUNT / 2;
    struct env_posix_trimmer trimmer = {0};
    env_posix_trim_heap(&trimmer, budget_bytes, 0);

    /* The last block keeps free() from shrinking the heap. */
    static void *volatile blocks[BLOCK_COUNT];
    for (size_t i = 0; i < BLOCK_COUNT; i++) {
        blocks[i] = memset(malloc(BLOCK_BYTES), 1, BLOCK_BYTES);
    }
    for (size_t i = 0; i < BLOCK_COUNT - 1; i++) {
        free(blocks[i]);
    }
    cr_assert_gt(anonymous_bytes(), budget_bytes);
    env_posix_trim_heap(&trimmer, budget_bytes, 10 * NK_US_PER_MS);
    cr_expect_lt(anonymous_bytes(), budget_bytes);
    free(blocks[BLOCK_COUNT - 1]);
}
