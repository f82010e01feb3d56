/* Encrypts and authenticates datagrams. README.md describes the packet format and the protocol. */

#include "common/secret/secret.h"

#include <sodium.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/buf.h"
#include "common/base/codec.h"
#include "common/base/map.h"
#include "common/base/units.h"

#define INCARNATION_BYTES  ((size_t)16)
#define NONCE_BYTES        (INCARNATION_BYTES + 8)
#define HEAD_BYTES         ((size_t)11)
#define TAG_BYTES          ((size_t)crypto_aead_xchacha20poly1305_ietf_ABYTES)
#define PACKET_BYTES_MAX   (NONCE_BYTES + HEAD_BYTES + NK_SEAL_DATAGRAM_BYTES_MAX + TAG_BYTES)

#define SENDERS_MAX        ((size_t)4096)
#define DESTINATIONS_MAX   ((size_t)4096)

/* The limit on the datagrams buffered for one destination. */
#define BUFFERED_BYTES_MAX ((size_t)(16 * NK_KIB))
#define PACKETS_PER_CALL   256
#define WINDOW             64

enum kind : uint8_t {
    KIND_DATA = 1,
    KIND_HELLO = 2,
    KIND_WELCOME = 3,
};

struct packet {
    /* The sender's incarnation. */
    const uint8_t *incarnation;
    uint64_t counter;

    /* The first 8 bytes of the receiver's incarnation. */
    uint64_t receiver;
    enum kind kind;
    uint16_t destination;
    struct nk_bytes payload;
};

/* The anti-replay window for one sender incarnation. */
struct sender {
    uint64_t highest;

    /* Bit i is set if the counter `highest - i` has been received. */
    uint64_t seen;
};

/* The handshake state for one destination address. */
struct destination {
    struct nk_endpoint endpoint;
    uint16_t number;

    /* The first 8 bytes of the receiver's incarnation, or 0 if it is unknown. */
    uint64_t receiver;

    /* The counter of the oldest hello that is awaiting a welcome, or 0. */
    uint64_t hello_counter;

    /* Datagrams to send once a handshake completes, each prefixed with a u16 length. After the
     * receiver is known, only the most recent datagram is retained. */
    struct nk_buf buffered;
};

struct nk_seal {
    struct nk_seal_options options;
    uint8_t keys[NK_SECRET_LINES_MAX][NK_SECRET_BYTES];
    size_t key_count;
    uint8_t incarnation[INCARNATION_BYTES];
    uint64_t counter;
    struct nk_map senders;
    struct nk_map destinations;
    struct destination *numbered[DESTINATIONS_MAX];
};

/* Picks a new random incarnation. The anti-replay windows can then be discarded, because packets
 * addressed to the old incarnation are no longer accepted. */
static void new_incarnation(struct nk_seal *seal)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&seal->senders, &position)) != NULL) {
        nk_free(nk_map_remove(&seal->senders, nk_bytes_of(entry->key, entry->key_size)));
    }
    randombytes_buf(seal->incarnation, sizeof seal->incarnation);
    seal->incarnation[0] |= 1;
}

static void clear_destinations(struct nk_seal *seal)
{
    for (size_t i = 0; i < seal->destinations.count; i++) {
        nk_buf_deinit(&seal->numbered[i]->buffered);
        nk_free(seal->numbered[i]);
    }
    nk_map_deinit(&seal->destinations);
    nk_map_init(&seal->destinations);
}

void nk_seal_open(const struct nk_seal_options *options, struct nk_seal **out_seal)
{
    int failed = sodium_init();
    NK_ASSERT(failed >= 0);
    struct nk_seal *seal = nk_alloc_zero(1, sizeof *seal);
    seal->options = *options;
    for (; seal->key_count < options->secret->count; seal->key_count++) {
        nk_secret_derive(options->secret, seal->key_count, "norikv datagram 1",
                         seal->keys[seal->key_count]);
    }
    nk_map_init(&seal->senders);
    nk_map_init(&seal->destinations);
    new_incarnation(seal);
    *out_seal = seal;
}

void nk_seal_close(struct nk_seal **seal)
{
    if (*seal != NULL) {
        new_incarnation(*seal);
        clear_destinations(*seal);
        nk_map_deinit(&(*seal)->senders);
        nk_map_deinit(&(*seal)->destinations);
        nk_free(*seal);
        *seal = NULL;
    }
}

/* ---- Sending ---- */

static void send_packet(struct nk_seal *seal, const struct nk_endpoint *to, struct packet packet)
{
    NK_ASSERT(packet.payload.size <= NK_SEAL_DATAGRAM_BYTES_MAX);
    uint8_t bytes[PACKET_BYTES_MAX];
    uint8_t *body = bytes + NONCE_BYTES;
    size_t size = HEAD_BYTES + packet.payload.size;
    memcpy(bytes, seal->incarnation, INCARNATION_BYTES);
    nk_put_u64(bytes + INCARNATION_BYTES, ++seal->counter);
    nk_put_u64(body, packet.receiver);
    body[8] = (uint8_t)packet.kind;
    nk_put_u16(body + 9, packet.destination);
    memcpy(body + HEAD_BYTES, packet.payload.data, packet.payload.size);
    (void)crypto_aead_xchacha20poly1305_ietf_encrypt(body, NULL, body, size, NULL, 0, NULL, bytes,
                                                     seal->keys[0]);
    const struct nk_udp *udp = &seal->options.udp;
    udp->ops->send(udp->ctx, to, nk_bytes_of(bytes, NONCE_BYTES + size + TAG_BYTES));
}

/* Sends a hello packet, padded to the same size as the welcome packet that is sent in response. */
static void send_hello(struct nk_seal *seal, struct destination *destination)
{
    static const uint8_t padding[8];
    send_packet(seal, &destination->endpoint,
                (struct packet){.kind = KIND_HELLO,
                                .destination = destination->number,
                                .payload = nk_bytes_of(padding, sizeof padding)});
    destination->hello_counter =
        destination->hello_counter != 0 ? destination->hello_counter : seal->counter;
}

static void send_welcome(struct nk_seal *seal, const struct nk_endpoint *to,
                         const struct packet *request)
{
    uint8_t counter[8];
    nk_put_u64(counter, request->counter);
    send_packet(seal, to,
                (struct packet){.receiver = nk_get_u64(request->incarnation),
                                .kind = KIND_WELCOME,
                                .destination = request->destination,
                                .payload = nk_bytes_of(counter, sizeof counter)});
}

static void send_buffered(struct nk_seal *seal, const struct destination *destination)
{
    for (size_t at = 0; at < destination->buffered.size;) {
        struct nk_bytes datagram = nk_bytes_of(destination->buffered.data + at + 2,
                                               nk_get_u16(destination->buffered.data + at));
        send_packet(seal, &destination->endpoint,
                    (struct packet){.receiver = destination->receiver,
                                    .kind = KIND_DATA,
                                    .destination = destination->number,
                                    .payload = datagram});
        at += 2 + datagram.size;
    }
}

static struct destination *destination_of(struct nk_seal *seal, const struct nk_endpoint *endpoint)
{
    struct nk_bytes key = nk_bytes_of(endpoint, sizeof *endpoint);
    struct destination *destination = nk_map_get(&seal->destinations, key);
    if (destination == NULL) {
        if (seal->destinations.count == DESTINATIONS_MAX) {
            clear_destinations(seal);
        }
        destination = nk_alloc_zero(1, sizeof *destination);
        destination->endpoint = *endpoint;
        destination->number = (uint16_t)seal->destinations.count;
        seal->numbered[destination->number] = destination;
        (void)nk_map_put(&seal->destinations, key, destination);
    }
    return destination;
}

static void seal_send(void *ctx, const struct nk_endpoint *to, struct nk_bytes datagram)
{
    struct nk_seal *seal = ctx;
    struct destination *destination = destination_of(seal, to);
    if (destination->receiver != 0 ||
        destination->buffered.size + datagram.size > BUFFERED_BYTES_MAX) {
        nk_buf_clear(&destination->buffered);
    }
    nk_put_u16(nk_buf_extend(&destination->buffered, 2), (uint16_t)datagram.size);
    nk_buf_append(&destination->buffered, datagram);
    if (destination->receiver != 0) {
        send_buffered(seal, destination);
    } else {
        send_hello(seal, destination);
    }
}

/* ---- Receiving ---- */

/* Authenticates and decrypts a packet, trying each key. The result points into `bytes` and
 * `memory`. */
static bool open_packet(const struct nk_seal *seal, struct nk_bytes bytes,
                        uint8_t memory[PACKET_BYTES_MAX], struct packet *out_packet)
{
    if (bytes.size < NONCE_BYTES + HEAD_BYTES + TAG_BYTES) {
        return false;
    }
    for (size_t i = 0; i < seal->key_count; i++) {
        unsigned long long size;
        if (crypto_aead_xchacha20poly1305_ietf_decrypt(
                memory, &size, NULL, bytes.data + NONCE_BYTES, bytes.size - NONCE_BYTES, NULL, 0,
                bytes.data, seal->keys[i]) == 0) {
            *out_packet = (struct packet){
                .incarnation = bytes.data,
                .counter = nk_get_u64(bytes.data + INCARNATION_BYTES),
                .receiver = nk_get_u64(memory),
                .kind = memory[8],
                .destination = nk_get_u16(memory + 9),
                .payload = nk_bytes_of(memory + HEAD_BYTES, (size_t)size - HEAD_BYTES),
            };
            return true;
        }
    }
    return false;
}

/* Records the packet in the sender's anti-replay window (RFC 4303, section 3.4.3). Returns false if
 * the packet is a duplicate or is too old to check. */
static bool check_replay_window(struct nk_seal *seal, const struct packet *packet)
{
    struct nk_bytes incarnation = nk_bytes_of(packet->incarnation, INCARNATION_BYTES);
    struct sender *sender = nk_map_get(&seal->senders, incarnation);
    if (sender == NULL) {
        sender = nk_alloc_zero(1, sizeof *sender);
        (void)nk_map_put(&seal->senders, incarnation, sender);
    }
    if (packet->counter > sender->highest) {
        uint64_t step = packet->counter - sender->highest;
        sender->seen = step < WINDOW ? sender->seen << step : 0;
        sender->highest = packet->counter;
    }
    uint64_t age = sender->highest - packet->counter;
    if (age >= WINDOW || (sender->seen >> age & 1) != 0) {
        return false;
    }
    sender->seen |= (uint64_t)1 << age;
    return true;
}

/* Processes a welcome packet. An attacker can make any process send a welcome by replaying a packet
 * to that process, so the receiver's incarnation is updated only if the welcome responds to an
 * outstanding hello. */
static void handle_welcome(struct nk_seal *seal, const struct packet *packet)
{
    if (packet->destination >= seal->destinations.count || packet->payload.size != 8) {
        return;
    }
    struct destination *destination = seal->numbered[packet->destination];
    uint64_t receiver = nk_get_u64(packet->incarnation);
    bool is_new = receiver != destination->receiver;
    if (destination->hello_counter != 0 &&
        nk_get_u64(packet->payload.data) >= destination->hello_counter) {
        destination->hello_counter = 0;
        destination->receiver = receiver;
        if (is_new) {
            send_buffered(seal, destination);
        }
    } else if (is_new) {
        send_hello(seal, destination);
    }
}

/* Processes an authenticated packet, and returns true if it carries a datagram for the caller. */
static bool handle_packet(struct nk_seal *seal, const struct nk_endpoint *from,
                          const struct packet *packet)
{
    if (seal->senders.count >= SENDERS_MAX) {
        new_incarnation(seal);
    }
    if (packet->receiver != nk_get_u64(seal->incarnation)) {
        if (packet->kind != KIND_WELCOME) {
            send_welcome(seal, from, packet);
        }
        return false;
    }
    if (!check_replay_window(seal, packet)) {
        seal->options.on_reject(seal->options.ctx, from, "replayed packet");
        return false;
    }
    if (packet->kind == KIND_WELCOME) {
        handle_welcome(seal, packet);
    }
    return packet->kind == KIND_DATA;
}

static bool seal_receive(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data,
                         size_t capacity, size_t *out_size)
{
    struct nk_seal *seal = ctx;
    const struct nk_udp *udp = &seal->options.udp;
    uint8_t bytes[PACKET_BYTES_MAX];
    uint8_t memory[PACKET_BYTES_MAX];
    size_t size;
    for (int i = 0;
         i < PACKETS_PER_CALL && udp->ops->receive(udp->ctx, out_from, bytes, sizeof bytes, &size);
         i++) {
        struct packet packet;
        if (!open_packet(seal, nk_bytes_of(bytes, size), memory, &packet)) {
            seal->options.on_reject(seal->options.ctx, out_from,
                                    "packet is not encrypted with a key from cluster.secret_file");
        } else if (handle_packet(seal, out_from, &packet)) {
            *out_size = nk_min_size(packet.payload.size, capacity);
            memcpy(out_data, packet.payload.data, *out_size);
            return true;
        }
    }
    return false;
}

/* ---- Operations that are passed through ---- */

static void seal_start_lookup(void *ctx, const char *address)
{
    const struct nk_udp *udp = &((struct nk_seal *)ctx)->options.udp;
    udp->ops->start_lookup(udp->ctx, address);
}

static bool seal_collect_lookup(void *ctx, const char *address, struct nk_endpoint *out_endpoints,
                                size_t capacity, size_t *out_count)
{
    const struct nk_udp *udp = &((struct nk_seal *)ctx)->options.udp;
    return udp->ops->collect_lookup(udp->ctx, address, out_endpoints, capacity, out_count);
}

static uint16_t seal_port(void *ctx)
{
    const struct nk_udp *udp = &((struct nk_seal *)ctx)->options.udp;
    return udp->ops->port(udp->ctx);
}

struct nk_udp nk_seal_udp(struct nk_seal *seal)
{
    static const struct nk_udp_ops ops = {
        .send = seal_send,
        .receive = seal_receive,
        .start_lookup = seal_start_lookup,
        .collect_lookup = seal_collect_lookup,
        .port = seal_port,
    };
    return (struct nk_udp){&ops, seal};
}
