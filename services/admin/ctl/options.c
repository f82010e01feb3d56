#include "services/admin/ctl/options.h"

#include <stdlib.h>

#include "common/base/units.h"

#define MS_PER_MINUTE ((uint64_t)60 * NK_MS_PER_SEC)
#define MS_PER_HOUR   (60 * MS_PER_MINUTE)
#define MS_PER_DAY    (24 * MS_PER_HOUR)

static bool parse_option(const struct ctl_option *options, size_t count, const char *word,
                         const char *next, bool *out_took_next, struct nk_text *reason);
static bool parse_version(const char *text, struct ctl_version *out_version);
static bool parse_duration(const char *text, uint64_t *out_ms);

bool ctl_options_parse(const struct ctl_option *options, size_t count, int argc, char **argv,
                       int *out_count, struct nk_text *reason)
{
    int words = 0;
    bool only_words = false;
    for (int i = 0; i < argc; i++) {
        char *word = argv[i];
        if (only_words || word[0] != '-' || word[1] == '\0') {
            argv[words++] = word;
        } else if (strcmp(word, "--") == 0) {
            only_words = true;
        } else {
            bool took_next = false;
            if (!parse_option(options, count, word, i + 1 < argc ? argv[i + 1] : NULL, &took_next,
                              reason)) {
                return false;
            }
            i += took_next ? 1 : 0;
        }
    }
    *out_count = words;
    return true;
}

/* Parses one option. `word` is "--name" or "--name=value", and `next` is the following argument or
 * NULL. */
static bool parse_option(const struct ctl_option *options, size_t count, const char *word,
                         const char *next, bool *out_took_next, struct nk_text *reason)
{
    size_t name_size = strcspn(word, "=");
    const struct ctl_option *option = options;
    while (option < options + count &&
           (strlen(option->name) != name_size || strncmp(option->name, word, name_size) != 0)) {
        option++;
    }
    if (option == options + count) {
        nk_text_printf(
            reason, "unknown option: %s (put -- before keys and values that start with -)", word);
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
    if (value == NULL) {
        value = next;
        *out_took_next = true;
    }
    if (value == NULL) {
        nk_text_printf(reason, "%s needs a value", option->name);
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
    bool is_version = option->type == CTL_OPTION_VERSION;
    if (is_version ? parse_version(value, option->value) : parse_duration(value, option->value)) {
        return true;
    }
    nk_text_printf(
        reason, "%s %s%s", option->name, value,
        is_version
            ? ": invalid version; expected TERM.INDEX, such as 1.42, or none for a missing key"
            : ": invalid duration; expected an integer with a unit, such as 500ms, 30s, 5m, 2h or "
              "7d");
    return false;
}

static bool parse_version(const char *text, struct ctl_version *out_version)
{
    struct ctl_version version = {.given = true};
    size_t term_size = strcspn(text, ".");
    if (strcmp(text, "none") != 0 &&
        (text[term_size] != '.' ||
         !nk_text_parse_u64(nk_bytes_of(text, term_size), &version.term) ||
         !nk_text_parse_u64(nk_bytes_of_string(text + term_size + 1), &version.index))) {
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

void ctl_common_init(struct ctl_common *common)
{
    const char *address = getenv(CTL_ADDRESS_VARIABLE);
    *common = (struct ctl_common){
        .address = address != NULL && address[0] != '\0' ? address : CTL_ADDRESS_DEFAULT,
    };
    credentials_from_environment(&common->files);
}

struct client ctl_client(const struct ctl_common *common, struct nk_arena *arena)
{
    bool given = common->timeout_ms != 0;
    return (struct client){
        .address = common->address,
        .timeout_ms = given ? common->timeout_ms : CTL_TIMEOUT_MS_DEFAULT,
        .connect_ms = given ? common->timeout_ms : CTL_CONNECT_MS_DEFAULT,
        .files = common->files,
        .arena = arena,
    };
}
