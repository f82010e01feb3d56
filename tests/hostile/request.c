#include "tests/hostile/request.h"

#include <time.h>

#include "common/base/limits.h"
#include "proto/wire.h"

/* The gateway adds to a request, so these values leave a margin below its limits. */
constexpr size_t REQUEST_BYTES_MAX = NK_ETCD_REQUEST_BYTES_MAX - 64 * NK_KIB;
constexpr size_t ELEMENTS_MAX = NK_KEYSPACE_OPS_MAX * 9 / 10;

/* The number of keys beyond its dataset that a flow can create. */
constexpr uint64_t NEW_KEYS_MAX = 1000000;

/* The field numbers of TxnRequest.success and RequestOp.request_txn. */
enum { TXN_SUCCESS = 2, OP_TXN = 4 };

struct encoder {
    struct request_source *source;
    struct tenant *tenant;
    struct nk_buf *out;
    size_t start;
    size_t element_count;
    bool is_full;

    /* The number of the last key, at which a range starts. */
    uint64_t key_number;
};

static void encode_fields(struct encoder *encoder, const struct template_field *field);

/* Makes the bytes from `start` to the end of the buffer the contents of a field. */
static void enclose(struct nk_buf *out, size_t start, uint32_t number)
{
    uint8_t header[2 * NK_VARINT_BYTES_MAX];
    size_t size = out->size - start;
    size_t header_bytes = nk_put_varint(header, number << 3 | WIRE_BYTES);
    header_bytes += nk_put_varint(header + header_bytes, size);
    (void)nk_buf_extend(out, header_bytes);
    memmove(out->data + start + header_bytes, out->data + start, size);
    memcpy(out->data + start, header, header_bytes);
}

static uint64_t next_key_number(struct encoder *encoder, struct nk_bytes word)
{
    struct dataset *dataset = encoder->tenant->dataset;
    uint64_t existing = dataset->written_count > 0 ? dataset->written_count : dataset->key_count;
    if (is_word(word, "next")) {
        return encoder->source->key_count++ % existing;
    }
    if (is_word(word, "random")) {
        return nk_prng_below(&encoder->tenant->prng, existing);
    }
    if (is_word(word, "new")) {
        return dataset->key_count + encoder->source->key_count++ % NEW_KEYS_MAX;
    }
    if (is_word(word, "unwritten") && dataset->written_count < dataset->key_count) {
        encoder->is_full = dataset->written_count + 1 == dataset->key_count;
        return dataset->written_count++;
    }
    return 0;
}

static void append_range_end(struct encoder *encoder, const struct template_field *field)
{
    struct nk_buf *out = encoder->out;
    if (is_word(field->word, "dataset")) {
        tenant_append_prefix(encoder->tenant, out);
        out->data[out->size - 1]++;
    } else if (is_word(field->word, "all")) {
        nk_buf_append_string(out, "hostile0");
    } else {
        tenant_append_key(encoder->tenant, encoder->key_number + field->number, out);
    }
}

static void append_contents(struct encoder *encoder, const struct template_field *field)
{
    struct tenant *tenant = encoder->tenant;
    struct nk_buf *out = encoder->out;
    bool is_of_dataset = is_word(field->word, "dataset");
    if (field->meaning == MEANING_KEY && is_word(field->word, "lowest")) {
        nk_buf_append_string(out, "hostile/");
    } else if (field->meaning == MEANING_KEY) {
        encoder->key_number = next_key_number(encoder, field->word);
        tenant_append_key(tenant, encoder->key_number, out);
    } else if (field->meaning == MEANING_RANGE_END) {
        append_range_end(encoder, field);
    } else if (field->meaning == MEANING_PREFIX && is_of_dataset) {
        tenant_append_prefix(tenant, out);
    } else if (field->meaning == MEANING_PREFIX) {
        nk_buf_append_string(out, "hostile/");
    } else if (field->meaning == MEANING_VALUE) {
        size_t offset = nk_prng_below(&tenant->prng, TENANT_VALUE_BYTES_MAX);
        size_t size = is_of_dataset ? tenant->dataset->value_bytes : field->number;
        nk_buf_append(out, nk_bytes_of(tenant->noise + offset, size));
    } else if (field->meaning == MEANING_LEARNED) {
        nk_buf_append(out, nk_buf_bytes(&tenant->learned[field->number]));
    } else if (is_word(field->word, "token")) {
        nk_buf_append_string(out, tenant->token);
    } else if (is_word(field->word, "unique")) {
        nk_buf_printf(out, "%" PRIu64, ++tenant->unique_number);
    } else {
        nk_buf_append(out, field->word);
    }
}

static uint64_t lease_of(struct tenant *tenant, const struct template_field *field)
{
    if (is_word(field->word, "new")) {
        return ++tenant->unique_number;
    }
    if (is_word(field->word, "recent")) {
        return tenant->unique_number - nk_prng_below(&tenant->prng, 1000);
    }
    return is_word(field->word, "dataset") ? tenant->dataset->lease : field->number;
}

static uint64_t number_of(struct encoder *encoder, const struct template_field *field)
{
    struct tenant *tenant = encoder->tenant;
    switch (field->meaning) {
    case MEANING_LEASE:
        return lease_of(tenant, field);
    case MEANING_REVISION:
        return nk_max_u64(nk_subtract_or_zero(tenant->revision, field->number),
                          nk_max_u64(tenant->compacted_revision, 1));
    case MEANING_ID:
        return is_word(field->word, "sequence") ? ++encoder->source->last_id : field->number;
    case MEANING_RETRY_WINDOW:
        return (uint64_t)time(nullptr) * 1000 + field->number;
    default:
        /* A signed number has its sign in the lowest bit. */
        return field->number << (field->descriptor->type == PROTOBUF_C_TYPE_SINT64);
    }
}

static void encode_number(struct encoder *encoder, const struct template_field *field)
{
    uint64_t number = number_of(encoder, field);
    if (number == 0 && field->descriptor->label == PROTOBUF_C_LABEL_NONE &&
        (field->descriptor->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) == 0) {
        return;
    }
    if (field->is_compaction) {
        encoder->tenant->compacted_revision = number;
    }
    bool is_double = field->descriptor->type == PROTOBUF_C_TYPE_DOUBLE;
    nk_buf_append_varint(encoder->out,
                         field->descriptor->id << 3 | (is_double ? WIRE_FIXED64 : WIRE_VARINT));
    if (is_double) {
        nk_buf_append(encoder->out, nk_bytes_of(&(double){(double)number}, sizeof(double)));
    } else {
        nk_buf_append_varint(encoder->out, number);
    }
}

static void encode_elements(struct encoder *encoder, const struct template_field *field)
{
    struct nk_buf *out = encoder->out;
    bool is_repeated = field->descriptor->label == PROTOBUF_C_LABEL_REPEATED;
    for (uint64_t i = 0; i < field->number && !(is_repeated && encoder->is_full); i++) {
        size_t start = out->size;
        encode_fields(encoder, field->children);
        for (uint64_t level = 0; level < field->depth; level++) {
            enclose(out, start, OP_TXN);
            enclose(out, start, TXN_SUCCESS);
        }
        enclose(out, start, field->descriptor->id);

        /* The next element will have about the same size. */
        encoder->element_count += is_repeated + field->depth;
        encoder->is_full |=
            is_repeated && (encoder->element_count >= ELEMENTS_MAX ||
                            out->size - encoder->start + (out->size - start) > REQUEST_BYTES_MAX);
    }
}

static void encode_fields(struct encoder *encoder, const struct template_field *field)
{
    for (; field != nullptr; field = field->next) {
        ProtobufCType type = field->descriptor->type;
        if (field->meaning == MEANING_MESSAGE) {
            encode_elements(encoder, field);
        } else if (type == PROTOBUF_C_TYPE_BYTES || type == PROTOBUF_C_TYPE_STRING ||
                   type == PROTOBUF_C_TYPE_MESSAGE) {
            size_t start = encoder->out->size;
            append_contents(encoder, field);
            enclose(encoder->out, start, field->descriptor->id);
        } else {
            encode_number(encoder, field);
        }
    }
}

void request_append(struct request_source *source, const struct template_field *template,
                    struct nk_buf *out)
{
    struct encoder encoder = {source, source->tenant, out, .start = out->size};
    encode_fields(&encoder, template);
}
