#pragma once

/* The cluster secret, the keys derived from it, and user tokens. The cryptography comes from
 * libsodium. Error messages never contain any part of a secret or a token. All functions are
 * thread-safe except those that operate on a struct nk_seal. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/text.h"
#include "common/env/udp.h"

/* ---- The secret ---- */

#define NK_SECRET_BYTES     ((size_t)32)
#define NK_SECRET_LINES_MAX ((size_t)16)

/* The keys in a secret file, one per line. A process encrypts with the first key and accepts
 * messages encrypted with any of the keys, which allows keys to be rotated. */
struct nk_secret {
    size_t count;
    uint8_t lines[NK_SECRET_LINES_MAX][NK_SECRET_BYTES];
};

/* Parses a secret file, in which each line has 64 hexadecimal digits or is blank. White space is
 * ignored as in base/user_text.h. Returns NK_INVALID if the file is malformed. */
enum nk_err nk_secret_parse(struct nk_bytes text, struct nk_secret *out_secret,
                            struct nk_text *reason);

/* Derives a key from the given line using HKDF-SHA256 (RFC 5869), with no salt and with `purpose`
 * as the info string. */
void nk_secret_derive(const struct nk_secret *secret, size_t line, const char *purpose,
                      uint8_t out_key[NK_SECRET_BYTES]);

/* A Curve25519 key pair for the bus. */
struct nk_key_pair {
    uint8_t public_key[NK_SECRET_BYTES];
    uint8_t secret_key[NK_SECRET_BYTES];
};

struct nk_key_pair nk_secret_key_pair(const struct nk_secret *secret, size_t line);

/* ---- Tokens ---- */

/* A token has 32 to 128 printable ASCII characters and no spaces. The size includes the NUL. */
#define NK_TOKEN_SIZE       ((size_t)129)
#define NK_TOKEN_HASH_BYTES ((size_t)32)

/* Generates a token with 256 random bits. */
void nk_token_new(char out_token[NK_TOKEN_SIZE]);

/* Parses a file that contains one token. Returns NK_INVALID if the file is malformed. Like the next
 * two functions, it ignores a byte order mark and white space around the token. */
enum nk_err nk_token_parse(struct nk_bytes text, char out_token[NK_TOKEN_SIZE],
                           struct nk_text *reason);

/* Copies a token. If `text` is not a token, the result is a string that matches no token. */
void nk_token_of_text(struct nk_bytes text, char out_token[NK_TOKEN_SIZE]);

/* Extracts the token from an Authorization header, which is either "Bearer TOKEN" (RFC 6750) or
 * "Basic" with the token as the password (RFC 7617). For any other value, the result is a string
 * that matches no token. */
void nk_token_of_header(struct nk_bytes value, char out_token[NK_TOKEN_SIZE]);

void nk_token_hash(struct nk_bytes token, uint8_t out_sha256[NK_TOKEN_HASH_BYTES]);

/* Compares two tokens in time that does not depend on their contents. */
bool nk_token_equal(const char *a, const char *b);

/* A proof is a token that demonstrates possession of the secret at a given time without revealing
 * it. It is valid for NK_PROOF_MS before and after that time. */
#define NK_PROOF_MS ((uint64_t)(5 * 60 * 1000))

void nk_proof_make(const struct nk_secret *secret, uint64_t wall_ms, char out_token[NK_TOKEN_SIZE]);

/* Verifies a proof. Returns NK_NOT_FOUND if the token is not a proof, NK_UNAUTHENTICATED if it was
 * made with a different secret, or NK_EXPIRED if it is not valid at `wall_ms`. */
enum nk_err nk_proof_check(const struct nk_secret *secret, uint64_t wall_ms, const char *token);

/* ---- Secret and token files ---- */

/* Appends a file's contents to *out, like env_posix_read_file. */
typedef enum nk_err nk_read_file_fn(const char *path, size_t bytes_max, struct nk_buf *out,
                                    struct nk_text *reason);

/* Read and parse a secret file or a token file. On failure, they return NK_INVALID and append a
 * message that starts with the path to `reason`. */
enum nk_err nk_secret_load(nk_read_file_fn *read_file, const char *path,
                           struct nk_secret *out_secret, struct nk_text *reason);
enum nk_err nk_token_load(nk_read_file_fn *read_file, const char *path,
                          char out_token[NK_TOKEN_SIZE], struct nk_text *reason);

/* ---- Sealed datagrams (see README.md) ---- */

/* The maximum payload size. Sealing adds 51 bytes. */
#define NK_SEAL_DATAGRAM_BYTES_MAX ((size_t)1400)

struct nk_seal;

struct nk_seal_options {
    /* The secret is needed only during nk_seal_open. */
    const struct nk_secret *secret;

    /* The underlying transport, which must remain valid until the seal is closed. */
    struct nk_udp udp;

    /* Called from receive() for each packet that fails authentication or is a replay. */
    void (*on_reject)(void *ctx, const struct nk_endpoint *from, const char *reason);
    void *ctx;
};

void nk_seal_open(const struct nk_seal_options *options, struct nk_seal **out_seal);
void nk_seal_close(struct nk_seal **seal);

/* Returns a UDP interface that delivers each datagram at most once, and only to the intended
 * process. The first datagrams to a peer are delayed by a one-round-trip handshake, during which
 * both sides must call receive(). After dropping many packets, receive() may return false even
 * though more are waiting. Not thread-safe. */
struct nk_udp nk_seal_udp(struct nk_seal *seal);

/* ---- Deterministic encryption of content-addressed data (see README.md) ---- */

#define NK_CIPHER_ID_BYTES  ((size_t)32)

/* A ciphertext is this much longer than its plaintext. */
#define NK_CIPHER_TAG_BYTES ((size_t)16)

struct nk_cipher {
    uint8_t id_key[NK_SECRET_BYTES];
    uint8_t data_key[NK_SECRET_BYTES];
};

/* Derives a cipher from a line of a key file. A cipher rejects the ciphertexts of other
 * purposes. */
struct nk_cipher nk_cipher_derive(const struct nk_secret *secret, size_t line, const char *purpose);

/* Computes the ID of a plaintext from its SHA-256 hash. Without the key, an ID reveals only whether
 * two plaintexts are equal. */
void nk_cipher_identify(const struct nk_cipher *cipher, const uint8_t sha256[32],
                        uint8_t out_id[NK_CIPHER_ID_BYTES]);

/* Appends the ciphertext to `out`. `id` must be the ID of this plaintext, because it determines the
 * nonce. */
void nk_cipher_encrypt(const struct nk_cipher *cipher, const uint8_t id[NK_CIPHER_ID_BYTES],
                       struct nk_bytes plaintext, struct nk_buf *out);

/* Replaces the ciphertext in `data` with its plaintext. Returns false and clears `data` unless this
 * cipher has produced the ciphertext for `id`. */
[[nodiscard]] bool nk_cipher_decrypt(const struct nk_cipher *cipher,
                                     const uint8_t id[NK_CIPHER_ID_BYTES], struct nk_buf *data);

/* ---- Base64 and hexadecimal encoding. These functions are thread-safe. ---- */

/* Appends the padded base64 encoding of `bytes` (RFC 4648, section 4), without a NUL. */
void nk_base64_encode(struct nk_bytes bytes, struct nk_buf *out);

/* Appends the decoded bytes. Returns false and appends nothing if `text` is not padded base64. */
bool nk_base64_decode(const char *text, struct nk_buf *out);

/* These functions use the URL-safe alphabet (RFC 4648, section 5) without padding, and are
 * otherwise the same as the two above. */
void nk_base64url_encode(struct nk_bytes bytes, struct nk_buf *out);
bool nk_base64url_decode(struct nk_bytes text, struct nk_buf *out);

/* Writes 2 * bytes.size lowercase hexadecimal digits and a NUL to `out`. */
void nk_hex_encode(struct nk_bytes bytes, char *out);

/* Decodes the first 2 * size characters of `text`. Returns false unless all are hex digits. */
bool nk_hex_decode(const char *text, size_t size, uint8_t *out);
