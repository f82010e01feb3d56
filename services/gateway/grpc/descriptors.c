#include "services/gateway/grpc/descriptors.h"

#include "common/base/assert.h"
#include "common/base/units.h"
#include "proto/wire.h"

/* The descriptors of all services, as a google.protobuf.FileDescriptorSet. */
static const uint8_t descriptor_set[] = {
#embed "descriptors.ds"
};

/* Field numbers in google.protobuf.FileDescriptorSet and FileDescriptorProto. */
#define FIELD_FILE    1
#define FIELD_PACKAGE 2

/* The kinds of descriptors. The table below lists the fields in which each kind nests other
 * declarations. */
enum kind { FILE_KIND, MESSAGE, ENUMERATION, SERVICE, LEAF };

static const struct {
    enum kind outer;
    uint32_t number;
    enum kind inner;
} declarations[] = {
    {FILE_KIND, 4, MESSAGE},
    {FILE_KIND, 5, ENUMERATION},
    {FILE_KIND, DESCRIPTOR_FILE_SERVICE, SERVICE},
    {FILE_KIND, 7, LEAF},
    {MESSAGE, 2, LEAF},
    {MESSAGE, 3, MESSAGE},
    {MESSAGE, 4, ENUMERATION},
    {MESSAGE, 6, LEAF},
    {MESSAGE, 8, LEAF},
    {SERVICE, 2, LEAF},
    {ENUMERATION, 2, LEAF},
};

static bool declares(struct nk_bytes outer, enum kind kind, struct nk_bytes symbol);
static bool matches_or_declares(struct nk_bytes inner, enum kind kind, struct nk_bytes symbol);
static bool strip_scope(struct nk_bytes symbol, struct nk_bytes scope, struct nk_bytes *out_rest);
static struct nk_bytes first_field(struct nk_bytes message, uint32_t number);

bool descriptors_next(size_t *position, struct descriptor_file *out_file)
{
    struct nk_bytes set = nk_bytes_of(descriptor_set, sizeof descriptor_set);
    struct nk_bytes file;
    if (!descriptor_next_field(set, FIELD_FILE, position, &file)) {
        return false;
    }
    *out_file = (struct descriptor_file){
        .bytes = file,
        .name = first_field(file, DESCRIPTOR_NAME),
        .package = first_field(file, FIELD_PACKAGE),
    };
    return true;
}

bool descriptors_find(struct nk_bytes name, struct descriptor_file *out_file)
{
    size_t position = 0;
    while (descriptors_next(&position, out_file)) {
        if (nk_bytes_equal(out_file->name, name)) {
            return true;
        }
    }
    return false;
}

bool descriptor_declares(const struct descriptor_file *file, struct nk_bytes symbol)
{
    struct nk_bytes rest;
    return strip_scope(symbol, file->package, &rest) && declares(file->bytes, FILE_KIND, rest);
}

bool descriptor_next_field(struct nk_bytes message, uint32_t number, size_t *position,
                           struct nk_bytes *out_field)
{
    struct wire_field field;
    enum nk_err err = NK_OK;
    while ((err = wire_next(message, position, &field)) == NK_OK) {
        if (field.number == number && field.type == WIRE_BYTES) {
            *out_field = field.bytes;
            return true;
        }
    }

    /* The bytes are well formed, because protoc generated them. */
    NK_ASSERT(err == NK_NOT_FOUND);
    return false;
}

/* Searches the declarations nested in `outer`. The recursion depth is bounded by the number of
 * components in the symbol. */
static bool declares(struct nk_bytes outer, enum kind kind, struct nk_bytes symbol)
{
    for (size_t i = 0; i < NK_COUNT_OF(declarations); i++) {
        if (declarations[i].outer != kind) {
            continue;
        }
        size_t position = 0;
        struct nk_bytes inner;
        while (descriptor_next_field(outer, declarations[i].number, &position, &inner)) {
            if (matches_or_declares(inner, declarations[i].inner, symbol)) {
                return true;
            }
        }
    }
    return false;
}

static bool matches_or_declares(struct nk_bytes inner, enum kind kind, struct nk_bytes symbol)
{
    struct nk_bytes name = first_field(inner, DESCRIPTOR_NAME);
    struct nk_bytes rest;
    if (nk_bytes_equal(name, symbol)) {
        return true;
    }

    /* Enum values are siblings of their enum, not children. */
    if (kind == ENUMERATION) {
        return declares(inner, kind, symbol);
    }
    return kind != LEAF && strip_scope(symbol, name, &rest) && declares(inner, kind, rest);
}

/* Removes a scope prefix from a symbol. For example, "a.b.C" in scope "a.b" yields "C". Returns
 * false if the symbol is not in the scope. */
static bool strip_scope(struct nk_bytes symbol, struct nk_bytes scope, struct nk_bytes *out_rest)
{
    if (symbol.size <= scope.size || !nk_bytes_starts_with(symbol, scope) ||
        symbol.data[scope.size] != '.') {
        return false;
    }
    *out_rest = nk_bytes_of(symbol.data + scope.size + 1, symbol.size - scope.size - 1);
    return true;
}

static struct nk_bytes first_field(struct nk_bytes message, uint32_t number)
{
    size_t position = 0;
    struct nk_bytes part = nk_bytes_of(NULL, 0);
    (void)descriptor_next_field(message, number, &position, &part);
    return part;
}
