#include "common/registry/registry_file.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"

#define TEMPORARY_FILE NK_REGISTRY_FILE ".tmp"
#define CRC_BYTES      ((size_t)4)

static enum nk_err read_contents(const struct nk_fs *fs, struct nk_buf *out)
{
    struct nk_file *file = NULL;
    uint64_t size = 0;
    enum nk_err err = nk_fs_open(fs, NK_REGISTRY_FILE, NK_FS_READ, &file);
    if (err == NK_OK) {
        err = nk_fs_size(fs, file, &size);
    }
    if (err == NK_OK && (size <= CRC_BYTES || size > NK_FRAME_BYTES_MAX)) {
        err = NK_CORRUPT;
    }
    if (err == NK_OK) {
        size_t read = 0;
        err = nk_fs_pread(fs, file, 0, nk_buf_extend(out, size), size, &read);
        err = err == NK_OK && read != size ? NK_CORRUPT : err;
    }
    nk_fs_close(fs, &file);
    return err;
}

enum nk_err nk_registry_file_read(const struct nk_fs *fs, struct nk_cluster_registry *out_registry)
{
    struct nk_buf contents = {0};
    enum nk_err err = read_contents(fs, &contents);
    if (err == NK_OK) {
        struct nk_bytes encoded = nk_bytes_of(contents.data + CRC_BYTES, contents.size - CRC_BYTES);
        err = nk_get_u32(contents.data) == nk_crc32c(encoded)
                  ? nk_cluster_registry_decode(encoded, NK_REGISTRY_COMPLETE, out_registry)
                  : NK_CORRUPT;
    }
    nk_buf_deinit(&contents);
    return err;
}

enum nk_err nk_registry_file_write(const struct nk_fs *fs, struct nk_bytes encoded)
{
    uint8_t crc[CRC_BYTES];
    nk_put_u32(crc, nk_crc32c(encoded));
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_remove(fs, TEMPORARY_FILE);
    if (err == NK_OK || err == NK_NOT_FOUND) {
        err = nk_fs_open(fs, TEMPORARY_FILE, NK_FS_CREATE, &file);
    }
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, 0, nk_bytes_of(crc, sizeof crc));
    }
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, CRC_BYTES, encoded);
    }
    if (err == NK_OK) {
        err = nk_fs_sync(fs, file);
    }
    nk_fs_close(fs, &file);
    if (err == NK_OK) {
        err = nk_fs_rename(fs, TEMPORARY_FILE, NK_REGISTRY_FILE);
    }
    return err == NK_OK ? nk_fs_sync_dir(fs, "") : err;
}
