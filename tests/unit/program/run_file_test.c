
#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/units.h"
#include "common/service/version.h"
#include "services/program/program.h"
#include "tests/sim/env/fs.h"

TestSuite(program_run_file, .timeout = 10);

static const struct program_run_file gossip = {4711, "", "[::1]:8080", false};

/* Creates a file system with a previous process's run file and an unfinished temporary file. */
static struct sim_fs *with_leftovers(void)
{
    struct sim_fs *sim = sim_fs_new(7);
    sim_fs_put(sim, "run/gossip.json", nk_bytes_of_string("old"));
    sim_fs_put(sim, "run/gossip.json.new",
               nk_bytes_of_string("half, and long enough that a part "
                                  "of it would remain behind the new "
                                  "contents: .........................."
                                  "..................................."
                                  "..................................."));
    return sim;
}

static enum nk_err write_gossip(const struct nk_fs *fs)
{
    return program_run_file_write(fs, "gossip", "node-0", &gossip, "ipc://run/gossip.bus");
}

Test(program_run_file, round_trips)
{
    struct sim_fs *sim = with_leftovers();
    struct nk_fs fs = sim_fs_handle(sim);
    struct program_run_file file;
    cr_expect_eq(program_run_file_read(&fs, "gossip", &file), NK_INVALID);
    cr_assert_eq(write_gossip(&fs), NK_OK);
    cr_assert_eq(program_run_file_read(&fs, "gossip", &file), NK_OK);
    cr_expect_eq(file.pid, gossip.pid);
    cr_expect_str_eq(file.rpc_addr, "");
    cr_expect_str_eq(file.http_addr, gossip.http_addr);
    program_run_file_remove(&fs, "gossip");
    cr_expect_eq(program_run_file_read(&fs, "gossip", &file), NK_INVALID);

    /* Removing a missing file does nothing. */
    program_run_file_remove(&fs, "gossip");
    sim_fs_free(&sim);
}

Test(program_run_file, has_expected_json_fields)
{
    struct sim_fs *sim = with_leftovers();
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(write_gossip(&fs), NK_OK);
    struct nk_buf contents = {0};
    sim_fs_read(sim, "run/gossip.json", &contents);
    nk_buf_append_u8(&contents, '\0');
    char expected[256];
    (void)snprintf(expected, sizeof expected,
                   "{\"role\":\"gossip\",\"node_id\":\"node-0\",\"version\":\"%s\",\"pid\":4711,"
                   "\"rpc_addr\":\"\",\"http_addr\":\"[::1]:8080\","
                   "\"bus_addr\":\"ipc://run/gossip.bus\"}\n",
                   nk_version_text());
    cr_expect_str_eq((const char *)contents.data, expected);
    nk_buf_deinit(&contents);
    sim_fs_free(&sim);
}

/* The disk block of the removed run file is retained, so that the next process can write its run
 * file even if the disk is full. */
Test(program_run_file, remove_retains_block_for_reuse)
{
    struct sim_fs *sim = sim_fs_new(7);
    struct nk_fs fs = sim_fs_handle(sim);
    sim_fs_put(sim, "run/other", nk_bytes_of(NULL, 0));
    cr_assert_eq(write_gossip(&fs), NK_OK);
    program_run_file_remove(&fs, "gossip");
    struct nk_file *file = NULL;
    cr_assert_eq(nk_fs_open(&fs, "run/gossip.json.new", NK_FS_READ, &file), NK_OK);
    uint64_t size = 0;
    cr_assert_eq(nk_fs_size(&fs, file, &size), NK_OK);
    cr_expect_gt(size, 0);
    nk_fs_close(&fs, &file);
    sim_fs_free(&sim);
}

/* A temporary file cleaner may delete the directory while the process is running. */
Test(program_run_file, detects_and_recreates_deleted_file)
{
    struct sim_fs *sim = sim_fs_new(7);
    struct nk_fs fs = sim_fs_handle(sim);
    cr_expect(program_run_file_missing(&fs, "gossip"));

    /* The check has recreated the directory. */
    cr_assert_eq(write_gossip(&fs), NK_OK);
    cr_expect_not(program_run_file_missing(&fs, "gossip"));
    cr_expect(program_run_file_missing(&fs, "admin"));
    sim_fs_fail_at(sim, 1, NK_IO);
    cr_expect_not(program_run_file_missing(&fs, "gossip"),
                  "an I/O error must not count as a deleted file");
    sim_fs_free(&sim);
}

/* Readers must see either the old or the new file, never a partial one. */
Test(program_run_file, write_is_atomic_under_failures)
{
    uint64_t calls = 0;
    for (uint64_t nth = 1;; nth++) {
        struct sim_fs *sim = with_leftovers();
        struct nk_fs fs = sim_fs_handle(sim);
        sim_fs_fail_at(sim, nth, NK_IO);
        enum nk_err err = write_gossip(&fs);
        bool failed = err != NK_OK;
        cr_expect(!failed || err == NK_IO, "call %llu", (unsigned long long)nth);
        struct nk_buf contents = {0};
        sim_fs_read(sim, "run/gossip.json", &contents);
        bool old = nk_bytes_equal(nk_buf_bytes(&contents), nk_bytes_of_string("old"));
        bool new = contents.size > 2 && memcmp(contents.data + contents.size - 2, "}\n", 2) == 0;
        cr_expect(failed ? old || new : new, "call %llu", (unsigned long long)nth);
        nk_buf_deinit(&contents);
        sim_fs_free(&sim);
        if (!failed) {
            break;
        }
        calls = nth;
    }

    /* The calls are open, write, truncate and rename. */
    cr_expect_eq(calls, 4);
}

static enum nk_err read_text(const char *text, struct program_run_file *out_file)
{
    struct sim_fs *sim = sim_fs_new(1);
    struct nk_fs fs = sim_fs_handle(sim);
    sim_fs_put(sim, "run/x.json", nk_bytes_of_string(text));
    enum nk_err err = program_run_file_read(&fs, "x", out_file);
    sim_fs_free(&sim);
    return err;
}

Test(program_run_file, rejects_malformed_files)
{
    static const char *const texts[] = {
        "",
        "\n",
        "{}\n",
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"}",
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"\n",
        "{\"pid\":,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"}\n",
        "{\"pid\":\"1\",\"rpc_addr\":\"\",\"http_addr\":\"a\"}\n",
        "{\"pid\":18446744073709551616,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"}\n",
        "{\"pid\":1,\"http_addr\":\"a:1\"}\n",
        "{\"pid\":1,\"rpc_addr\":\"\"}\n",
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":7}\n",
        "{\"pid\":1,\"rpc_addr\":\"a\\xb\",\"http_addr\":\"a:1\"}\n",
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":\"a:1}\n",
    };
    for (size_t i = 0; i < NK_COUNT_OF(texts); i++) {
        struct program_run_file file;
        cr_expect_eq(read_text(texts[i], &file), NK_INVALID, "case %zu: %s", i, texts[i]);
    }
}

Test(program_run_file, rejects_overlong_address)
{
    for (size_t extra = 0; extra < 2; extra++) {
        char address[PROGRAM_ADDRESS_BYTES + 1];
        char text[PROGRAM_ADDRESS_BYTES + 64];
        size_t size = PROGRAM_ADDRESS_BYTES - 1 + extra;
        memset(address, 'a', size);
        address[size] = '\0';
        (void)snprintf(text, sizeof text, "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":\"%s\"}\n",
                       address);
        struct program_run_file file;
        cr_expect_eq(read_text(text, &file), extra == 0 ? NK_OK : NK_INVALID);
    }
}
