#pragma once

/* Datagrams by which a process that runs apart from gossip finds a gossip process: it asks at the
 * seeds, and each that listens there says where its bus is.  32 bytes, little-endian, both ways, so
 * an answer to a forged address is no longer than the question:
 *
 *    0  u16  magic 0x4C4E ("NL")
 *    2  u8   version: 1
 *    3  u8   1: a question, 2: an answer
 *    4  u32  number of the question
 *    8  16   question: the cluster ID of the sender, or zeros
 *            answer: the IP address from which the question came
 *   24  u16  answer: the TCP port of the bus, at the IP address from which the answer comes
 *   26  u16  question: 1 if only a member of that cluster may respond, otherwise 0
 *   28  u32  crc32c of all before */

#include "common/base/bytes.h"
#include "common/base/endpoint.h"
#include "common/base/limits.h"

#define NK_LOCATE_BYTES ((size_t)32)

/* Selects the gossip processes that may respond. Releases before 0.6.0 ignore it. */
struct nk_locate_filter {
    /* Processes of other clusters do not respond. All zeros matches every cluster. */
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES];
    /* Processes that have not joined a cluster do not respond either. */
    bool members_only;
};

void nk_locate_ask(uint32_t number, const struct nk_locate_filter *filter,
                   uint8_t out_question[NK_LOCATE_BYTES]);

/* Reads the filter of a question. Returns false if the datagram is not a question. */
bool nk_locate_read_filter(struct nk_bytes datagram, struct nk_locate_filter *out_filter);

/* False: the datagram is no question. */
bool nk_locate_answer(struct nk_bytes datagram, const struct nk_endpoint *from, uint16_t bus_port,
                      uint8_t out_answer[NK_LOCATE_BYTES]);

/* False: it is no answer to that question.  `*out_bus`: where the gossip process takes links;
 * `*out_self`: the address of this process as it sees it, without a port. */
bool nk_locate_read(struct nk_bytes datagram, const struct nk_endpoint *from, uint32_t number,
                    struct nk_endpoint *out_bus, struct nk_endpoint *out_self);
