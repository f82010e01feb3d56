#include "services/gateway/grpc/transport/field_counter.h"

#include "common/base/units.h"

/* The length and the bytes of the string "te", without and with Huffman coding. */
#define TE_LITERAL 0x027465u
#define TE_HUFFMAN 0x82497Fu

static void begin_field(struct field_counter *counter, uint8_t byte)
{
    bool is_indexed = byte >= 0x80;
    bool is_size_update = (byte & 0xE0) == 0x20;
    uint8_t prefix = is_indexed ? 0x7F : byte >= 0x40 ? 0x3F : is_size_update ? 0x1F : 0x0F;
    counter->count += !is_size_update;
    if (!is_indexed && !is_size_update) {
        /* An index of 0 means that the name precedes the value. */
        counter->remaining_strings = (byte & prefix) == 0 ? 2 : 1;
    }
    counter->is_in_integer = (byte & prefix) == prefix;
    counter->weight = 0;
}

static void begin_string(struct field_counter *counter, uint8_t byte)
{
    counter->remaining_strings--;
    counter->skip_bytes = byte & 0x7F;
    counter->is_in_integer = counter->skip_bytes == 0x7F;
    counter->weight = 1;
    counter->short_name = counter->remaining_strings == 1 && counter->skip_bytes == 2 ? byte : 0;
}

void field_counter_add(struct field_counter *counter, struct nk_bytes bytes)
{
    for (size_t at = 0; at < bytes.size;) {
        uint8_t byte = bytes.data[at];
        size_t size = 1;
        if (counter->is_in_integer) {
            counter->skip_bytes += (byte & 0x7Fu) * counter->weight;
            counter->weight <<= 7;
            counter->is_in_integer = byte >= 0x80;
        } else if (counter->skip_bytes > 0 && counter->short_name != 0) {
            counter->skip_bytes--;
            counter->short_name = counter->short_name << 8 | byte;
            counter->has_te |=
                counter->short_name == TE_LITERAL || counter->short_name == TE_HUFFMAN;
        } else if (counter->skip_bytes > 0) {
            size = (size_t)nk_min_u64(counter->skip_bytes, bytes.size - at);
            counter->skip_bytes -= size;
        } else if (counter->remaining_strings > 0) {
            begin_string(counter, byte);
        } else {
            begin_field(counter, byte);
        }
        at += size;
    }
}
