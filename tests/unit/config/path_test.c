#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/units.h"

#include "loading.h"

Test(path, every_setting_rejects_a_path_that_needs_a_shell)
{
    static const char *const names[] = {
        "cluster.secret_file", "tls.cert_file",         "tls.key_file",
        "tls.client_ca_file",  "auth.admin_token_file", "auth.metrics_token_file",
        "backup.target",       "backup.key_file",       "backup.s3.credentials_file",
    };
    static const char *const paths[] = {"~", "~/x", "~alice/x", "$HOME/x", "${HOME}/x"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        for (size_t k = 0; k < NK_COUNT_OF(paths); k++) {
            char yaml[128];
            char message[256];
            (void)snprintf(yaml, sizeof yaml, "%s: \"%s\"\n", names[i], paths[k]);
            (void)snprintf(message, sizeof message,
                           "n.yaml:3: %s: \"%s\" " NK_CONFIG_UNEXPANDED_PATH_TEXT, names[i],
                           paths[k]);
            expect_rejected(yaml, message);
        }
    }
}

Test(path, data_dir_is_rejected_unless_a_later_source_overrides_it)
{
    struct loading loading = {.yaml = "node_id: n\ndata_dir: ~/norikv\n"};
    loading_run(&loading);
    cr_expect_eq(loading.err, NK_INVALID);
    cr_expect_str_eq(loading.error.text,
                     "n.yaml:2: data_dir: \"~/norikv\" " NK_CONFIG_UNEXPANDED_PATH_TEXT);
    loading_end(&loading);

    static const char *const flags[] = {"--data-dir=./~/norikv", NULL};
    loading = (struct loading){.yaml = "node_id: n\ndata_dir: ~/norikv\n", .flags = flags};
    loading_run(&loading);
    cr_assert_eq(loading.err, NK_OK);
    cr_expect_str_eq(loading.config->data_dir, "./~/norikv");
    loading_end(&loading);
}

/* Docker's --env-file, for example, passes quotes and trailing spaces to the process. */
Test(path, white_space_and_quotes_around_it_are_rejected)
{
    static const char *const paths[] = {"/data ", " /data", "/data\xC2\xA0", "\"/data\"",
                                        "'/data'"};
    static const char *const names[] = {"data_dir", "backup.target"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        for (size_t k = 0; k < NK_COUNT_OF(paths); k++) {
            char flag[64];
            (void)snprintf(flag, sizeof flag, "--set=%s=%s", names[i], paths[k]);
            const char *const flags[] = {flag, NULL};
            struct loading loading = {.yaml = "node_id: n\ndata_dir: /data\n", .flags = flags};
            loading_run(&loading);
            cr_expect_eq(loading.err, NK_INVALID, "%s", flag);
            cr_expect_not_null(strstr(loading.error.text, "white space or quotes"), "%s", flag);
            loading_end(&loading);
        }
    }

    struct loading loading = {.yaml = "node_id: n\ndata_dir: \"./'my data' /\"  \n"};
    loading_run(&loading);
    cr_assert_eq(loading.err, NK_OK);
    cr_expect_str_eq(loading.config->data_dir, "./'my data' /");
    loading_end(&loading);
}

Test(path, flags_that_are_not_settings_reject_it_too)
{
    static const char *const arguments[] = {"--config=~/n.yaml", "~/n.yaml", "--ready=~/data"};
    for (size_t i = 0; i < NK_COUNT_OF(arguments); i++) {
        struct nk_config_command command;
        struct nk_config_error error;
        cr_assert_eq(nk_config_read_command(&arguments[i], 1, &command, &error), NK_INVALID);
        cr_expect_not_null(strstr(error.text, NK_CONFIG_UNEXPANDED_PATH_TEXT));
    }
}
