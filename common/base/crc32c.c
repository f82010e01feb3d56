/* Computes CRC-32C with the CPU's instruction on x86-64 and arm64, and with a table if the CPU does
 * not have the instruction.
 *
 * The instruction has a latency of up to three cycles but can be issued every cycle, so long inputs
 * are processed as three independent streams. The results are combined by multiplying with x^(8 *
 * length) in GF(2). See Gopal et al., "Fast CRC Computation for iSCSI Polynomial Using CRC32
 * Instruction", Intel, 2011. */

#include "common/base/crc32c.h"

/* Each architecture defines the attribute that enables its instructions, a check for their
 * presence, and the instructions for eight bytes and for one byte. */
#if defined(__x86_64__)
#include <nmmintrin.h>
#define CRC_TARGET    __attribute__((target("sse4.2")))
#define CPU_HAS_CRC() __builtin_cpu_supports("sse4.2")
#define CRC_WORD      _mm_crc32_u64
#define CRC_BYTE      _mm_crc32_u8
#elif defined(__aarch64__)
#include <arm_acle.h>
#include <sys/auxv.h>
#define CPU_HAS_CRC() ((getauxval(AT_HWCAP) & HWCAP_CRC32) != 0)
#if defined(__clang__)
/* Clang 14 declares the standard intrinsics only if the whole file may use the instructions. */
#define CRC_TARGET __attribute__((target("crc")))
#define CRC_WORD   __builtin_arm_crc32cd
#define CRC_BYTE   __builtin_arm_crc32cb
#else
#define CRC_TARGET __attribute__((target("+crc")))
#define CRC_WORD   __crc32cd
#define CRC_BYTE   __crc32cb
#endif
#endif

#define POLY_REFLECTED UINT32_C(0x82F63B78)
#define STREAM_BYTES   ((size_t)1024)

uint32_t nk_crc32c_extend_portable(uint32_t crc, struct nk_bytes bytes)
{
    static const uint32_t nibbles[16] = {
        0x00000000, 0x105EC76F, 0x20BD8EDE, 0x30E349B1, 0x417B1DBC, 0x5125DAD3,
        0x61C69362, 0x7198540D, 0x82F63B78, 0x92A8FC17, 0xA24BB5A6, 0xB21572C9,
        0xC38D26C4, 0xD3D3E1AB, 0xE330A81A, 0xF36E6F75,
    };
    crc = ~crc;
    for (size_t i = 0; i < bytes.size; i++) {
        crc ^= bytes.data[i];
        crc = (crc >> 4) ^ nibbles[crc & 15];
        crc = (crc >> 4) ^ nibbles[crc & 15];
    }
    return ~crc;
}

#ifdef CRC_TARGET
/* Returns a * b modulo the CRC polynomial. All values are bit-reflected, so bit 31 is x^0. */
static uint32_t multiply_mod_poly(uint32_t a, uint32_t b)
{
    uint32_t product = 0;
    for (uint32_t bit = UINT32_C(1) << 31; bit != 0; bit >>= 1) {
        if ((a & bit) != 0) {
            product ^= b;
        }
        b = (b & 1) != 0 ? (b >> 1) ^ POLY_REFLECTED : b >> 1;
    }
    return product;
}

CRC_TARGET static uint32_t crc_hardware(uint32_t crc, const uint8_t *data, size_t size)
{
    /* These are x^(8 * 1024) and x^(8 * 2048) modulo the polynomial, bit-reflected. */
    const uint32_t shift_1024 = UINT32_C(0xE4172B16);
    const uint32_t shift_2048 = UINT32_C(0x0D65762A);
    while (size >= 3 * STREAM_BYTES) {
        uint64_t a = crc;
        uint64_t b = 0;
        uint64_t c = 0;
        for (size_t i = 0; i < STREAM_BYTES; i += 8) {
            uint64_t word_a;
            uint64_t word_b;
            uint64_t word_c;
            memcpy(&word_a, data + i, 8);
            memcpy(&word_b, data + STREAM_BYTES + i, 8);
            memcpy(&word_c, data + 2 * STREAM_BYTES + i, 8);
            a = CRC_WORD(a, word_a);
            b = CRC_WORD(b, word_b);
            c = CRC_WORD(c, word_c);
        }
        crc = multiply_mod_poly((uint32_t)a, shift_2048) ^
              multiply_mod_poly((uint32_t)b, shift_1024) ^ (uint32_t)c;
        data += 3 * STREAM_BYTES;
        size -= 3 * STREAM_BYTES;
    }
    uint64_t wide = crc;
    while (size >= 8) {
        uint64_t word;
        memcpy(&word, data, 8);
        wide = CRC_WORD(wide, word);
        data += 8;
        size -= 8;
    }
    crc = (uint32_t)wide;
    while (size > 0) {
        crc = CRC_BYTE(crc, *data);
        data++;
        size--;
    }
    return crc;
}
#endif

uint32_t nk_crc32c_extend(uint32_t crc, struct nk_bytes bytes)
{
#ifdef CRC_TARGET
    if (CPU_HAS_CRC()) {
        return ~crc_hardware(~crc, bytes.data, bytes.size);
    }
#endif
    return nk_crc32c_extend_portable(crc, bytes);
}
