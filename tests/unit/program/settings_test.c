
#include <criterion/criterion.h>
#include <criterion/redirect.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/service/version.h"
#include "services/program/program.h"

TestSuite(program_settings, .timeout = 10);

/* Each test runs in a temporary directory that contains n.yaml. */
static char directory[] = "/tmp/norikv-unit-XXXXXX";

static void write_file(const char *name, const char *text)
{
    FILE *file = fopen(name, "w");
    cr_assert_not_null(file, "%s", name);
    cr_assert_geq(fputs(text, file), 0);
    cr_assert_eq(fclose(file), 0);
}

static void enter_temp_dir(void)
{
    cr_assert_not_null(mkdtemp(directory));
    cr_assert_eq(chdir(directory), 0);
    write_file("n.yaml", "node_id: from-file\ndata_dir: /d\n");
    cr_redirect_stdout();
    cr_redirect_stderr();
}

static void leave_temp_dir(void)
{
    (void)unlink("n.yaml");
    (void)unlink("norikv.yaml");
    cr_expect_eq(rmdir(directory), 0);
}

struct outcome {
    enum nk_err err;
    bool done;
    struct program_base base;
};

static struct outcome load_settings(const char *first, const char *second)
{
    char *arguments[] = {(char *)(uintptr_t)"norikv-x", (char *)(uintptr_t)first,
                         (char *)(uintptr_t)second, NULL};
    int count = first == NULL ? 1 : second == NULL ? 2 : 3;
    struct outcome outcome = {.base = {.name = "norikv-x", .role = "x"}};
    outcome.err = program_settings(&outcome.base, count, arguments, &outcome.done);
    (void)fflush(stdout);
    (void)fflush(stderr);
    return outcome;
}

static void expect_output(FILE *stream, const char *expected)
{
    char text[32768];
    size_t size = fread(text, 1, sizeof text - 1, stream);
    text[size] = '\0';
    cr_expect_not_null(strstr(text, expected), "%s", text);
}

Test(program_settings, loads_named_file, .init = enter_temp_dir, .fini = leave_temp_dir)
{
    static const char *const arguments[][2] = {
        {"--config", "n.yaml"}, {"--config=n.yaml", NULL}, {"n.yaml", NULL}};
    for (size_t i = 0; i < NK_COUNT_OF(arguments); i++) {
        struct outcome outcome = load_settings(arguments[i][0], arguments[i][1]);
        cr_assert_eq(outcome.err, NK_OK, "case %zu", i);
        cr_expect(!outcome.done, "case %zu", i);
        cr_expect_str_eq(outcome.base.config->node_id, "from-file", "case %zu", i);
        program_close(&outcome.base);
    }
}

Test(program_settings, loads_norikv_yaml_without_arguments, .init = enter_temp_dir,
     .fini = leave_temp_dir)
{
    struct outcome outcome = load_settings(NULL, NULL);
    cr_expect_eq(outcome.err, NK_INVALID, "node_id is not set");
    program_close(&outcome.base);
    write_file("norikv.yaml", "node_id: from-default\ndata_dir: /d\n");
    outcome = load_settings(NULL, NULL);
    cr_assert_eq(outcome.err, NK_OK);
    cr_expect_str_eq(outcome.base.config->node_id, "from-default");
    program_close(&outcome.base);

    /* With an argument, norikv.yaml is not read, so data_dir is missing. */
    outcome = load_settings("--node-id", "n");
    cr_expect_eq(outcome.err, NK_INVALID);
    program_close(&outcome.base);
}

Test(program_settings, help_and_version_do_not_load_settings, .init = enter_temp_dir,
     .fini = leave_temp_dir)
{
    static const char *const flags[] = {"--help", "--version"};
    for (size_t i = 0; i < NK_COUNT_OF(flags); i++) {
        struct outcome outcome = load_settings(flags[i], NULL);
        cr_expect_eq(outcome.err, NK_OK, "case %zu", i);
        cr_expect(outcome.done, "case %zu", i);
        cr_expect_null(outcome.base.settings, "case %zu", i);
    }
    expect_output(cr_get_redirected_stdout(), "--node-id");
}

Test(program_settings, prints_version, .init = enter_temp_dir, .fini = leave_temp_dir)
{
    (void)load_settings("--version", NULL);
    char expected[32];
    (void)snprintf(expected, sizeof expected, "norikv-x %s\n", nk_version_text());
    cr_expect_stdout_eq_str(expected);
}

Test(program_settings, printed_settings_are_loadable, .init = enter_temp_dir,
     .fini = leave_temp_dir)
{
    struct outcome outcome = load_settings("--config=n.yaml", "--print-config");
    cr_expect_eq(outcome.err, NK_OK);
    cr_expect(outcome.done);
    program_close(&outcome.base);
    char text[32768];
    size_t size = fread(text, 1, sizeof text, cr_get_redirected_stdout());
    struct nk_config_input input = {.file_name = "printed", .file_text = nk_bytes_of(text, size)};
    struct nk_config_error error;
    struct nk_settings *settings = NULL;
    cr_assert_eq(nk_settings_load(&input, &settings, &error), NK_OK, "%s", error.text);
    cr_expect_str_eq(nk_settings_values(settings)->node_id, "from-file");
    nk_settings_free(&settings);
}

Test(program_settings, prints_error_to_stderr, .init = enter_temp_dir, .fini = leave_temp_dir)
{
    struct outcome outcome = load_settings("--config", "none.yaml");
    cr_expect_eq(outcome.err, NK_INVALID);
    cr_expect(!outcome.done);
    cr_expect_null(outcome.base.settings);
    cr_expect_stderr_eq_str("norikv-x: none.yaml: No such file or directory\n");
}

Test(program_settings, unknown_flag_error_names_program, .init = enter_temp_dir,
     .fini = leave_temp_dir)
{
    struct outcome outcome = load_settings("--nonsense", NULL);
    cr_expect_eq(outcome.err, NK_INVALID);
    expect_output(cr_get_redirected_stderr(), "norikv-x: flag --nonsense");
}

Test(program_settings, maps_errors_to_exit_codes)
{
    static const struct {
        enum nk_err err;
        int code;
    } cases[] = {
        {NK_OK, 0}, {NK_INVALID, 78}, {NK_CONFLICT, 78},   {NK_BUSY, 1},
        {NK_IO, 1}, {NK_CORRUPT, 1},  {NK_UNAVAILABLE, 1}, {NK_FORMAT_TOO_NEW, 78},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(program_exit_code(cases[i].err), cases[i].code, "case %zu", i);
    }
}
