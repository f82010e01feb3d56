#pragma once

/* The file data_dir/registry, which holds a shardhost's copy of the cluster registry.
 *
 * The file consists of a CRC-32C of the remaining bytes (4 bytes, little-endian) and a packed
 * ClusterRegistry message. It is not a metadata value because it can exceed their limit of 64 KiB.
 * Both functions block on the disk. */

#include "common/env/fs.h"
#include "common/registry/cluster_registry.h"

#define NK_REGISTRY_FILE "registry"

/* Reads the file. The caller must release the result with nk_cluster_registry_deinit. Returns
 * NK_NOT_FOUND, NK_CORRUPT, NK_FORMAT_TOO_NEW or an I/O error on failure. */
enum nk_err nk_registry_file_read(const struct nk_fs *fs, struct nk_cluster_registry *out_registry);

/* Replaces the file atomically and durably with an encoded registry. */
enum nk_err nk_registry_file_write(const struct nk_fs *fs, struct nk_bytes encoded);
