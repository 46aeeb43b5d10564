#include "script/protobuf/spool.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"

enum { RESERVE_BYTES = SPOOL_BUDGET_BYTES / 8 };

struct spool_block {
    STAILQ_ENTRY(spool_block) link;
    struct share_claim claim;
    size_t size, read_bytes;
    uint8_t data[];
};

void spool_init(struct spool *s, struct spool_budget *budget, share_id user)
{
    *s = (struct spool){.budget = budget, .user = user};
    budget->users.capacity = SPOOL_BUDGET_BYTES;
    STAILQ_INIT(&s->blocks);
}

static void free_first_block(struct spool *s)
{
    struct spool_block *block = STAILQ_FIRST(&s->blocks);
    STAILQ_REMOVE_HEAD(&s->blocks, link);
    s->budget->used_bytes -= block->size;
    share_release(&block->claim);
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

static enum err claim_bytes(const struct spool *s, size_t size, struct share_claim *out)
{
    if (s->size + size > SPOOL_BYTES_MAX) {
        return ERR_TOO_LARGE;
    }
    size_t reserve_bytes = s->size + size > SPOOL_SMALL_BYTES ? RESERVE_BYTES : 0;
    bool fits = s->budget->used_bytes + size + reserve_bytes <= SPOOL_BUDGET_BYTES;
    return fits && share_acquire(&s->budget->users, s->user, size, out) ? ERR_OK : ERR_BUSY;
}

enum err spool_reserve(struct spool *s, size_t size)
{
    s->budget->used_bytes -= s->reserved_bytes;
    share_release(&s->reservation);
    enum err e = size > 0 ? claim_bytes(s, size, &s->reservation) : ERR_OK;
    s->reserved_bytes = e == ERR_OK ? size : 0;
    s->budget->used_bytes += s->reserved_bytes;
    return e;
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
    *block =
        (struct spool_block){.claim = share_split(&s->reservation, data.size), .size = data.size};
    memcpy(block->data, data.data, data.size);
    STAILQ_INSERT_TAIL(&s->blocks, block, link);
    s->size += data.size;
    s->reserved_bytes -= data.size;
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
