/* Loads the settings, handles the informational flags, and maps errors to exit statuses. */

#include "services/program/program.h"

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define EXIT_CONFIG  78
#define DEFAULT_FILE "norikv.yaml"

static enum nk_err load_settings(struct program_base *base, const struct nk_config_input *input,
                                 struct nk_config_error *error);
static void print_output(const struct nk_buf *text);

enum nk_err program_settings(struct program_base *base, int argc, char **argv, bool *out_done)
{
    extern char **environ;
    env_posix_standard_fds();
    base->stop_fd = -1;
    struct nk_config_input input = {
        .environment = (const char *const *)environ,
        .arguments = (const char *const *)argv + (argc > 0 ? 1 : 0),
        .argument_count = argc > 0 ? (size_t)argc - 1 : 0,
    };
    struct nk_config_error error = {0};
    struct nk_config_command command = {0};
    struct nk_buf output;
    nk_buf_init(&output);
    enum nk_err err =
        nk_config_read_command(input.arguments, input.argument_count, &command, &error);
    if (err == NK_OK && command.help) {
        nk_config_help(base->name, &output);
    } else if (err == NK_OK && command.version) {
        nk_buf_append_string(&output, base->name);
        nk_buf_append_string(&output, " " NK_BUILD_VERSION "\n");
    } else if (err == NK_OK && command.ready_dir != NULL) {
        *out_done = true;
        return program_ready(base->role, command.ready_dir) ? NK_OK : NK_UNAVAILABLE;
    } else if (err == NK_OK) {
        bool has_default = input.argument_count == 0 && access(DEFAULT_FILE, F_OK) == 0;
        base->config_file = has_default ? DEFAULT_FILE : command.config_file;
        err = load_settings(base, &input, &error);
        if (err == NK_OK && command.print_config) {
            nk_settings_print(base->settings, &output);
        }
    }
    if (err != NK_OK) {
        (void)fprintf(stderr, "%s: %s\n", base->name, error.text);
    }
    *out_done = output.size > 0;
    print_output(&output);
    nk_buf_deinit(&output);
    return err;
}

static enum nk_err load_settings(struct program_base *base, const struct nk_config_input *input,
                                 struct nk_config_error *error)
{
    struct nk_config_input with_file = *input;
    struct nk_text reason;
    struct nk_buf file;
    nk_text_init(&reason, error->text, sizeof error->text);
    nk_buf_init(&file);
    enum nk_err err = NK_OK;
    if (base->config_file != NULL) {
        err = env_posix_read_file(base->config_file, NK_CONFIG_FILE_BYTES_MAX, &file, &reason);
        with_file.file_name = base->config_file;
        with_file.file_text = nk_buf_bytes(&file);
    }
    if (err == NK_OK) {
        err = nk_settings_load(&with_file, &base->settings, error);
    }
    if (err == NK_OK) {
        base->config = nk_settings_values(base->settings);
    }
    nk_buf_deinit(&file);
    return err;
}

/* Writes to stdout, ignoring errors because stdout may be closed. */
static void print_output(const struct nk_buf *text)
{
    if (text->size > 0) {
        (void)fwrite(text->data, 1, text->size, stdout);
        (void)fflush(stdout);
    }
}

int program_exit_code(enum nk_err err)
{
    if (err == NK_OK) {
        return EXIT_SUCCESS;
    }
    bool is_config_error = err == NK_INVALID || err == NK_CONFLICT || err == NK_FORMAT_TOO_NEW;
    return is_config_error ? EXIT_CONFIG : EXIT_FAILURE;
}
