/* Fuzzes the snapshot reader. The input is a raw file or, if the first byte is odd, a script that
 * generates a file with valid checksums and arbitrary contents.
 *
 * The reader must either fail with an error message or return the declared number of pairs, sorted
 * and within the size limits. */
#include <stdint.h>
#include <string.h>
#include <xxhash.h>

#include "base/assert.h"
#include "base/bytes.h"
#include "sim/fs/fs.h"
#include "store/little_endian.h"
#include "store/snapshot/reader.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

enum { CLUSTER = 7 };

struct script {
    const uint8_t *at;
    size_t left;
};

static uint8_t next_byte(struct script *s)
{
    if (s->left == 0) {
        return 0;
    }
    s->left--;
    return *s->at++;
}

static struct bytes next_bytes(struct script *s, size_t size)
{
    size = size < s->left ? size : s->left;
    struct bytes b = bytes_of(s->at, size);
    s->at += size;
    s->left -= size;
    return b;
}

/* Usually returns `valid`, and occasionally a nearby or very large value. */
static uint64_t perturb(struct script *s, uint64_t valid)
{
    uint8_t choice = next_byte(s);
    if (choice < 224) {
        return valid;
    }
    return choice == 255 ? UINT64_MAX - next_byte(s) : valid + choice % 8 - 4;
}

/* Appends a key-value pair, occasionally with incorrect length fields. */
static void add_pair(struct script *s, struct buffer *block, uint8_t kind, uint64_t *content)
{
    struct bytes key = next_bytes(s, kind % 16), value = next_bytes(s, next_byte(s) % 16);
    if (kind < 200) {
        snapshot_block_add(block, key, value);
    } else {
        uint8_t header[SNAPSHOT_PAIR_HEADER_BYTES];
        put_u32(put_u32(header, (uint32_t)perturb(s, key.size)), (uint32_t)perturb(s, value.size));
        buffer_add(block, header, sizeof header);
        buffer_add_bytes(block, key);
        buffer_add_bytes(block, value);
    }
    *content += key.size + value.size;
}

struct generated_blocks {
    struct buffer blocks;
    uint64_t pairs;
    uint64_t content_bytes;
};

static void make_blocks(struct script *s, struct generated_blocks *out)
{
    struct buffer block = {0};
    while (s->left > 0) {
        uint32_t pairs = 0;
        snapshot_block_begin(&block);
        do {
            add_pair(s, &block, next_byte(s), &out->content_bytes);
            pairs++;
        } while (s->left > 0 && next_byte(s) % 4 != 0);
        snapshot_block_finish(&block, (uint32_t)perturb(s, pairs));
        buffer_add_bytes(&out->blocks, buffer_bytes(&block));
        out->pairs += pairs;
    }
    buffer_close(&block);
}

static void make_file(struct script *s, struct buffer *file)
{
    struct generated_blocks content = {0};
    struct snapshot_header header = {.cluster_id = perturb(s, CLUSTER),
                                     .last = {.index = perturb(s, 5), .term = perturb(s, 3)}};
    uint8_t encoded[SNAPSHOT_HEADER_BYTES], footer[SNAPSHOT_FOOTER_BYTES];
    struct bytes perturbations = next_bytes(s, 6);
    struct script count_script = {.at = perturbations.data, .left = perturbations.size};
    struct bytes meta = next_bytes(s, next_byte(s) % 32);
    make_blocks(s, &content);
    header.pairs = perturb(&count_script, content.pairs);
    header.content_bytes = perturb(&count_script, content.content_bytes);
    snapshot_header_encode(&header, meta, encoded);
    buffer_add(file, encoded, sizeof encoded);
    buffer_add_bytes(file, meta);
    buffer_add_bytes(file, buffer_bytes(&content.blocks));
    snapshot_footer_encode(perturb(&count_script, file->size + sizeof footer), footer);
    buffer_add(file, footer, sizeof footer - 8);
    snapshot_footer_seal(XXH3_64bits(file->data, file->size), footer);
    buffer_add(file, footer, 8);
    buffer_close(&content.blocks);
}

static void read_all(struct snapshot_reader *r, struct state *state, struct errmsg *errmsg)
{
    enum err err = ERR_OK;
    bool end = false;
    uint64_t pairs = 0;
    while (err == ERR_OK && !end) {
        struct bytes block, key, value;
        err = snapshot_reader_next(r, &block, &end, errmsg);
        while (err == ERR_OK && (err = snapshot_pair_next(&block, &key, &value)) == ERR_OK) {
            enum err added = state_restore_add(state, key, value);
            ASSERT(added == ERR_OK);
            pairs++;
        }
        err = err == ERR_NOT_FOUND ? ERR_OK : err;
    }
    ASSERT((err == ERR_OK) == (errmsg->text[0] == 0));
    ASSERT(pairs <= r->header.pairs);
    ASSERT(err != ERR_OK || pairs == r->header.pairs);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct sim_fs *disk = sim_fs_new(1, "fuzz");
    const struct fs_port *fs = sim_fs_port(disk);
    struct buffer file = {0};
    struct fs_file *to;
    if (size > 0 && data[0] % 2 == 1) {
        make_file(&(struct script){.at = data + 1, .left = size - 1}, &file);
    } else {
        buffer_add(&file, data, size);
    }
    enum err err = fs->v->open(fs->ctx, "file", FS_WRITE | FS_CREATE, &to);
    ASSERT(err == ERR_OK);
    struct bytes chunk = buffer_bytes(&file);
    err = fs->v->write(to, 0, &chunk, 1);
    ASSERT(err == ERR_OK);
    fs->v->close(to);

    struct errmsg errmsg = {{0}};
    struct snapshot_reader r;
    err = snapshot_reader_open(&r, fs, "file", CLUSTER, &errmsg);
    ASSERT((err == ERR_OK) == (errmsg.text[0] == 0));
    if (err == ERR_OK) {
        struct state *state = state_new();
        state_restore_begin(state);
        read_all(&r, state, &errmsg);
        state_restore_cancel(state);
        snapshot_reader_close(&r);
        state_free(state);
    }
    buffer_close(&file);
    sim_fs_free(disk);
    return 0;
}
