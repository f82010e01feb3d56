#include "services/ctl/tar.h"

#include <stdio.h>

#include "common/base/assert.h"

#define BLOCK_BYTES ((size_t)512)

/* Numbers are stored as NUL-terminated octal text. */
struct tar_header {
    char name[TAR_NAME_BYTES_MAX];
    char mode[8];
    char uid[8];
    char gid[8];
    char size[12];
    char modified[12];
    char checksum[8];
    char type;
    char link_name[100];
    char magic_and_version[8];
    char owner_and_device[80];
    char prefix[TAR_DIRECTORY_BYTES_MAX];
    char padding[12];
};

static_assert(sizeof(struct tar_header) == BLOCK_BYTES, "a header must fill exactly one block");

static void put_octal(char *field, size_t size, uint64_t number)
{
    (void)snprintf(field, size, "%0*" PRIo64, (int)size - 1, number);
}

static void append_zeros(struct nk_buf *archive, size_t size)
{
    memset(nk_buf_extend(archive, size), 0, size);
}

void tar_add_file(struct nk_buf *archive, const char *directory, const char *name,
                  uint64_t modified_s, struct nk_bytes contents)
{
    NK_ASSERT(strlen(directory) <= TAR_DIRECTORY_BYTES_MAX && strlen(name) <= TAR_NAME_BYTES_MAX);
    struct tar_header header = {
        .mode = "0000600",
        .uid = "0000000",
        .gid = "0000000",
        .type = '0',
        .magic_and_version = {'u', 's', 't', 'a', 'r', '\0', '0', '0'},
    };
    memcpy(header.name, name, strlen(name));
    memcpy(header.prefix, directory, strlen(directory));
    put_octal(header.size, sizeof header.size, contents.size);
    put_octal(header.modified, sizeof header.modified, modified_s);

    /* The checksum is computed as if its own field contained spaces. */
    memset(header.checksum, ' ', sizeof header.checksum);
    uint64_t checksum = 0;
    for (size_t i = 0; i < sizeof header; i++) {
        checksum += ((const uint8_t *)&header)[i];
    }
    put_octal(header.checksum, sizeof header.checksum, checksum);
    nk_buf_append(archive, nk_bytes_of(&header, sizeof header));
    nk_buf_append(archive, contents);
    append_zeros(archive, (BLOCK_BYTES - contents.size % BLOCK_BYTES) % BLOCK_BYTES);
}

void tar_finish(struct nk_buf *archive)
{
    append_zeros(archive, 2 * BLOCK_BYTES);
}
