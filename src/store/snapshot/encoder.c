#include "store/snapshot/encoder.h"

#include "base/assert.h"

void snapshot_encoder_init(struct snapshot_encoder *e, uint64_t cluster_id, struct store_pos last,
                           struct bytes meta, const struct state_snapshot *root)
{
    ASSERT(last.index > 0);
    ASSERT(last.term > 0);
    ASSERT(meta.size <= STORE_META_BYTES_MAX);
    *e = (struct snapshot_encoder){.root = root, .meta = slice_copy(meta)};
    e->header = (struct snapshot_header){.cluster_id = cluster_id,
                                         .last = last,
                                         .pairs = state_snapshot_count(root),
                                         .hash = state_snapshot_hash(root),
                                         .content_bytes = state_snapshot_bytes(root)};
    e->check = XXH3_createState();
    ASSERT(e->check != NULL);
    XXH3_64bits_reset(e->check);
}

void snapshot_encoder_close(struct snapshot_encoder *e)
{
    buffer_close(&e->piece);
    slice_close(&e->meta);
    XXH3_freeState(e->check);
    *e = (struct snapshot_encoder){0};
}

/* Encodes the header and the metadata, and moves the cursor to the first pair. */
static void encode_header(struct snapshot_encoder *e)
{
    uint8_t header[SNAPSHOT_HEADER_BYTES];
    snapshot_header_encode(&e->header, slice_bytes(e->meta), header);
    buffer_add(&e->piece, header, sizeof header);
    buffer_add_bytes(&e->piece, slice_bytes(e->meta));
    XXH3_64bits_update(e->check, e->piece.data, e->piece.size);
    e->has_pair = state_seek_snapshot(&e->cursor, e->root, (struct bytes){0});
}

static void encode_block(struct snapshot_encoder *e)
{
    uint32_t pairs = 0;
    snapshot_block_begin(&e->piece);
    while (e->has_pair && snapshot_block_add(&e->piece, e->cursor.key, e->cursor.value)) {
        pairs++;
        e->has_pair = state_next(&e->cursor);
    }
    snapshot_block_finish(&e->piece, pairs);
    XXH3_64bits_update(e->check, e->piece.data, e->piece.size);
}

static void encode_footer(struct snapshot_encoder *e)
{
    uint8_t footer[SNAPSHOT_FOOTER_BYTES];
    snapshot_footer_encode(e->end_bytes + sizeof footer, footer);
    XXH3_64bits_update(e->check, footer, sizeof footer - SNAPSHOT_CHECK_BYTES);
    snapshot_footer_seal(XXH3_64bits_digest(e->check),
                         footer + sizeof footer - SNAPSHOT_CHECK_BYTES);
    buffer_add(&e->piece, footer, sizeof footer);
    e->is_complete = true;
}

void snapshot_encoder_next(struct snapshot_encoder *e)
{
    ASSERT(!e->is_complete);
    buffer_clear(&e->piece);
    if (e->end_bytes == 0) {
        encode_header(e);
    } else if (e->has_pair) {
        encode_block(e);
    } else {
        encode_footer(e);
    }
    e->end_bytes += e->piece.size;
}
