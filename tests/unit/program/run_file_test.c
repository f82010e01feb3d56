/* data_dir/run/<role>.json. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/units.h"
#include "services/program/program.h"
#include "tests/sim/env/fs.h"

TestSuite(program_run_file, .timeout = 10);

static const struct program_run_file gossip = {4711, "", "[::1]:8080", false};

/* Of a former process: its run file, and one that it had not finished. */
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
    return program_run_file_write(fs, "gossip", "node-0", &gossip, "ipc:///d/run/gossip.bus");
}

Test(program_run_file, it_reads_back)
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
    program_run_file_remove(&fs, "gossip"); /* gone already */
    sim_fs_free(&sim);
}

Test(program_run_file, it_is_json_with_everything_that_tools_read)
{
    struct sim_fs *sim = with_leftovers();
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(write_gossip(&fs), NK_OK);
    struct nk_buf contents = {0};
    sim_fs_read(sim, "run/gossip.json", &contents);
    nk_buf_append_u8(&contents, '\0');
    cr_expect_str_eq((const char *)contents.data,
                     "{\"role\":\"gossip\",\"node_id\":\"node-0\",\"version\":\"" NK_BUILD_VERSION
                     "\",\"pid\":4711,\"rpc_addr\":\"\",\"http_addr\":\"[::1]:8080\","
                     "\"bus_addr\":\"ipc:///d/run/gossip.bus\"}\n");
    nk_buf_deinit(&contents);
    sim_fs_free(&sim);
}

/* A start on a full disk: the file of the former process gives its block to the next one. */
Test(program_run_file, a_second_one_needs_no_new_file)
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

/* A cleaner of /tmp deletes the directory under a running process. */
Test(program_run_file, a_lost_one_is_noticed_and_can_be_written_again)
{
    struct sim_fs *sim = sim_fs_new(7);
    struct nk_fs fs = sim_fs_handle(sim);
    cr_expect(program_run_file_lost(&fs, "gossip"));
    cr_assert_eq(write_gossip(&fs), NK_OK); /* the directory is there */
    cr_expect_not(program_run_file_lost(&fs, "gossip"));
    cr_expect(program_run_file_lost(&fs, "admin"));
    sim_fs_fail_at(sim, 1, NK_IO);
    cr_expect_not(program_run_file_lost(&fs, "gossip"), "a disk that fails has lost nothing");
    sim_fs_free(&sim);
}

/* Readers see the former file or the new one, never a part. */
Test(program_run_file, whatever_call_fails_the_file_is_whole)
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
    cr_expect_eq(calls, 4); /* open, write, truncate, rename */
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

Test(program_run_file, what_is_not_whole_is_refused)
{
    static const char *const texts[] = {
        "",
        "\n",
        "{}\n",
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"}",     /* cut before the newline */
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"\n",    /* and before the brace */
        "{\"pid\":,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"}\n",    /* no number */
        "{\"pid\":\"1\",\"rpc_addr\":\"\",\"http_addr\":\"a\"}\n", /* a text */
        "{\"pid\":18446744073709551616,\"rpc_addr\":\"\",\"http_addr\":\"a:1\"}\n",
        "{\"pid\":1,\"http_addr\":\"a:1\"}\n",
        "{\"pid\":1,\"rpc_addr\":\"\"}\n",
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":7}\n",
        "{\"pid\":1,\"rpc_addr\":\"a\\\"b\",\"http_addr\":\"a:1\"}\n", /* an escape */
        "{\"pid\":1,\"rpc_addr\":\"\",\"http_addr\":\"a:1}\n",
    };
    for (size_t i = 0; i < NK_COUNT_OF(texts); i++) {
        struct program_run_file file;
        cr_expect_eq(read_text(texts[i], &file), NK_INVALID, "case %zu: %s", i, texts[i]);
    }
}

Test(program_run_file, an_address_that_is_too_long_is_refused)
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
