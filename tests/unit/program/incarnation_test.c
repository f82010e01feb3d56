
#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/program/program.h"
#include "tests/sim/env/fs.h"

TestSuite(program_incarnation, .timeout = 10);

#define WALL_MS UINT64_C(1800000000000)

Test(program_incarnation, increases_despite_clock_changes)
{
    static const int64_t clocks[] = {0, 0, 1, -3600000, -3600000, 5, -1, 86400000, 0};
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    sim_fs_put(sim, "run/other", nk_bytes_of(NULL, 0));
    uint64_t last = 0;
    for (size_t i = 0; i < NK_COUNT_OF(clocks); i++) {
        uint64_t wall_ms = (uint64_t)((int64_t)WALL_MS + clocks[i]);
        uint64_t incarnation = program_incarnation(&fs, "gateway", wall_ms, 0xabcdef * i);
        cr_expect_gt(incarnation, last, "start %zu", i);
        last = incarnation;
    }
    cr_expect_lt(program_incarnation(&fs, "gossip", WALL_MS, 7), last,
                 "each role has its own incarnation");
    sim_fs_free(&sim);
}

Test(program_incarnation, ignores_malformed_file)
{
    static const char *const contents[] = {
        "",
        "\n",
        "12",
        "-5\n",
        "18446744073709551616\n",
        "x\n",
        "999999999999999999999999999999999",
    };
    for (size_t i = 0; i < NK_COUNT_OF(contents); i++) {
        struct sim_fs *sim = sim_fs_new(1);
        struct nk_fs fs = sim_fs_handle(sim);
        sim_fs_put(sim, "run/admin.incarnation", nk_bytes_of_string(contents[i]));
        cr_expect_eq(program_incarnation(&fs, "admin", WALL_MS, 4), WALL_MS << 16 | 5, "case %zu",
                     i);
        sim_fs_free(&sim);
    }
}

Test(program_incarnation, does_not_overflow)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    sim_fs_put(sim, "run/admin.incarnation", nk_bytes_of_string("18446744073709551615\n"));
    cr_expect_eq(program_incarnation(&fs, "admin", WALL_MS, 4), WALL_MS << 16 | 5);
    sim_fs_free(&sim);
}

/* If any call fails, the process still gets an incarnation, and the next one is greater. */
Test(program_incarnation, tolerates_disk_errors)
{
    for (uint64_t nth = 1; nth <= 8; nth++) {
        struct sim_fs *sim = sim_fs_new(nth);
        struct nk_fs fs = sim_fs_handle(sim);
        sim_fs_put(sim, "run/admin.incarnation", nk_bytes_of_string("5\n"));
        sim_fs_fail_at(sim, nth, nth % 2 == 0 ? NK_IO : NK_NO_SPACE);
        uint64_t first = program_incarnation(&fs, "admin", WALL_MS, 4);
        cr_expect_eq(first, WALL_MS << 16 | 5, "call %llu", (unsigned long long)nth);
        cr_expect_gt(program_incarnation(&fs, "admin", WALL_MS + 1, 4), first, "call %llu",
                     (unsigned long long)nth);
        sim_fs_free(&sim);
    }
}
