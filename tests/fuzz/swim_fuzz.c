/* Datagrams for a gossip process, and the time between them.
 *
 * What must hold: an answer has at most three times the bytes of its question, and another member
 * takes every packet that leaves.
 *
 * The input is a list of: u8 what, u8 size / 8, bytes.  `what` odd: a datagram with its checksum
 * put right; 2: one as it is; else: so many times 10 ms pass. */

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

/* Hands the packets of member `from` to the other one, whose answers are not delivered: a forger
 * could keep the two busy for ever. */
static void deliver(struct pair *pair, size_t from, const struct swim_output *output)
{
    size_t to = 1 - from;
    for (size_t i = 0; i < output->packet_count; i++) {
        const struct swim_packet *packet = &output->packets[i];
        uint64_t malformed = swim_counts(pair->members[to])->malformed;
        struct swim_output answers;
        swim_receive(pair->members[to], &addresses[from], &addresses[from],
                     nk_bytes_of(packet->bytes, packet->size), pair->now_us, &answers);
        require(swim_counts(pair->members[to])->malformed == malformed);
    }
}

static void let_time_pass(struct pair *pair, uint64_t span_us)
{
    pair->now_us += span_us;
    for (size_t i = 0; i < 2; i++) {
        struct swim_output output;
        swim_tick(pair->members[i], pair->now_us, &output);
        deliver(pair, i, &output);
    }
}

static void receive(struct pair *pair, uint8_t *packet, size_t size, bool mended)
{
    if (mended && size >= 12) {
        uint32_t crc = nk_crc32c(nk_bytes_of(packet, 4));
        nk_put_u32(packet + 4, nk_crc32c_extend(crc, nk_bytes_of(packet + 8, size - 8)));
    }
    struct swim_output output;
    swim_receive(pair->members[0], &addresses[2], &addresses[2], nk_bytes_of(packet, size),
                 pair->now_us, &output);
    size_t answered = 0;
    for (size_t i = 0; i < output.packet_count; i++) {
        answered += output.packets[i].size;
    }
    require(answered <= 3 * size);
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
    let_time_pass(&pair, 0);
    struct nk_reader reader = nk_reader_of(nk_bytes_of(data, size));
    while (nk_reader_left(&reader) > 0 && !reader.failed) {
        uint8_t what = nk_read_u8(&reader);
        if (what % 2 == 0 && what != 2) {
            let_time_pass(&pair, what * 10 * NK_US_PER_MS);
            continue;
        }
        struct nk_bytes bytes = nk_read_bytes(&reader, 8 * (uint64_t)nk_read_u8(&reader));
        uint8_t *packet = malloc(bytes.size + 1); /* its own block, so that reading past it shows */
        if (bytes.size > 0) {
            memcpy(packet, bytes.data, bytes.size);
        }
        receive(&pair, packet, bytes.size, what != 2);
        free(packet);
    }
    for (size_t i = 0; i < 2; i++) {
        swim_close(&pair.members[i]);
    }
    return 0;
}
