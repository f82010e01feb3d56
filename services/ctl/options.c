#include "services/ctl/options.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "common/env_posix/env_posix.h"

#define MS_PER_MINUTE ((uint64_t)60 * NK_MS_PER_SEC)
#define MS_PER_HOUR   (60 * MS_PER_MINUTE)
#define MS_PER_DAY    (24 * MS_PER_HOUR)

static bool parse_option(const struct ctl_option *options, size_t count, const char *word,
                         const char *next, bool *out_consumed_next, struct nk_text *reason);
static bool parse_version(const char *text, struct ctl_version *out_version);
static bool parse_duration(const char *text, uint64_t *out_ms);

bool ctl_options_parse(const struct ctl_option *options, size_t count, int argc, char **argv,
                       int *out_count, struct nk_text *reason)
{
    int positional_count = 0;
    bool options_ended = false;
    for (int i = 0; i < argc; i++) {
        char *word = argv[i];
        if (options_ended || word[0] != '-' || word[1 + strspn(word + 1, "0123456789")] == '\0') {
            argv[positional_count++] = word;
        } else if (strcmp(word, "--") == 0) {
            options_ended = true;
        } else {
            bool consumed_next = false;
            if (!parse_option(options, count, word, i + 1 < argc ? argv[i + 1] : NULL,
                              &consumed_next, reason)) {
                return false;
            }
            i += consumed_next ? 1 : 0;
        }
    }
    *out_count = positional_count;
    return true;
}

void ctl_suggestion_consider(struct ctl_suggestion *suggestion, const char *candidate)
{
    struct nk_bytes input = nk_bytes_of_string(suggestion->input);
    struct nk_bytes known = nk_bytes_of_string(candidate);
    size_t letters = input.size - strspn(suggestion->input, "-");

    /* An abbreviation counts as one edit, and two swapped letters count as two. */
    size_t distance =
        letters >= 3 && nk_bytes_starts_with(known, input) ? 1 : nk_edit_distance(input, known);
    if (distance <= 2 && distance < letters &&
        (suggestion->best == NULL || distance < suggestion->distance)) {
        suggestion->best = candidate;
        suggestion->distance = distance;
    }
}

static void report_unknown_option(const struct ctl_option *options, size_t count, const char *word,
                                  struct nk_text *reason)
{
    char *name = nk_strdup(word);
    name[strcspn(name, "=")] = '\0';
    struct ctl_suggestion suggestion = {.input = name};
    for (size_t i = 0; i < count; i++) {
        ctl_suggestion_consider(&suggestion, options[i].name);
    }
    nk_text_printf(reason, "unknown option: %s", name);
    if (strcmp(name, "--endpoints") == 0) {
        nk_text_add(reason, "; did you mean --addr?");
    } else if (suggestion.best != NULL) {
        nk_text_printf(reason, "; did you mean %s?", suggestion.best);
    } else {
        nk_text_add(reason, " (see --help; put -- before keys and values that start with -)");
    }
    nk_free(name);
}

/* Parses one option. `word` is "--name" or "--name=value", and `next` is the following argument or
 * NULL. */
static bool parse_option(const struct ctl_option *options, size_t count, const char *word,
                         const char *next, bool *out_consumed_next, struct nk_text *reason)
{
    size_t name_size = strcspn(word, "=");
    const struct ctl_option *option = options;
    while (option < options + count &&
           (strlen(option->name) != name_size || strncmp(option->name, word, name_size) != 0)) {
        option++;
    }
    if (option == options + count) {
        report_unknown_option(options, count, word, reason);
        return false;
    }
    const char *value = word[name_size] == '=' ? word + name_size + 1 : NULL;
    if (option->type == CTL_OPTION_FLAG) {
        if (value != NULL) {
            nk_text_printf(reason, "%s takes no value", option->name);
            return false;
        }
        *(bool *)option->value = true;
        return true;
    }
    if (value == NULL && next != NULL && strncmp(next, "--", 2) == 0) {
        /* If $P is empty, "delete --prefix $P --dry-run" must not delete anything. */
        nk_text_printf(reason, "%s requires a value; write %s=VALUE if the value starts with --",
                       option->name, option->name);
        return false;
    }
    if (value == NULL) {
        value = next;
        *out_consumed_next = true;
    }
    if (value == NULL) {
        nk_text_printf(reason, "%s requires a value", option->name);
        return false;
    }
    if (option->type == CTL_OPTION_TEXT) {
        *(const char **)option->value = value;
        return true;
    }
    if (option->type == CTL_OPTION_TEXTS) {
        struct ctl_texts *texts = option->value;
        if (texts->count == NK_COUNT_OF(texts->items)) {
            nk_text_printf(reason, "%s was specified more than 64 times", option->name);
            return false;
        }
        texts->items[texts->count++] = value;
        return true;
    }
    if (option->type == CTL_OPTION_COUNT) {
        uint64_t number;
        if (!nk_text_parse_u64(nk_bytes_of_string(value), &number) || number > UINT32_MAX) {
            nk_text_printf(reason, "%s requires a non-negative integer", option->name);
            return false;
        }
        *(uint32_t *)option->value = (uint32_t)number;
        return true;
    }
    if (option->type == CTL_OPTION_SIZE) {
        bool is_valid = nk_config_size_parse(nk_bytes_of_string(value), option->value);
        if (!is_valid) {
            nk_text_printf(reason,
                           "%s %s: invalid size; expected a number of bytes, or a number with KiB, "
                           "MiB, GiB or TiB",
                           option->name, value);
        }
        return is_valid;
    }
    bool is_version = option->type == CTL_OPTION_VERSION;
    if (is_version ? parse_version(value, option->value) : parse_duration(value, option->value)) {
        return true;
    }
    nk_text_printf(
        reason, "%s %s%s", option->name, value,
        is_version
            ? ": invalid version; expected TERM.INDEX, such as 1.42, or none for a missing key"
            : ": invalid duration; expected a positive integer with a unit, such as 500ms, 30s, "
              "5m, 2h or 7d");
    return false;
}

static bool parse_version(const char *text, struct ctl_version *out_version)
{
    struct ctl_version version = {.given = true};
    size_t size = strlen(text);
    if (size >= 2 && text[0] == '"' && text[size - 1] == '"') {
        text++;
        size -= 2;
    }
    size_t term_size = strcspn(text, ".");
    if (strcmp(text, "none") != 0 &&
        (term_size >= size || !nk_text_parse_u64(nk_bytes_of(text, term_size), &version.term) ||
         !nk_text_parse_u64(nk_bytes_of(text + term_size + 1, size - term_size - 1),
                            &version.index))) {
        return false;
    }
    *out_version = version;
    return true;
}

static bool parse_duration(const char *text, uint64_t *out_ms)
{
    static const struct {
        const char *name;
        uint64_t ms;
    } units[] = {
        {"ms", 1},          {"s", NK_MS_PER_SEC}, {"m", MS_PER_MINUTE},
        {"h", MS_PER_HOUR}, {"d", MS_PER_DAY},
    };
    size_t digits = strspn(text, "0123456789");
    uint64_t number = 0;
    if (!nk_text_parse_u64(nk_bytes_of(text, digits), &number) || number == 0) {
        return false;
    }
    for (size_t i = 0; i < NK_COUNT_OF(units); i++) {
        if (strcmp(text + digits, units[i].name) == 0 && number <= INT64_MAX / 2 / units[i].ms) {
            *out_ms = number * units[i].ms;
            return true;
        }
    }
    return false;
}

static struct ctl_common *common_defaults(void)
{
    static struct ctl_common defaults;
    if (defaults.addresses == NULL) {
        const char *addresses = getenv(CTL_ADDRESS_VARIABLE);
        defaults.addresses =
            addresses != NULL && addresses[0] != '\0' ? addresses : CTL_ADDRESS_DEFAULT;
        credentials_from_environment(&defaults.files);
    }
    return &defaults;
}

void ctl_common_init(struct ctl_common *common)
{
    *common = *common_defaults();
}

bool ctl_common_parse_leading(int argc, char **argv, int *out_count, struct nk_text *reason)
{
    struct ctl_common *defaults = common_defaults();
    const struct ctl_option options[] = {CTL_COMMON_OPTIONS(defaults)};
    int i = 0;
    while (i < argc && argv[i][0] == '-' && strcmp(argv[i], "--version") != 0) {
        bool consumed_next = false;
        if (!parse_option(options, NK_COUNT_OF(options), argv[i], i + 1 < argc ? argv[i + 1] : NULL,
                          &consumed_next, reason)) {
            return false;
        }
        i += consumed_next ? 2 : 1;
    }
    *out_count = i;
    return true;
}

/* Splits the list of addresses on first use. The result lives until the process exits. */
static struct client_nodes *shared_nodes(const char *addresses)
{
    static struct client_nodes nodes;
    static char *copy;
    if (copy == NULL) {
        copy = nk_strdup(addresses);
        nodes.items = nk_alloc_zero(strlen(copy) + 1, sizeof *nodes.items);
        for (char *rest = copy; rest != NULL;) {
            char *address = strsep(&rest, ",");
            nodes.items[nodes.count++].address = address + strspn(address, " ");
        }
    }
    return &nodes;
}

const char *ctl_cluster_id(const struct ctl_common *common)
{
    const struct client_nodes *nodes = shared_nodes(common->addresses);
    return common->files.cluster != NULL ? common->files.cluster
                                         : nodes->items[nodes->current].cluster_id;
}

void ctl_client_add_node(const struct ctl_common *common, const char *address)
{
    struct client_nodes *nodes = shared_nodes(common->addresses);
    nodes->items = nk_realloc(nodes->items, (nodes->count + 1) * sizeof *nodes->items);
    nodes->items[nodes->count++] = (struct client_node){.address = address};
}

struct client ctl_client(const struct ctl_common *common, struct nk_arena *arena)
{
    bool given = common->timeout_ms != 0;
    return (struct client){
        .nodes = shared_nodes(common->addresses),
        .timeout_ms = given ? common->timeout_ms : CTL_TIMEOUT_MS_DEFAULT,
        .connect_ms = given ? common->timeout_ms : CTL_CONNECT_MS_DEFAULT,
        .files = common->files,
        .arena = arena,
    };
}

struct client ctl_bulk_client(const struct ctl_common *common, struct nk_arena *arena)
{
    struct client client = ctl_client(common, arena);
    client.timeout_ms = common->timeout_ms != 0 ? common->timeout_ms : CTL_BULK_TIMEOUT_MS_DEFAULT;
    return client;
}

void ctl_new_idempotency_key(char out_key[CTL_IDEMPOTENCY_KEY_SIZE])
{
    struct nk_clock clock = env_posix_clock();
    uint64_t high = nk_wall_ms(&clock) << 16 | env_posix_random_seed() >> 48;
    (void)snprintf(out_key, CTL_IDEMPOTENCY_KEY_SIZE, "%016" PRIx64 "%016" PRIx64, high,
                   env_posix_random_seed());
}
