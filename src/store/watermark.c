#include "store/watermark.h"

#include <string.h>
#include <xxhash.h>

#include "base/assert.h"
#include "store/little_endian.h"

#define NAME "watermark"

static const uint8_t magic[8] = {'M', 'K', '-', 'W', 'M', 'K', '\n', 1};

enum {
    SLOTS = 2,
    SLOT_BYTES = 4096, /* A whole page, so that a write never has to read the old contents. */
    UUID_AT = sizeof magic,
    FIELDS_AT = UUID_AT + STORE_UUID_BYTES,
    CHECK_AT = FIELDS_AT + 7 * 8, /* The fields are seven integers. */
    /* The flag needs no checksum: it is set unless all of its bytes are zero, so damage can set it
     * but is unlikely to clear it. */
    LOST_AT = CHECK_AT + 8,
    USED_BYTES = LOST_AT + 8,
};

static void encode_slot(const uint8_t *uuid, const struct watermark *mark, uint8_t *out)
{
    memcpy(out, magic, sizeof magic);
    memcpy(out + UUID_AT, uuid, STORE_UUID_BYTES);
    uint8_t *to = put_u64(out + FIELDS_AT, mark->sequence);
    to = put_u64(to, mark->salt);
    to = put_u64(to, mark->size_bytes);
    to = put_u64(to, mark->end_bytes);
    to = put_u64(to, mark->last_index);
    to = put_u64(to, mark->committed.index);
    to = put_u64(to, mark->committed.term);
    ASSERT(to == out + CHECK_AT);
    to = put_u64(to, XXH3_64bits(out, CHECK_AT));
    put_u64(to, mark->is_commit_lost ? UINT64_MAX : 0);
}

/* Returns false if the slot is invalid or belongs to another data directory. */
static bool decode_slot(const uint8_t *uuid, const uint8_t *in, struct watermark *out)
{
    uint64_t check, lost;
    const uint8_t *from = get_u64(in + FIELDS_AT, &out->sequence);
    from = get_u64(from, &out->salt);
    from = get_u64(from, &out->size_bytes);
    from = get_u64(from, &out->end_bytes);
    from = get_u64(from, &out->last_index);
    from = get_u64(from, &out->committed.index);
    from = get_u64(from, &out->committed.term);
    from = get_u64(from, &check);
    get_u64(from, &lost);
    out->is_commit_lost = lost != 0;
    return check == XXH3_64bits(in, CHECK_AT) && memcmp(in, magic, sizeof magic) == 0 &&
           memcmp(in + UUID_AT, uuid, STORE_UUID_BYTES) == 0;
}

static bool is_before(const struct watermark *a, const struct watermark *b)
{
    return a->sequence != b->sequence ? a->sequence < b->sequence : a->end_bytes < b->end_bytes;
}

struct watermark watermark_read(const struct fs_port *fs, const uint8_t uuid[STORE_UUID_BYTES])
{
    struct watermark latest = {0};
    struct fs_file *file;
    if (fs->v->open(fs->ctx, NAME, FS_READ, &file) != ERR_OK) {
        return (struct watermark){.is_commit_lost = true};
    }
    bool is_damaged = false;
    for (uint64_t i = 0; i < SLOTS; i++) {
        uint8_t slot[USED_BYTES] = {0};
        size_t got;
        struct watermark mark;
        if (fs->v->read(file, i * SLOT_BYTES, slot, sizeof slot, &got) != ERR_OK ||
            !decode_slot(uuid, slot, &mark)) {
            is_damaged = true;
        } else if (!is_before(&mark, &latest)) {
            /* At equal positions the second slot wins, because it receives the later commits. */
            latest = mark;
        }
    }
    latest.is_commit_lost = latest.is_commit_lost || is_damaged;
    fs->v->close(file);
    return latest;
}

/* Writes the first slot for WATERMARK_NEW_SEGMENT, and the second slot for the other modes. A new
 * file receives both. */
static enum err write_slot(const struct fs_port *fs, struct bytes slot, enum watermark_mode mode)
{
    struct fs_file *file;
    enum err err = fs->v->open(fs->ctx, NAME, FS_WRITE | FS_CREATE | FS_UNCACHED, &file);
    if (err != ERR_OK) {
        return err;
    }
    /* A short file is new or damaged. It receives both slots, and its name is made durable. */
    uint64_t size_bytes = 0;
    err = fs->v->size(file, &size_bytes);
    const bool is_new = size_bytes < SLOTS * slot.size;
    const struct bytes slots[SLOTS] = {slot, slot};
    if (err == ERR_OK) {
        const uint64_t at = is_new || mode == WATERMARK_NEW_SEGMENT ? 0 : slot.size;
        err = fs->v->write(file, at, slots, is_new ? SLOTS : 1);
    }
    if (err == ERR_OK && (is_new || mode != WATERMARK_UNSYNCED)) {
        err = fs->v->sync(file);
    }
    fs->v->close(file);
    if (err != ERR_OK || !is_new) {
        return err;
    }
    return fs->v->sync_dir(fs->ctx, ".");
}

enum err watermark_write(const struct fs_port *fs, const uint8_t uuid[STORE_UUID_BYTES],
                         const struct watermark *mark, enum watermark_mode mode,
                         struct errmsg *errmsg)
{
    uint8_t slot[SLOT_BYTES] = {0};
    encode_slot(uuid, mark, slot);
    enum err err = write_slot(fs, bytes_of(slot, sizeof slot), mode);
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot write to %s/" NAME ": %s", fs->v->path(fs->ctx),
                   err_message(err));
    }
    return err;
}
