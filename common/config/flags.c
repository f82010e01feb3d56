/* Reads settings from the command line and the environment. An argument is either a flag, written
 * as "--name value" or "--name=value", or the name of the configuration file. */

#include "settings.h"

#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/units.h"

#include "value.h"

struct flag {
    /* The name, including its dashes. */
    struct nk_bytes name;

    /* The value. Its `data` is NULL if the flag has no value. */
    struct nk_bytes value;
};

static bool name_equals(struct nk_bytes name, const char *flag)
{
    return flag != NULL && nk_bytes_equal(name, nk_bytes_of_string(flag));
}

static struct flag flag_split(const char *argument)
{
    struct nk_bytes text = nk_bytes_of_string(argument);
    struct flag flag = {text, {NULL, 0}};
    size_t name_size = 0;
    while (name_size < text.size && text.data[name_size] != '=') {
        name_size++;
    }
    if (name_size < text.size) {
        flag.name.size = name_size;
        flag.value = nk_bytes_of(text.data + name_size + 1, text.size - name_size - 1);
    }
    return flag;
}

/* Returns the index of the key that a flag sets, or config_key_count() if there is no such key. */
static size_t key_of_flag(struct nk_bytes name)
{
    size_t i = 0;
    while (i < config_key_count() && !name_equals(name, config_key_at(i)->flag) &&
           !name_equals(name, config_key_at(i)->flag_alias)) {
        i++;
    }
    return i;
}

static enum nk_err flag_error(struct nk_config_error *error, struct nk_bytes name, const char *what)
{
    struct config_origin origin = {CONFIG_FROM_FLAG, "", 0};
    char memory[128];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_bytes(&text, name);
    origin.name = memory;
    return config_error_at(error, &origin, nk_bytes_of(NULL, 0), what);
}

static enum nk_err multiple_files_error(struct nk_config_error *error, const char *first,
                                        struct nk_bytes second)
{
    struct nk_text line;
    nk_text_init(&line, error->text, sizeof error->text);
    nk_text_add(&line, "multiple configuration files given: ");
    config_quote(&line, nk_bytes_of_string(first));
    nk_text_add(&line, " and ");
    config_quote(&line, second);
    nk_text_add(&line, "; specify only one");
    return NK_INVALID;
}

/* ---- Arguments ---- */

enum flag_kind {
    /* A flag that sets one specific key. */
    FLAG_KEY,
    FLAG_SET,
    FLAG_CONFIG,
    FLAG_CHILD,
    FLAG_READY,
    /* A flag without a value, such as --help. */
    FLAG_COMMAND,
};

struct flag_iterator {
    const char *const *arguments;
    size_t count;
    size_t next;

    /* The most recently parsed flag. */
    struct flag flag;
    enum flag_kind kind;
    size_t key;
};

/* Parses the next flag and its value. Returns NK_NOT_FOUND at the end of the arguments. */
static enum nk_err flag_next(struct flag_iterator *iterator, struct nk_config_error *error)
{
    if (iterator->next == iterator->count) {
        return NK_NOT_FOUND;
    }
    const char *argument = iterator->arguments[iterator->next++];
    if (argument[0] != '-' && argument[0] != '\0') {
        iterator->kind = FLAG_CONFIG;
        iterator->flag =
            (struct flag){nk_bytes_of_string("--config"), nk_bytes_of_string(argument)};
        return NK_OK;
    }
    iterator->flag = flag_split(argument);
    struct nk_bytes name = iterator->flag.name;
    iterator->key = key_of_flag(name);
    if (name_equals(name, "--print-config") || name_equals(name, "--help") ||
        name_equals(name, "--version") || name_equals(name, "--salvage")) {
        iterator->kind = FLAG_COMMAND;
        return iterator->flag.value.data == NULL ? NK_OK
                                                 : flag_error(error, name, "takes no value");
    }
    if (name_equals(name, "--set")) {
        iterator->kind = FLAG_SET;
    } else if (name_equals(name, "--config")) {
        iterator->kind = FLAG_CONFIG;
    } else if (name_equals(name, "--as-child")) {
        iterator->kind = FLAG_CHILD;
    } else if (name_equals(name, "--ready")) {
        iterator->kind = FLAG_READY;
    } else if (iterator->key < config_key_count()) {
        iterator->kind = FLAG_KEY;
    } else {
        return flag_error(error, name, "unknown flag; see --help");
    }
    if (iterator->flag.value.data == NULL) {
        if (iterator->next == iterator->count) {
            return flag_error(error, name, "requires a value");
        }
        iterator->flag.value = nk_bytes_of_string(iterator->arguments[iterator->next++]);
    }
    return NK_OK;
}

enum nk_err nk_config_read_command(const char *const *arguments, size_t argument_count,
                                   struct nk_config_command *out_command,
                                   struct nk_config_error *out_error)
{
    struct flag_iterator iterator = {.arguments = arguments, .count = argument_count};
    struct nk_config_command command = {0};
    struct nk_config_error error = {""};
    enum nk_err err = flag_next(&iterator, &error);
    while (err == NK_OK) {
        if ((iterator.kind == FLAG_CONFIG || iterator.kind == FLAG_READY) &&
            nk_config_path_is_unexpanded(iterator.flag.value)) {
            struct config_origin origin = {
                CONFIG_FROM_FLAG, iterator.kind == FLAG_CONFIG ? "--config" : "--ready", 0};
            err = config_error_at(&error, &origin, iterator.flag.value,
                                  NK_CONFIG_UNEXPANDED_PATH_TEXT);
            break;
        }
        if (iterator.kind == FLAG_CONFIG) {
            if (command.config_file != NULL) {
                err = multiple_files_error(&error, command.config_file, iterator.flag.value);
                break;
            }
            /* The value is NUL-terminated because it extends to the end of an argument. */
            command.config_file = (const char *)iterator.flag.value.data;
        } else if (iterator.kind == FLAG_READY) {
            command.ready_dir = (const char *)iterator.flag.value.data;
        } else if (iterator.kind == FLAG_COMMAND) {
            command.print_config |= name_equals(iterator.flag.name, "--print-config");
            command.salvage |= name_equals(iterator.flag.name, "--salvage");
            command.help |= name_equals(iterator.flag.name, "--help");
            command.version |= name_equals(iterator.flag.name, "--version");
        }
        err = flag_next(&iterator, &error);
    }
    if (err != NK_NOT_FOUND) {
        *out_error = error;
        return err;
    }
    *out_command = command;
    return NK_OK;
}

static enum nk_err set_from_flag(struct nk_settings *settings, const struct flag_iterator *iterator,
                                 struct nk_config_error *error);

enum nk_err config_read_flags(struct nk_settings *settings, const struct nk_config_input *input,
                              struct nk_config_error *error)
{
    struct flag_iterator iterator = {.arguments = input->arguments, .count = input->argument_count};
    struct nk_bytes child_http_addr = {NULL, 0};
    enum nk_err err = flag_next(&iterator, error);
    while (err == NK_OK) {
        if (iterator.kind == FLAG_KEY || iterator.kind == FLAG_SET) {
            err = set_from_flag(settings, &iterator, error);
        } else if (iterator.kind == FLAG_CHILD) {
            child_http_addr = iterator.flag.value;
        }
        if (err == NK_OK) {
            err = flag_next(&iterator, error);
        }
    }
    settings->values.server.supervised = child_http_addr.data != NULL;
    config_default_listen_addresses(settings, input->role);
    if (err == NK_NOT_FOUND && child_http_addr.data != NULL) {
        size_t key = config_key_find(nk_bytes_of_string("http_addr"));
        struct config_origin origin = {CONFIG_FROM_SERVER, "", 0};
        return config_set(settings, key, &origin, child_http_addr, error);
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err set_from_flag(struct nk_settings *settings, const struct flag_iterator *iterator,
                                 struct nk_config_error *error)
{
    if (iterator->kind == FLAG_KEY) {
        const struct config_key *row = config_key_at(iterator->key);
        struct config_origin origin = {CONFIG_FROM_FLAG, row->flag, 0};
        return config_set(settings, iterator->key, &origin, iterator->flag.value, error);
    }
    struct config_origin origin = {CONFIG_FROM_FLAG, "--set", 0};

    /* The value is NUL-terminated because it extends to the end of an argument. */
    struct flag setting = flag_split((const char *)iterator->flag.value.data);
    if (setting.value.data == NULL) {
        return config_error_at(error, &origin, setting.name, "is invalid; it must be key=value");
    }
    size_t key = config_key_find(setting.name);
    if (key == config_key_count()) {
        return config_unknown_key(error, &origin, setting.name, &setting.value);
    }
    return config_set(settings, key, &origin, setting.value, error);
}

/* ---- Environment ---- */

#define VARIABLE_PREFIX   "NORIKV_"

/* The maximum edit distance at which an unknown variable is reported as a misspelling. A larger
 * distance would match unrelated variables, such as NORIKV_ADDR for NORIKV_RPC_ADDR. */
#define TYPO_DISTANCE_MAX 2

/* Returns the index of the key that a variable sets, or config_key_count() if there is no such
 * key. */
static size_t key_of_variable(struct nk_bytes name)
{
    for (size_t i = 0; i < config_key_count(); i++) {
        char variable[CONFIG_VARIABLE_BYTES];
        config_key_variable(config_key_at(i), variable);
        if (name_equals(name, variable) || name_equals(name, config_key_at(i)->variable_alias)) {
            return i;
        }
    }
    return config_key_count();
}

/* Unknown variables are not errors even if they start with NORIKV_, because Kubernetes injects
 * variables such as NORIKV_SERVICE_HOST when a service is named norikv. */
enum nk_err config_read_environment(struct nk_settings *settings,
                                    const struct nk_config_input *input,
                                    struct nk_config_error *error)
{
    for (size_t i = 0; input->environment != NULL && input->environment[i] != NULL; i++) {
        struct flag variable = flag_split(input->environment[i]);
        size_t key = key_of_variable(variable.name);
        if (variable.value.data == NULL || key == config_key_count()) {
            continue;
        }
        char name[CONFIG_VARIABLE_BYTES];
        (void)snprintf(name, sizeof name, "%.*s", (int)variable.name.size, variable.name.data);
        struct config_origin origin = {CONFIG_FROM_ENVIRONMENT, name, 0};
        enum nk_err err = config_set(settings, key, &origin, variable.value, error);
        if (err != NK_OK) {
            return err;
        }
    }
    return NK_OK;
}

/* Returns the edit distance between an unknown variable name and the environment variable for
 * `key`. The variable name without its section prefix, such as NORIKV_LEASE_MS, is also compared,
 * and the smaller distance is returned. This short form is skipped if it is a single word, because
 * Kubernetes injects variables such as NORIKV_PORT. */
static size_t variable_distance(struct nk_bytes name, const struct config_key *key)
{
    char variable[CONFIG_VARIABLE_BYTES];
    config_key_variable(key, variable);
    size_t prefix_size = strlen(VARIABLE_PREFIX);
    struct nk_bytes suffix = nk_bytes_of(name.data + prefix_size, name.size - prefix_size);
    size_t distance = nk_edit_distance(suffix, nk_bytes_of_string(variable + prefix_size));
    const char *dot = strrchr(key->name, '.');
    if (dot != NULL && strchr(dot, '_') != NULL) {
        const char *without_section = variable + prefix_size + (dot + 1 - key->name);
        distance =
            nk_min_size(distance, nk_edit_distance(suffix, nk_bytes_of_string(without_section)));
    }
    return distance;
}

enum nk_config_variable_kind nk_config_classify_variable(const char *entry,
                                                         struct nk_text *out_suggestion)
{
    struct nk_bytes name = flag_split(entry).name;
    if (!nk_bytes_starts_with(name, nk_bytes_of_string(VARIABLE_PREFIX))) {
        return NK_CONFIG_VARIABLE_UNRELATED;
    }
    if (key_of_variable(name) < config_key_count()) {
        return NK_CONFIG_VARIABLE_SETTING;
    }
    const struct config_key *nearest = NULL;
    size_t nearest_distance = TYPO_DISTANCE_MAX + 1;
    for (size_t i = 0; i < config_key_count(); i++) {
        size_t distance = variable_distance(name, config_key_at(i));
        if (distance < nearest_distance) {
            nearest = config_key_at(i);
            nearest_distance = distance;
        }
    }
    if (nearest == NULL) {
        return NK_CONFIG_VARIABLE_UNRELATED;
    }
    char variable[CONFIG_VARIABLE_BYTES];
    config_key_variable(nearest, variable);
    nk_text_add_escaped(out_suggestion, name);
    nk_text_printf(out_suggestion, " is not a setting; did you mean %s?", variable);
    return NK_CONFIG_VARIABLE_MISSPELLED;
}
