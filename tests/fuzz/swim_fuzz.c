/* Fuzzes a SWIM instance with datagrams and timer ticks. A response must be at most three times as
 * large as its request, and another member must accept every packet that the instance sends.
 *
 * Each step starts with an opcode byte. An odd opcode or 2 is followed by a datagram, prefixed with
 * its size in units of 8 bytes. An odd opcode also fixes the checksum. Any other opcode advances
 * the clock by that multiple of 10 ms. */

#include <stdlib.h>

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "services/gossip/swim/swim.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static const struct nk_endpoint addresses[] = {
    {{[10] = 0xff, 0xff, 10, 0, 0, 1}, 7447},
    {{[10] = 0xff, 0xff, 10, 0, 0, 2}, 7447},
    {{[10] = 0xff, 0xff, 10, 0, 0, 9}, 7447},
};

struct pair {
    struct swim *members[2];
    uint64_t now_us;
};

static void require(bool holds)
{
    if (!holds) {
        abort();
    }
}

/* Delivers the packets of member `from` to the other member. The responses are discarded, because
 * forged state could make the exchange continue forever. */
static void deliver(struct pair *pair, size_t from, const struct swim_output *output)
{
    size_t to = 1 - from;
    for (size_t i = 0; i < output->packet_count; i++) {
        const struct swim_packet *packet = &output->packets[i];
        uint64_t malformed = swim_counts(pair->members[to])->malformed;
        struct swim_output responses;
        swim_receive(pair->members[to], &addresses[from], &addresses[from],
                     nk_bytes_of(packet->bytes, packet->size), pair->now_us, &responses);
        require(swim_counts(pair->members[to])->malformed == malformed);
    }
}

static void advance_clock(struct pair *pair, uint64_t span_us)
{
    pair->now_us += span_us;
    for (size_t i = 0; i < 2; i++) {
        struct swim_output output;
        swim_tick(pair->members[i], pair->now_us, &output);
        deliver(pair, i, &output);
    }
}

static void receive(struct pair *pair, uint8_t *packet, size_t size, bool fix_checksum)
{
    if (fix_checksum && size >= 12) {
        uint32_t crc = nk_crc32c(nk_bytes_of(packet, 4));
        nk_put_u32(packet + 4, nk_crc32c_extend(crc, nk_bytes_of(packet + 8, size - 8)));
    }
    struct swim_output output;
    swim_receive(pair->members[0], &addresses[2], &addresses[2], nk_bytes_of(packet, size),
                 pair->now_us, &output);
    size_t response_bytes = 0;
    for (size_t i = 0; i < output.packet_count; i++) {
        response_bytes += output.packets[i].size;
    }
    require(response_bytes <= 3 * size);
    deliver(pair, 0, &output);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct pair pair = {.now_us = 1};
    for (size_t i = 0; i < 2; i++) {
        struct swim_options options = {
            .node_id = i == 0 ? "n1" : "n2", .incarnation = 5, .seed = i, .has_seeds = i == 1};
        swim_open(&options, &pair.members[i]);
        swim_set_seeds(pair.members[i], addresses, i);
    }
    advance_clock(&pair, 0);
    struct nk_reader reader = nk_reader_of(nk_bytes_of(data, size));
    while (nk_reader_remaining(&reader) > 0 && !reader.failed) {
        uint8_t opcode = nk_read_u8(&reader);
        if (opcode % 2 == 0 && opcode != 2) {
            advance_clock(&pair, opcode * 10 * NK_US_PER_MS);
            continue;
        }
        struct nk_bytes bytes = nk_read_bytes(&reader, 8 * (uint64_t)nk_read_u8(&reader));

        /* A separate allocation lets AddressSanitizer detect out-of-bounds reads. */
        uint8_t *packet = malloc(bytes.size + 1);
        if (bytes.size > 0) {
            memcpy(packet, bytes.data, bytes.size);
        }
        receive(&pair, packet, bytes.size, opcode != 2);
        free(packet);
    }
    for (size_t i = 0; i < 2; i++) {
        swim_close(&pair.members[i]);
    }
    return 0;
}
