/* Parses the configuration file from libyaml's event stream. It supports a single document with
 * nested mappings, scalars and lists of scalars. Keys may also be dotted, as in "raft.lease_ms:
 * 900".
 *
 * Anchors, aliases and tags are rejected, and nesting is limited by the table of keys, so memory
 * use is proportional to the size of the file and the parser never recurses. */

#include "settings.h"

#include <yaml.h>

#include "common/base/assert.h"
#include "common/base/user_text.h"

#include "value.h"

#define DEPTH_MAX    ((size_t)8)
#define SECTIONS_MAX ((size_t)32)

/* The state of the parser. */
struct walk {
    yaml_parser_t parser;
    struct nk_settings *settings;
    struct nk_config_error *error;
    const char *file_name;
    struct nk_bytes text;

    /* The dotted name of the current section or key. */
    char path[2 * CONFIG_NAME_BYTES_MAX];
    size_t path_size;

    /* The value of path_size for each open section. The first element is 0. */
    size_t section_sizes[DEPTH_MAX];

    /* The number of open mappings, including the root. */
    size_t depth;

    /* The sections seen so far, which are used to detect duplicates. */
    struct {
        char name[CONFIG_NAME_BYTES_MAX];
        size_t name_size;
        uint64_t line;
    } sections[SECTIONS_MAX];
    size_t section_count;
};

static struct config_origin origin_at(const struct walk *walk, yaml_mark_t mark)
{
    struct config_origin origin = {CONFIG_FROM_FILE, walk->file_name, (uint64_t)mark.line + 1};
    return origin;
}

static struct nk_bytes scalar_text(const yaml_event_t *event)
{
    return nk_bytes_of(event->data.scalar.value, event->data.scalar.length);
}

static enum nk_err error_at(const struct walk *walk, yaml_mark_t mark, const char *what)
{
    struct config_origin origin = origin_at(walk, mark);
    return config_error_at(walk->error, &origin, nk_bytes_of(NULL, 0), what);
}

/* ---- Events ---- */

static enum nk_err yaml_problem(const struct walk *walk);
static enum nk_err reject_unsupported_yaml(const struct walk *walk, const yaml_event_t *event);

/* Reads the next event, which the caller must delete. Rejects unsupported YAML features. */
static enum nk_err next_event(struct walk *walk, yaml_event_t *out_event)
{
    if (!yaml_parser_parse(&walk->parser, out_event)) {
        return yaml_problem(walk);
    }
    enum nk_err err = reject_unsupported_yaml(walk, out_event);
    if (err != NK_OK) {
        yaml_event_delete(out_event);
    }
    return err;
}

static enum nk_err yaml_problem(const struct walk *walk)
{
    struct config_origin origin = {CONFIG_FROM_FILE, walk->file_name,
                                   nk_config_yaml_error_line(&walk->parser, walk->text)};
    char memory[256];
    struct nk_text what;
    nk_text_init(&what, memory, sizeof memory);
    nk_text_printf(&what, "invalid YAML: %s",
                   walk->parser.problem == NULL ? "out of memory" : walk->parser.problem);
    return config_error_at(walk->error, &origin, nk_bytes_of(NULL, 0), memory);
}

static enum nk_err reject_unsupported_yaml(const struct walk *walk, const yaml_event_t *event)
{
    const yaml_char_t *anchor = NULL;
    const yaml_char_t *tag = NULL;
    switch (event->type) {
    case YAML_SCALAR_EVENT:
        anchor = event->data.scalar.anchor;
        tag = event->data.scalar.tag;
        break;
    case YAML_SEQUENCE_START_EVENT:
        anchor = event->data.sequence_start.anchor;
        tag = event->data.sequence_start.tag;
        break;
    case YAML_MAPPING_START_EVENT:
        anchor = event->data.mapping_start.anchor;
        tag = event->data.mapping_start.tag;
        break;
    default:
        break;
    }
    if (event->type == YAML_ALIAS_EVENT || anchor != NULL) {
        return error_at(
            walk, event->start_mark,
            "anchors and aliases (& and *) are not supported; specify the value directly");
    }
    if (tag != NULL) {
        return error_at(walk, event->start_mark, "tags (!) are not supported; remove the tag");
    }
    return NK_OK;
}

/* ---- The document ---- */

static enum nk_err read_stream(struct walk *walk);

/* Extends the error message with a likely cause that an editor does not display. */
static void explain_invisible_cause(const struct walk *walk)
{
    size_t size = strlen(walk->error->text);
    struct nk_text hint;
    nk_text_init(&hint, walk->error->text + size, sizeof walk->error->text - size);
    nk_config_yaml_explain(&walk->parser, walk->text, &hint);
}

enum nk_err config_read_file(struct nk_settings *settings, const struct nk_config_input *input,
                             struct nk_config_error *error)
{
    if (input->file_name == NULL) {
        return NK_OK;
    }
    struct walk walk = {.settings = settings, .error = error, .file_name = input->file_name};
    struct config_origin start = {CONFIG_FROM_FILE, input->file_name, 1};
    if (input->file_text.size > NK_CONFIG_FILE_BYTES_MAX) {
        return config_error_at(error, &start, nk_bytes_of(NULL, 0),
                               "the file is too large; it must be at most 1 MiB");
    }
    if (!yaml_parser_initialize(&walk.parser)) {
        return config_error_at(error, &start, nk_bytes_of(NULL, 0), "out of memory");
    }
    struct nk_buf text = {0};
    nk_buf_append(&text, input->file_text);
    nk_user_text_normalize(&text);
    walk.text = nk_buf_bytes(&text);
    static const uint8_t empty_input = 0;
    yaml_parser_set_input_string(&walk.parser, text.size > 0 ? text.data : &empty_input, text.size);
    enum nk_err err = read_stream(&walk);
    if (err != NK_OK) {
        explain_invisible_cause(&walk);
    }
    yaml_parser_delete(&walk.parser);
    nk_buf_deinit(&text);
    return err;
}

static enum nk_err expect_event(struct walk *walk, yaml_event_type_t type, const char *message);
static enum nk_err read_root(struct walk *walk);

static enum nk_err read_stream(struct walk *walk)
{
    enum nk_err err = expect_event(walk, YAML_STREAM_START_EVENT, "invalid YAML");
    if (err != NK_OK) {
        return err;
    }
    yaml_event_t event;
    err = next_event(walk, &event);
    if (err != NK_OK) {
        return err;
    }
    bool empty = event.type == YAML_STREAM_END_EVENT;
    yaml_event_delete(&event);
    if (empty) {
        return NK_OK;
    }
    err = read_root(walk);
    if (err == NK_OK) {
        err = expect_event(walk, YAML_DOCUMENT_END_EVENT, "expected the end of the document");
    }
    if (err == NK_OK) {
        err = expect_event(walk, YAML_STREAM_END_EVENT,
                           "the file must contain only one YAML document");
    }
    return err;
}

static enum nk_err expect_event(struct walk *walk, yaml_event_type_t type, const char *message)
{
    yaml_event_t event;
    enum nk_err err = next_event(walk, &event);
    if (err != NK_OK) {
        return err;
    }
    if (event.type != type) {
        err = error_at(walk, event.start_mark, message);
    }
    yaml_event_delete(&event);
    return err;
}

/* Returns whether a scalar is an unquoted "", "~" or "null". */
static bool is_null(const yaml_event_t *event)
{
    struct nk_bytes text = scalar_text(event);
    return event->data.scalar.style == YAML_PLAIN_SCALAR_STYLE &&
           (text.size == 0 || nk_bytes_equal(text, nk_bytes_of_string("~")) ||
            nk_bytes_equal(text, nk_bytes_of_string("null")));
}

static enum nk_err read_member(struct walk *walk, const yaml_event_t *key);

/* Reads the root node, which must be a mapping or empty. */
static enum nk_err read_root(struct walk *walk)
{
    yaml_event_t event;
    enum nk_err err = next_event(walk, &event);
    if (err != NK_OK) {
        return err;
    }
    if (event.type == YAML_MAPPING_START_EVENT) {
        walk->depth = 1;
    } else if (event.type != YAML_SCALAR_EVENT || !is_null(&event)) {
        err =
            error_at(walk, event.start_mark, "the file must be a mapping of \"key: value\" pairs");
    }
    yaml_event_delete(&event);
    while (err == NK_OK && walk->depth > 0) {
        walk->path_size = walk->section_sizes[walk->depth - 1];
        err = next_event(walk, &event);
        if (err != NK_OK) {
            return err;
        }
        if (event.type == YAML_MAPPING_END_EVENT) {
            walk->depth--;
        } else if (event.type == YAML_SCALAR_EVENT) {
            err = read_member(walk, &event);
        } else {
            err = error_at(walk, event.start_mark, "a key must be a string");
        }
        yaml_event_delete(&event);
    }
    return err;
}

/* ---- Keys and values ---- */

static bool path_push(struct walk *walk, struct nk_bytes name);
static enum nk_err read_value(struct walk *walk, const struct config_origin *origin,
                              const yaml_event_t *value);

static enum nk_err read_member(struct walk *walk, const yaml_event_t *key)
{
    struct config_origin origin = origin_at(walk, key->start_mark);
    struct nk_bytes name = scalar_text(key);
    if (name.size == 0 || !path_push(walk, name)) {
        return config_unknown_key(walk->error, &origin, name, NULL);
    }
    yaml_event_t value;
    enum nk_err err = next_event(walk, &value);
    if (err == NK_OK) {
        err = read_value(walk, &origin, &value);
        yaml_event_delete(&value);
    }
    return err;
}

static bool path_push(struct walk *walk, struct nk_bytes name)
{
    size_t dot = walk->path_size > 0 ? 1 : 0;
    if (name.size + dot > sizeof walk->path - walk->path_size) {
        return false;
    }
    if (dot > 0) {
        walk->path[walk->path_size] = '.';
    }
    memcpy(walk->path + walk->path_size + dot, name.data, name.size);
    walk->path_size += dot + name.size;
    return true;
}

static enum nk_err open_section(struct walk *walk, const struct config_origin *origin,
                                const yaml_event_t *value);
static enum nk_err read_list(struct walk *walk, size_t key, const struct config_origin *origin);
static enum nk_err skip_collection(struct walk *walk);

static enum nk_err record_invalid_value(struct walk *walk, size_t key,
                                        const struct config_origin *origin, struct nk_bytes value)
{
    struct nk_config_error rejection;
    enum nk_err err = config_invalid_value(&rejection, origin, config_key_at(key), value);
    NK_ASSERT(err == NK_INVALID);
    return config_set_invalid(walk->settings, key, origin, &rejection, walk->error);
}

static enum nk_err read_value(struct walk *walk, const struct config_origin *origin,
                              const yaml_event_t *value)
{
    struct nk_bytes path = nk_bytes_of(walk->path, walk->path_size);
    if (config_key_is_section(path)) {
        return open_section(walk, origin, value);
    }
    size_t key = config_key_find(path);
    struct nk_bytes text = nk_bytes_of(NULL, 0);
    if (value->type == YAML_SCALAR_EVENT) {
        text = scalar_text(value);
    }
    if (key == config_key_count()) {
        return config_unknown_key(walk->error, origin, path,
                                  value->type == YAML_SCALAR_EVENT ? &text : NULL);
    }
    const struct config_key *row = config_key_at(key);
    if (value->type == YAML_SEQUENCE_START_EVENT && config_type_is_list(row->type)) {
        return read_list(walk, key, origin);
    }
    if (value->type != YAML_SCALAR_EVENT) {
        text = nk_bytes_of_string(value->type == YAML_SEQUENCE_START_EVENT ? "[...]" : "{...}");
        enum nk_err err = skip_collection(walk);
        return err == NK_OK ? record_invalid_value(walk, key, origin, text) : err;
    }
    if (is_null(value)) {
        return record_invalid_value(walk, key, origin, text);
    }
    return config_set(walk->settings, key, origin, text, walk->error);
}

/* Skips the rest of a sequence or mapping, so that "[x" is reported as a YAML syntax error rather
 * than as an invalid value. */
static enum nk_err skip_collection(struct walk *walk)
{
    size_t open = 1;
    while (open > 0) {
        yaml_event_t event;
        enum nk_err err = next_event(walk, &event);
        if (err != NK_OK) {
            return err;
        }
        if (event.type == YAML_SEQUENCE_START_EVENT || event.type == YAML_MAPPING_START_EVENT) {
            open++;
        } else if (event.type == YAML_SEQUENCE_END_EVENT || event.type == YAML_MAPPING_END_EVENT) {
            open--;
        }
        yaml_event_delete(&event);
    }
    return NK_OK;
}

static enum nk_err open_section(struct walk *walk, const struct config_origin *origin,
                                const yaml_event_t *value)
{
    if (value->type != YAML_MAPPING_START_EVENT &&
        !(value->type == YAML_SCALAR_EVENT && is_null(value))) {
        struct nk_bytes path = nk_bytes_of(walk->path, walk->path_size);
        return config_error_at(walk->error, origin, path,
                               "is a section; it must contain indented keys");
    }
    for (size_t i = 0; i < walk->section_count; i++) {
        if (walk->sections[i].name_size == walk->path_size &&
            memcmp(walk->sections[i].name, walk->path, walk->path_size) == 0) {
            struct config_origin other = {CONFIG_FROM_FILE, walk->file_name,
                                          walk->sections[i].line};
            char name[CONFIG_NAME_BYTES_MAX + 1];
            memcpy(name, walk->path, walk->path_size);
            name[walk->path_size] = '\0';
            return config_duplicate_key(walk->error, origin, name, &other);
        }
    }
    /* These bounds hold because each section is a prefix of a known key and occurs only once. */
    NK_ASSERT(walk->section_count < SECTIONS_MAX);
    NK_ASSERT(walk->path_size <= CONFIG_NAME_BYTES_MAX);
    memcpy(walk->sections[walk->section_count].name, walk->path, walk->path_size);
    walk->sections[walk->section_count].name_size = walk->path_size;
    walk->sections[walk->section_count].line = origin->line;
    walk->section_count++;
    if (value->type == YAML_MAPPING_START_EVENT) {
        NK_ASSERT(walk->depth < DEPTH_MAX);
        walk->section_sizes[walk->depth++] = walk->path_size;
    }
    return NK_OK;
}

/* A list that is being parsed. `rejection` describes the first invalid item, or is empty. */
struct list {
    struct nk_bytes items[NK_CONFIG_LIST_MAX];
    size_t count;
    struct nk_config_error rejection;
};

static enum nk_err read_item(struct walk *walk, size_t key, const yaml_event_t *event,
                             struct list *list);

static enum nk_err read_list(struct walk *walk, size_t key, const struct config_origin *origin)
{
    struct list list = {.count = 0};
    for (;;) {
        yaml_event_t event;
        enum nk_err err = next_event(walk, &event);
        if (err != NK_OK) {
            return err;
        }
        bool end = event.type == YAML_SEQUENCE_END_EVENT;
        if (!end) {
            err = read_item(walk, key, &event, &list);
        }
        yaml_event_delete(&event);
        if (err != NK_OK) {
            return err;
        }
        if (end && list.rejection.text[0] != '\0') {
            return config_set_invalid(walk->settings, key, origin, &list.rejection, walk->error);
        }
        if (end) {
            return config_set_list(walk->settings, key, origin, list.items, list.count,
                                   walk->error);
        }
    }
}

static enum nk_err read_item(struct walk *walk, size_t key, const yaml_event_t *event,
                             struct list *list)
{
    struct config_origin origin = origin_at(walk, event->start_mark);
    const struct config_key *row = config_key_at(key);
    bool nested = event->type != YAML_SCALAR_EVENT;
    struct nk_bytes text = nested ? nk_bytes_of_string("a nested value") : scalar_text(event);
    if (!nested && list->count < NK_CONFIG_LIST_MAX && config_item_valid(row, text)) {
        list->items[list->count++] =
            nk_bytes_of(config_copy_text(&walk->settings->arena, text), text.size);
    } else if (list->rejection.text[0] == '\0') {
        enum nk_err err = config_invalid_value(&list->rejection, &origin, row, text);
        NK_ASSERT(err == NK_INVALID);
    }
    return nested ? skip_collection(walk) : NK_OK;
}
