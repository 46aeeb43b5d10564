#include "store/snapshot/reader.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"

static enum err corruption_error(const struct snapshot_reader *r, struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_CORRUPT, "%s/%s is corrupt at byte %" PRIu64, r->path, r->name,
                      r->at);
}

/* Gets the next size bytes without consuming them. */
static enum err peek(struct snapshot_reader *r, uint64_t size, const uint8_t **data,
                     struct errmsg *errmsg)
{
    enum err err = window_peek(&r->window, r->at, size, data);
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot read %s/%s; check the disk", r->path, r->name);
    }
    return *data != NULL ? ERR_OK : corruption_error(r, errmsg);
}

/* Advances past bytes that peek() has returned, and adds them to the file checksum. */
static void consume(struct snapshot_reader *r, const uint8_t *data, uint64_t size)
{
    XXH3_64bits_update(r->check, data, (size_t)size);
    r->at += size;
}

/* ---- header --------------------------------------------------------------------------------- */

static enum err read_header(struct snapshot_reader *r, struct errmsg *errmsg)
{
    const uint8_t *data;
    enum err err = peek(r, SNAPSHOT_HEADER_BYTES, &data, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = snapshot_header_decode(data, &r->header);
    if (err == ERR_VERSION) {
        return err_format(errmsg, err,
                          "%s/%s was written by another version of moonkeeper: start that version",
                          r->path, r->name);
    }
    if (err != ERR_OK) {
        return corruption_error(r, errmsg);
    }
    consume(r, data, SNAPSHOT_HEADER_BYTES);
    err = peek(r, r->header.meta_bytes, &data, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (!snapshot_meta_matches(&r->header, data)) {
        return corruption_error(r, errmsg);
    }
    r->meta = alloc_bytes(r->header.meta_bytes + 1u); /* Avoids an empty allocation. */
    memcpy(r->meta, data, r->header.meta_bytes);
    consume(r, data, r->header.meta_bytes);
    return ERR_OK;
}

static enum err open_reader(struct snapshot_reader *r, const struct fs_port *fs, const char *name,
                            unsigned flags, uint64_t cluster_id, struct errmsg *errmsg)
{
    *r = (struct snapshot_reader){.path = fs->v->path(fs->ctx)};
    snprintf(r->name, sizeof r->name, "%s", name);
    r->check = XXH3_createState();
    ASSERT(r->check != NULL);
    XXH3_64bits_reset(r->check);
    enum err err = window_open(&r->window, fs, name, flags);
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot open %s/%s: %s", r->path, name, err_message(err));
    } else {
        err = read_header(r, errmsg);
    }
    if (err == ERR_OK && cluster_id != SNAPSHOT_ANY_CLUSTER && r->header.cluster_id != cluster_id) {
        err = err_format(
            errmsg, ERR_WRONG_CLUSTER,
            "%s/%s belongs to cluster %016" PRIx64 ", not %016" PRIx64
            "; if moonkeeper restore or moonkeeper recover was interrupted, run it again",
            r->path, r->name, r->header.cluster_id, cluster_id);
    }
    if (err != ERR_OK) {
        snapshot_reader_close(r);
    }
    return err;
}

enum err snapshot_reader_open(struct snapshot_reader *r, const struct fs_port *fs, const char *name,
                              uint64_t cluster_id, struct errmsg *errmsg)
{
    return open_reader(r, fs, name, FS_READ, cluster_id, errmsg);
}

enum err snapshot_reader_open_uncached(struct snapshot_reader *r, const struct fs_port *fs,
                                       const char *name, uint64_t cluster_id, struct errmsg *errmsg)
{
    return open_reader(r, fs, name, FS_READ | FS_UNCACHED, cluster_id, errmsg);
}

void snapshot_reader_close(struct snapshot_reader *r)
{
    window_close(&r->window);
    XXH3_freeState(r->check);
    free(r->meta);
    buffer_close(&r->last_key);
    *r = (struct snapshot_reader){0};
}

/* ---- blocks --------------------------------------------------------------------------------- */

/* Checks that the block has exactly count pairs in ascending key order, which continues the order
 * of the previous block. Updates r->last_key and r->content_bytes. */
static bool validate_pairs(struct snapshot_reader *r, struct bytes pairs, uint32_t count)
{
    struct bytes key, value, previous = buffer_bytes(&r->last_key);
    enum err err;
    uint32_t found = 0;
    while ((err = snapshot_pair_next(&pairs, &key, &value)) == ERR_OK) {
        if (r->has_last_key && bytes_compare(previous, key) >= 0) {
            return false;
        }
        r->has_last_key = true;
        r->content_bytes += key.size + value.size;
        previous = key;
        found++;
    }
    if (err != ERR_NOT_FOUND || found != count) {
        return false;
    }
    buffer_clear(&r->last_key);
    buffer_add_bytes(&r->last_key, previous);
    return true;
}

static enum err read_block(struct snapshot_reader *r, struct bytes *pairs, struct errmsg *errmsg)
{
    const uint8_t *data;
    struct snapshot_block_header block;
    enum err err = peek(r, SNAPSHOT_BLOCK_HEADER_BYTES, &data, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (!snapshot_block_decode(data, &block) || block.pairs > r->header.pairs - r->pairs) {
        return corruption_error(r, errmsg);
    }
    uint64_t size = SNAPSHOT_BLOCK_HEADER_BYTES + (uint64_t)block.bytes;
    err = peek(r, size, &data, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    *pairs = bytes_of(data + SNAPSHOT_BLOCK_HEADER_BYTES, block.bytes);
    if (!snapshot_block_matches(&block, data) || !validate_pairs(r, *pairs, block.pairs)) {
        return corruption_error(r, errmsg);
    }
    r->pairs += block.pairs;
    consume(r, data, size);
    return ERR_OK;
}

static enum err read_footer(struct snapshot_reader *r, struct errmsg *errmsg)
{
    const uint8_t *data;
    struct snapshot_footer footer;
    enum err err = peek(r, SNAPSHOT_FOOTER_BYTES, &data, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    /* The checksum covers everything except itself. The footer must also be the end of the file. */
    XXH3_64bits_update(r->check, data, SNAPSHOT_FOOTER_BYTES - sizeof footer.check);
    if (!snapshot_footer_decode(data, &footer) || footer.check != XXH3_64bits_digest(r->check) ||
        footer.file_bytes != r->window.file_bytes ||
        footer.file_bytes != r->at + SNAPSHOT_FOOTER_BYTES ||
        r->content_bytes != r->header.content_bytes) {
        return corruption_error(r, errmsg);
    }
    return ERR_OK;
}

enum err snapshot_reader_next(struct snapshot_reader *r, struct bytes *pairs, bool *end,
                              struct errmsg *errmsg)
{
    *pairs = (struct bytes){0};
    *end = r->pairs == r->header.pairs;
    return *end ? read_footer(r, errmsg) : read_block(r, pairs, errmsg);
}

enum err snapshot_reader_pairs(struct snapshot_reader *r,
                               enum err (*pair)(void *ctx, struct bytes key, struct bytes value),
                               void *ctx, struct errmsg *errmsg)
{
    bool end = false;
    enum err err = ERR_OK;
    while (err == ERR_OK && !end) {
        struct bytes pairs, key, value;
        err = snapshot_reader_next(r, &pairs, &end, errmsg);
        while (err == ERR_OK && snapshot_pair_next(&pairs, &key, &value) == ERR_OK) {
            err = pair(ctx, key, value);
            if (err != ERR_OK) {
                err_format(errmsg, err, "cannot load %s/%s: %s", r->path, r->name,
                           err_message(err));
            }
        }
    }
    return err;
}

/* Sums up the state hash of the pairs on their way to an optional callback. */
struct hashing {
    struct state_hash sum;
    enum err (*pair)(void *ctx, struct bytes key, struct bytes value);
    void *ctx;
};

static enum err add_to_hash(void *ctx, struct bytes key, struct bytes value)
{
    struct hashing *h = ctx;
    h->sum = state_hash_add_pair(h->sum, key, value);
    return h->pair != NULL ? h->pair(h->ctx, key, value) : ERR_OK;
}

enum err snapshot_reader_check(struct snapshot_reader *r,
                               enum err (*pair)(void *ctx, struct bytes key, struct bytes value),
                               void *ctx, struct errmsg *errmsg)
{
    struct hashing h = {.pair = pair, .ctx = ctx};
    enum err err = snapshot_reader_pairs(r, add_to_hash, &h, errmsg);
    if (err == ERR_OK && !state_hash_equal(h.sum, r->header.hash)) {
        err = err_format(errmsg, ERR_CORRUPT, "%s/%s does not match its state hash", r->path,
                         r->name);
    }
    return err;
}

void snapshot_reader_describe(const struct snapshot_reader *r, struct store_snapshot *out)
{
    *out = (struct store_snapshot){.last = r->header.last,
                                   .bytes = r->window.file_bytes,
                                   .pairs = r->header.pairs,
                                   .hash = r->header.hash,
                                   .meta = bytes_of(r->meta, r->header.meta_bytes)};
}

enum err snapshot_reader_verify(struct snapshot_reader *r, const struct fs_port *fs,
                                struct store_pos last, uint64_t cluster_id,
                                struct store_snapshot *info, struct errmsg *errmsg)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_name(last, name);
    enum err err = snapshot_reader_open(r, fs, name, cluster_id, errmsg);
    if (err == ERR_OK && (r->header.last.index != last.index || r->header.last.term != last.term)) {
        err = err_format(errmsg, ERR_CORRUPT, "the contents of %s/%s do not match its name",
                         r->path, name);
    }
    bool end = false;
    while (err == ERR_OK && !end) {
        struct bytes pairs;
        err = snapshot_reader_next(r, &pairs, &end, errmsg);
    }
    if (err == ERR_OK) {
        snapshot_reader_describe(r, info);
    }
    return err;
}
