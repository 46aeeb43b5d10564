#include "script/protobuf/spool.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"

struct spool_block {
    STAILQ_ENTRY(spool_block) link;
    struct budget_account *account; /* A block can move to another spool. */
    size_t size, read_bytes;
    uint8_t data[];
};

void spool_init(struct spool *s, struct budget_account *account)
{
    *s = (struct spool){.account = account};
    STAILQ_INIT(&s->blocks);
}

static void free_first_block(struct spool *s)
{
    struct spool_block *block = STAILQ_FIRST(&s->blocks);
    STAILQ_REMOVE_HEAD(&s->blocks, link);
    budget_subtract(block->account, block->size);
    free(block);
}

void spool_clear(struct spool *s)
{
    while (!STAILQ_EMPTY(&s->blocks)) {
        free_first_block(s);
    }
    s->size = 0;
    spool_reserve(s, 0);
}

enum err spool_reserve(struct spool *s, size_t size)
{
    budget_subtract(s->account, s->reserved_bytes);
    s->reserved_bytes = 0;
    if (size == 0) {
        return ERR_OK;
    }
    if (s->size + size > SPOOL_BYTES_MAX) {
        return ERR_TOO_LARGE;
    }
    /* A small message is exempt from the account's limit. Smallness is judged by the whole spool,
     * so that a large message cannot grow in small steps. */
    bool is_small = s->size + size <= BUDGET_SMALL_BYTES;
    if (!is_small && (size > budget_headroom(s->account) || budget_is_exceeded(s->account))) {
        return ERR_BUSY;
    }
    budget_add(s->account, size);
    s->reserved_bytes = size;
    return ERR_OK;
}

enum err spool_add(struct spool *s, struct bytes data)
{
    if (s->size > SPOOL_BYTES_MAX) { /* possible after spool_move() */
        return ERR_TOO_LARGE;
    }
    enum err e = data.size > s->reserved_bytes ? spool_reserve(s, data.size) : ERR_OK;
    if (e != ERR_OK || data.size == 0) {
        return e;
    }
    struct spool_block *block = alloc_bytes(sizeof *block + data.size);
    *block = (struct spool_block){.account = s->account, .size = data.size};
    memcpy(block->data, data.data, data.size);
    STAILQ_INSERT_TAIL(&s->blocks, block, link);
    s->size += data.size;
    s->reserved_bytes -= data.size; /* The block takes over this part of the charge. */
    return ERR_OK;
}

void spool_move(struct spool *s, struct spool *from)
{
    STAILQ_CONCAT(&s->blocks, &from->blocks);
    s->size += from->size;
    from->size = 0;
}

void spool_read(struct spool *s, size_t size, char *out)
{
    ASSERT(size <= s->size);
    s->size -= size;
    while (size > 0) {
        struct spool_block *block = STAILQ_FIRST(&s->blocks);
        size_t left = block->size - block->read_bytes, part = left < size ? left : size;
        memcpy(out, block->data + block->read_bytes, part);
        block->read_bytes += part;
        out += part;
        size -= part;
        if (part == left) {
            free_first_block(s);
        }
    }
}
