/* Loads the settings, handles the informational flags, and maps errors to exit statuses. */

#include "services/program/program.h"

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/service/version.h"

#define EXIT_CONFIG  78
#define DEFAULT_FILE "norikv.yaml"

static const char *find_setting_variable(void);
static void choose_arguments(struct program_base *base, int argc, char **argv);
static enum nk_err load_settings(struct program_base *base, const char *config_file,
                                 struct nk_config_error *error);
static void print_output(const struct nk_buf *text);

static void warn_about_excess_memory(const struct program_base *base)
{
    const struct nk_config *config = base->config;
    if (config->memory.needed_bytes > config->memory.limit_bytes) {
        (void)fprintf(stderr,
                      "%s: explicit settings exceed the memory limit: %" PRIu64
                      " MiB are needed, but the limit is %" PRIu64 " MiB\n",
                      base->name, config->memory.needed_bytes / NK_MIB,
                      config->memory.limit_bytes / NK_MIB);
    }
}

enum nk_err program_settings(struct program_base *base, int argc, char **argv, bool *out_done)
{
    env_posix_standard_fds();
    base->stop_fd = -1;
    choose_arguments(base, argc, argv);
    struct nk_config_error error = {0};
    struct nk_config_command command = {0};
    struct nk_buf output;
    nk_buf_init(&output);
    enum nk_err err =
        nk_config_read_command(base->arguments, base->argument_count, &command, &error);
    if (err == NK_OK && command.help) {
        nk_config_help(base->name, &output);
    } else if (err == NK_OK && command.version) {
        nk_buf_append_string(&output, base->name);
        nk_buf_append_u8(&output, ' ');
        nk_buf_append_string(&output, nk_version_text());
        nk_buf_append_u8(&output, '\n');
    } else if (err == NK_OK && command.ready_dir != NULL) {
        *out_done = true;
        return program_ready(base->role, command.ready_dir) ? NK_OK : NK_UNAVAILABLE;
    } else if (err == NK_OK) {
        err = load_settings(base, command.config_file, &error);
        if (err != NK_OK || command.print_config) {
            program_warn_about_variables(base);
        }
        if (err == NK_OK && command.print_config) {
            warn_about_excess_memory(base);
            nk_settings_print(base->settings, &output);
        }
    }
    if (err != NK_OK) {
        (void)fprintf(stderr, "%s: %s\n", base->name, error.text);
        const char *variable = find_setting_variable();
        if (base->argument_count == 0 && strcmp(base->role, "server") == 0 && variable != NULL) {
            (void)fprintf(stderr, "%s: not starting a development node because %.*s is set\n",
                          base->name, (int)strcspn(variable, "="), variable);
        }
    }
    base->salvage = command.salvage;
    *out_done = output.size > 0;
    print_output(&output);
    nk_buf_deinit(&output);
    return err;
}

/* Returns the first "NAME=value" entry of the environment that is a setting, or NULL. A misspelled
 * setting counts, because it shows that the user did not intend to start a development node. */
static const char *find_setting_variable(void)
{
    for (char **entry = environ; *entry != NULL; entry++) {
        char memory[1];
        struct nk_text ignored;
        nk_text_init(&ignored, memory, sizeof memory);
        if (nk_config_classify_variable(*entry, &ignored) != NK_CONFIG_VARIABLE_UNRELATED) {
            return *entry;
        }
    }
    return NULL;
}

/* Substitutes default arguments if the command line is empty. norikv-server passes the resulting
 * arguments to its child processes, so the child processes need no defaults of their own. */
static void choose_arguments(struct program_base *base, int argc, char **argv)
{
    static const char *const default_file[] = {DEFAULT_FILE};
    static const char *const development_node[] = {
        "--node-id=node0",
        "--data-dir=norikv-data",
        "--rpc-addr=127.0.0.1:7447",
        "--set=log.format=text",
    };
    if (argc > 1) {
        base->arguments = (const char *const *)argv + 1;
        base->argument_count = (size_t)argc - 1;
    } else if (access(DEFAULT_FILE, F_OK) == 0) {
        base->arguments = default_file;
        base->argument_count = NK_COUNT_OF(default_file);
    } else if (strcmp(base->role, "server") == 0 && find_setting_variable() == NULL) {
        (void)fprintf(stderr,
                      "%s: no settings given; starting a development node on 127.0.0.1 with its "
                      "data in ./norikv-data\n",
                      base->name);
        base->arguments = development_node;
        base->argument_count = NK_COUNT_OF(development_node);
    }
}

void program_warn_about_variables(const struct program_base *base)
{
    for (char **entry = environ; *entry != NULL; entry++) {
        char memory[NK_CONFIG_ERROR_BYTES];
        struct nk_text suggestion;
        nk_text_init(&suggestion, memory, sizeof memory);
        if (nk_config_classify_variable(*entry, &suggestion) != NK_CONFIG_VARIABLE_MISSPELLED) {
            continue;
        }
        if (base->writer != NULL) {
            nk_log_warn(&base->log, base->role, "ignoring unknown environment variable",
                        NK_LOG_TEXT("reason", memory));
        } else {
            (void)fprintf(stderr, "%s: warning: %s\n", base->name, memory);
        }
    }
}

static enum nk_err load_settings(struct program_base *base, const char *config_file,
                                 struct nk_config_error *error)
{
    struct nk_config_input input = {
        .environment = (const char *const *)environ,
        .arguments = base->arguments,
        .argument_count = base->argument_count,
        .role = base->role,
        .memory_bytes = env_posix_available_memory(),
        .cpu_count = env_posix_cpu_count(),
        .has_cgroup_limit = env_posix_has_memory_limit(),
    };
    struct nk_text reason;
    struct nk_buf file;
    nk_text_init(&reason, error->text, sizeof error->text);
    nk_buf_init(&file);
    enum nk_err err = NK_OK;
    if (config_file != NULL) {
        err = env_posix_read_file(config_file, NK_CONFIG_FILE_BYTES_MAX, &file, &reason);
        input.file_name = config_file;
        input.file_text = nk_buf_bytes(&file);
    }
    if (err == NK_OK) {
        err = nk_settings_load(&input, &base->settings, error);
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
