/* Tests the detection of the cgroup's memory limit on copies of /proc and /sys. */

#include <criterion/criterion.h>
#include <stdio.h>
#include <sys/stat.h>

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
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root), UINT64_MAX);
    write_file("proc/self/cgroup", "0::/a.slice/b.service\n");
    write_file("sys/fs/cgroup/a.slice/b.service/memory.max", "max\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root), UINT64_MAX);
    write_file("sys/fs/cgroup/a.slice/memory.max", "3000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root), 3000);
    write_file("sys/fs/cgroup/a.slice/b.service/memory.high", "2000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root), 2000);
}

Test(env_posix_memory, a_container_sees_its_cgroup_as_the_root)
{
    write_file("proc/self/cgroup", "0::/\n");
    write_file("sys/fs/cgroup/memory.max", "4000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root), 4000);
}

Test(env_posix_memory, cgroup_v1_is_found_without_a_namespace)
{
    write_file("proc/self/cgroup", "5:cpu,cpuacct:/other\n4:memory:/docker/1234\n0::/\n");
    write_file("sys/fs/cgroup/memory/other/memory.limit_in_bytes", "1\n");
    write_file("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root), 5000);
    write_file("sys/fs/cgroup/memory/memory.stat", "cache 1\nhierarchical_memory_limit 4500\n");
    cr_expect_eq(env_posix_cgroup_memory_limit(dir.root), 4500);
}
