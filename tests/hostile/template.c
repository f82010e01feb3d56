#include "tests/hostile/template.h"

#include <fnmatch.h>
#include <stdio.h>

#include "proto/etcd/v3/rpc.pb-c.h"
#include "tests/hostile/tenant.h"

/* Deeper messages are empty, because transactions can contain themselves. */
constexpr size_t LEVELS_MAX = 7;
constexpr size_t NAME_BYTES_MAX = 160;

/* The word "none" omits a field. request.c interprets the other words. */
struct field_rule {
    /* A shell pattern for the name of the field. */
    const char *pattern;
    enum meaning meaning;
    const char *values;
    enum learned_field learned;
};

#define KEYS "next first lowest random new unwritten"

static const struct field_rule bytes_rules[] = {
    {"key", MEANING_KEY, .values = KEYS},
    {"name", MEANING_KEY, .values = KEYS},
    {"start", MEANING_KEY, .values = "none " KEYS},
    {"*end", MEANING_RANGE_END, .values = "none dataset all 100 10000"},
    {"prefix", MEANING_PREFIX, .values = "dataset all none"},
    {"page_token", MEANING_LEARNED, "none learned", LEARNED_PAGE_TOKEN},
    {"resume_token", MEANING_LEARNED, "none learned", LEARNED_RESUME_TOKEN},
    {"*", MEANING_VALUE, .values = "dataset 0 100 8000 500000 1000000 1400000"},
};

static const struct field_rule string_rules[] = {
    {"consistency", MEANING_TEXT, .values = "none lease linearizable bounded_staleness stale_ok"},
    {"password", MEANING_TEXT, .values = "token wrong"},
    {"*", MEANING_TEXT, .values = "none unique constant etcdserverpb.KV"},
};

static const struct field_rule number_rules[] = {
    {"lease", MEANING_LEASE, .values = "dataset 0 1 2 new recent"},
    {"ID", MEANING_LEASE, .values = "1 0 2 new recent"},
    {"*revision", MEANING_REVISION, .values = "none 0 1 100 10000 1000000"},
    {"rev", MEANING_REVISION, .values = "none 0 1"},
    {"delta", MEANING_NUMBER, .values = "1 0 10000"},
    {"TTL", MEANING_NUMBER, .values = "3600 1 2 5"},
    {"ttl_ms", MEANING_NUMBER, .values = "none 1 2000 60000"},
    {"id", MEANING_ID, .values = "sequence 0 1"},
    {"watch_id", MEANING_ID, .values = "sequence 0 1"},
    {"retry_until_ms", MEANING_RETRY_WINDOW, .values = "none 10000"},
    {"*", MEANING_NUMBER, .values = "0 1 2 500 10000 4294967295"},
};

/* These rules replace the fields of a message by those of an earlier response. */
static const struct field_rule message_rules[] = {
    {"if_match", MEANING_LEARNED, "none learned", LEARNED_VERSION},
    {"leader", MEANING_LEARNED, "learned none", LEARNED_LEADER},
    {"*", MEANING_MESSAGE, .values = ""},
};

struct builder {
    struct choices *choices;
    struct nk_arena *arena;
    size_t level;
};

static struct template_field *
build_message(struct builder *builder, const ProtobufCMessageDescriptor *type, const char *path);

static const struct field_rule *rule_for(const ProtobufCFieldDescriptor *field)
{
    static const struct field_rule bool_rule = {"*", MEANING_NUMBER, .values = "0 1"};
    const struct field_rule *rule = field->type == PROTOBUF_C_TYPE_BYTES     ? bytes_rules
                                    : field->type == PROTOBUF_C_TYPE_STRING  ? string_rules
                                    : field->type == PROTOBUF_C_TYPE_MESSAGE ? message_rules
                                    : field->type == PROTOBUF_C_TYPE_BOOL    ? &bool_rule
                                                                             : number_rules;
    while (fnmatch(rule->pattern, field->name, 0) != 0) {
        rule++;
    }
    return rule;
}

static struct template_field *append_field(struct builder *builder, struct template_field ***tail,
                                           struct template_field field)
{
    struct template_field *copy = nk_arena_alloc(builder->arena, sizeof *copy);
    *copy = field;
    **tail = copy;
    *tail = &copy->next;
    return copy;
}

static bool is_in_oneof(const ProtobufCFieldDescriptor *field)
{
    return (field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) != 0;
}

/* The gateway's descriptors declare a nested transaction as bytes. */
static bool is_nested_txn(const ProtobufCFieldDescriptor *field)
{
    return strcmp(field->name, "request_txn") == 0;
}

static uint64_t choose_element_count(struct builder *builder, const ProtobufCFieldDescriptor *field,
                                     const char *name, bool is_second_group)
{
    if (field->label != PROTOBUF_C_LABEL_REPEATED) {
        return 1;
    }
    const char *counts = "0 1 5 32 64 128 1000";

    /* Most choices of a random request would otherwise belong to its rarely used parts. */
    if (is_second_group || strcmp(field->name, "compare") == 0 ||
        strcmp(field->name, "failure") == 0) {
        struct choices rarely = *builder->choices;
        rarely.random_per_million /= 2;
        return choose_number(&rarely, name, counts);
    }
    return number_of_word(choose_evenly(builder->choices, name, counts));
}

static void build_elements(struct builder *builder, const ProtobufCFieldDescriptor *field,
                           const char *path, bool is_second_group, struct template_field ***tail)
{
    char name[NAME_BYTES_MAX];
    (void)snprintf(name, sizeof name, "%s%s%s", path, field->name, is_second_group ? "2" : "");
    uint64_t count = choose_element_count(builder, field, name, is_second_group);
    if (count == 0) {
        return;
    }
    struct template_field *elements =
        append_field(builder, tail, (struct template_field){.descriptor = field, .number = count});

    /* The choice "case" already names the member of a oneof. */
    char child_path[NAME_BYTES_MAX + 1];
    (void)snprintf(child_path, sizeof child_path, is_in_oneof(field) ? "%s" : "%s.",
                   is_in_oneof(field) ? path : name);
    const ProtobufCMessageDescriptor *type = field->descriptor;
    if (is_nested_txn(field)) {
        type = &etcdserverpb__txn_request__descriptor;
        (void)snprintf(name, sizeof name, "%sdepth", path);
        elements->depth = choose_number(builder->choices, name, "0 8 40");
    }
    elements->children = build_message(builder, type, child_path);
}

static void build_enum(struct builder *builder, const ProtobufCFieldDescriptor *field,
                       const char *name, struct template_field ***tail)
{
    const ProtobufCEnumDescriptor *type = field->descriptor;
    bool is_repeated = field->label == PROTOBUF_C_LABEL_REPEATED;
    struct nk_buf values = {};
    nk_buf_append_string(&values, is_repeated ? "none " : "");
    for (unsigned i = 0; i < type->n_values; i++) {
        nk_buf_printf(&values, "%s ", type->values[i].name);
    }
    nk_buf_append_u8(&values, 0);
    struct nk_bytes word = choose_word(builder->choices, name, (const char *)values.data);
    for (unsigned i = 0; i < type->n_values; i++) {
        if (is_word(word, type->values[i].name)) {
            (void)append_field(builder, tail,
                               (struct template_field){.descriptor = field,
                                                       .meaning = MEANING_NUMBER,
                                                       .number = (uint64_t)type->values[i].value});
        }
    }
    nk_buf_deinit(&values);
}

static void build_field(struct builder *builder, const ProtobufCFieldDescriptor *field,
                        const char *path, struct template_field ***tail)
{
    const struct field_rule *rule = rule_for(field);
    char name[NAME_BYTES_MAX];
    (void)snprintf(name, sizeof name, "%s%s", path, field->name);
    if (rule->meaning == MEANING_MESSAGE || is_nested_txn(field)) {
        build_elements(builder, field, path, false, tail);
        if (field->label == PROTOBUF_C_LABEL_REPEATED) {
            build_elements(builder, field, path, true, tail);
        }
    } else if (field->type == PROTOBUF_C_TYPE_ENUM) {
        build_enum(builder, field, name, tail);
    } else {
        /* A Compact request is useless without a revision. */
        bool is_compaction = field == &etcdserverpb__compaction_request__descriptor.fields[0];
        struct nk_bytes word = (rule->meaning == MEANING_RANGE_END ? choose_evenly : choose_word)(
            builder->choices, name, is_compaction ? "0 100 10000" : rule->values);
        uint64_t number = rule->meaning == MEANING_LEARNED ? rule->learned : number_of_word(word);
        if (!is_word(word, "none") || (is_in_oneof(field) && rule->meaning == MEANING_TEXT)) {
            (void)append_field(builder, tail,
                               (struct template_field){field, rule->meaning, word, .number = number,
                                                       .is_compaction = is_compaction});
        }
    }
}

/* Chooses one member of the oneof whose first member is `first`. */
static const ProtobufCFieldDescriptor *choose_member(struct builder *builder,
                                                     const ProtobufCMessageDescriptor *type,
                                                     const ProtobufCFieldDescriptor *first,
                                                     const char *path)
{
    struct nk_buf values = {};
    for (const ProtobufCFieldDescriptor *field = first; field < type->fields + type->n_fields;
         field++) {
        if (is_in_oneof(field) && field->quantifier_offset == first->quantifier_offset) {
            nk_buf_printf(&values, "%s ", field->name);
        }
    }
    nk_buf_append_u8(&values, 0);
    char name[NAME_BYTES_MAX];
    (void)snprintf(name, sizeof name, "%scase", path);

    /* The first kind of a request, such as the creation of a watch, is its most important one. */
    struct nk_bytes word = (builder->level == 1 ? choose_word : choose_evenly)(
        builder->choices, name, (const char *)values.data);
    const ProtobufCFieldDescriptor *member = first;
    while (!is_word(word, member->name)) {
        member++;
    }
    nk_buf_deinit(&values);
    return member;
}

/* Removes each field X whose sibling ignore_X is set, because such a request is rejected. */
static struct template_field *remove_ignored(struct template_field *first)
{
    static const char prefix[] = "ignore_";
    for (const struct template_field *flag = first; flag != nullptr; flag = flag->next) {
        const char *name = flag->descriptor->name;
        if (flag->number == 0 || strncmp(name, prefix, sizeof prefix - 1) != 0) {
            continue;
        }
        for (struct template_field **link = &first; *link != flag; link = &(*link)->next) {
            if (strcmp((*link)->descriptor->name, name + sizeof prefix - 1) == 0) {
                *link = (*link)->next;
                break;
            }
        }
    }
    return first;
}

static struct template_field *
build_message(struct builder *builder, const ProtobufCMessageDescriptor *type, const char *path)
{
    struct template_field *first = nullptr;
    struct template_field **tail = &first;
    unsigned chosen_oneof = 0;
    builder->level++;
    for (unsigned i = 0; i < type->n_fields && builder->level <= LEVELS_MAX; i++) {
        const ProtobufCFieldDescriptor *field = &type->fields[i];
        if (!is_in_oneof(field)) {
            build_field(builder, field, path, &tail);
        } else if (field->quantifier_offset != chosen_oneof) {
            chosen_oneof = field->quantifier_offset;
            build_field(builder, choose_member(builder, type, field, path), path, &tail);
        }
    }
    builder->level--;
    return remove_ignored(first);
}

struct template_field *template_new(const ProtobufCMessageDescriptor *type, const char *path,
                                    struct choices *choices, struct nk_arena *arena)
{
    return build_message(&(struct builder){.choices = choices, .arena = arena}, type, path);
}
