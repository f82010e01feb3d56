#include "services/shardhost/store/bootstrap_record.h"

#include "common/base/codec.h"
#include "common/base/crc32c.h"

#define VERSION      ((uint32_t)1)
#define HEADER_BYTES ((size_t)4)

static const char key[] = "system-shard";

static enum nk_err decode_record(struct nk_bytes image, struct bootstrap_record *out_record)
{
    if (image.size < HEADER_BYTES + 4 || nk_get_u32(image.data + image.size - 4) !=
                                             nk_crc32c(nk_bytes_of(image.data, image.size - 4))) {
        return NK_CORRUPT;
    }
    if (nk_get_u32(image.data) > VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    struct nk_bytes first = nk_bytes_of(image.data + HEADER_BYTES, image.size - HEADER_BYTES - 4);
    return raft_configuration_decode(first, &out_record->first) ? NK_OK : NK_CORRUPT;
}

enum nk_err bootstrap_record_read(const struct nk_meta *meta, struct bootstrap_record *out_record)
{
    struct nk_buf image = {0};
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(key), &image);
    if (err == NK_OK) {
        err = decode_record(nk_buf_bytes(&image), out_record);
    }
    nk_buf_deinit(&image);
    return err;
}

enum nk_err bootstrap_record_write(const struct nk_meta *meta,
                                   const struct bootstrap_record *record)
{
    struct nk_buf image = {0};
    nk_put_u32(nk_buf_extend(&image, HEADER_BYTES), VERSION);
    raft_configuration_encode(&record->first, &image);
    uint32_t crc = nk_crc32c(nk_buf_bytes(&image));
    nk_put_u32(nk_buf_extend(&image, 4), crc);
    enum nk_err err = meta->ops->put(meta->ctx, nk_bytes_of_string(key), nk_buf_bytes(&image));
    nk_buf_deinit(&image);
    return err;
}

enum nk_err bootstrap_record_remove(const struct nk_meta *meta)
{
    return meta->ops->remove(meta->ctx, nk_bytes_of_string(key));
}
