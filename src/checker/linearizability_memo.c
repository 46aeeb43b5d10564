/* Hash table of visited configurations, with variable-length entries in one arena. Entries that
 * differ only in their unknown operations share a chain. */
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "checker/linearizability_internal.h"

/* Entry header, followed by the known and unknown bitmaps. */
struct entry {
    uint64_t hash;
    uint64_t next; /* word offset of the next entry in the chain, or 0 */
    lin_state state;
    uint32_t known_first;
    uint32_t known_words;
    uint32_t unknown_words;
    uint32_t padding;
};

enum { ENTRY_WORDS = sizeof(struct entry) / sizeof(uint64_t), SLOTS_MIN = 1024 };

struct lin_memo {
    uint64_t *arena;
    size_t words, words_capacity; /* Word 0 is unused, so that offset 0 can mean no entry. */
    /* Offset of the first entry in each hash chain; 0 if the slot is free. */
    uint64_t *slots;
    size_t slots_count; /* a power of two */
    size_t hashes;      /* slots in use */
    size_t memory_max_bytes;
};

struct lin_memo *lin_memo_new(size_t memory_max_bytes)
{
    struct lin_memo *m = NEW(struct lin_memo);
    m->memory_max_bytes = memory_max_bytes;
    m->words = 1;
    m->slots_count = SLOTS_MIN;
    m->slots = alloc_zeroed(m->slots_count, sizeof *m->slots);
    return m;
}

void lin_memo_free(struct lin_memo *m)
{
    free(m->arena);
    free(m->slots);
    free(m);
}

static struct entry *entry_at(const struct lin_memo *m, uint64_t offset)
{
    return (struct entry *)(void *)(m->arena + offset);
}

static uint64_t *find_slot(const struct lin_memo *m, uint64_t hash)
{
    size_t i = hash & (m->slots_count - 1);
    while (m->slots[i] != 0 && entry_at(m, m->slots[i])->hash != hash) {
        i = (i + 1) & (m->slots_count - 1);
    }
    return &m->slots[i];
}

static bool is_full(const struct lin_memo *m, size_t more_words)
{
    return (m->words_capacity + more_words + m->slots_count) * sizeof(uint64_t) >
           m->memory_max_bytes;
}

static void double_slots(struct lin_memo *m)
{
    uint64_t *old = m->slots;
    size_t old_count = m->slots_count;
    m->slots_count *= 2;
    m->slots = alloc_zeroed(m->slots_count, sizeof *m->slots);
    for (size_t i = 0; i < old_count; i++) {
        if (old[i] != 0) {
            *find_slot(m, entry_at(m, old[i])->hash) = old[i];
        }
    }
    free(old);
}

/* Reserves space for an entry, and keeps the table at most half full. Returns false at the memory
 * limit. */
static bool reserve_entry(struct lin_memo *m, size_t words)
{
    if (m->words + words > m->words_capacity) {
        size_t more = m->words_capacity / 2 + words + SLOTS_MIN;
        if (is_full(m, more)) {
            return false;
        }
        m->words_capacity += more;
        m->arena = alloc_resize(m->arena, m->words_capacity, sizeof *m->arena);
    }
    if (2 * (m->hashes + 1) > m->slots_count) {
        if (is_full(m, m->slots_count)) {
            return false;
        }
        double_slots(m);
    }
    return true;
}

/* The unknown operations are left out, so that subsumes() finds its candidates in one chain. The
 * multiplier only spreads the bits of the state. */
static uint64_t hash_configuration(const struct lin_configuration *c)
{
    uint64_t seed = c->state * UINT64_C(0x9e3779b97f4a7c15) ^ c->known_first;
    return XXH3_64bits_withSeed(c->known, c->known_words * sizeof *c->known, seed);
}

/* Returns true if e has the same state and known operations as c, and a subset of its unknown
 * operations. Unknown operations are optional, so every order that continues c also continues e. */
static bool subsumes(const struct entry *e, const struct lin_configuration *c)
{
    const uint64_t *known = (const uint64_t *)(e + 1), *unknown = known + e->known_words;
    if (e->state != c->state || e->known_first != c->known_first ||
        e->known_words != c->known_words ||
        memcmp(known, c->known, c->known_words * sizeof *known) != 0) {
        return false;
    }
    for (uint32_t i = 0; i < e->unknown_words; i++) {
        uint64_t used = i < c->unknown_words ? c->unknown[i] : 0;
        if ((unknown[i] & ~used) != 0) {
            return false;
        }
    }
    return true;
}

/* Copies an entry into the space that reserve_entry() has provided. Returns its offset. */
static uint64_t append(struct lin_memo *m, const struct lin_configuration *c, struct entry head)
{
    uint64_t offset = m->words, *known = m->arena + offset + ENTRY_WORDS;
    *entry_at(m, offset) = head;
    memcpy(known, c->known, c->known_words * sizeof *known);
    if (c->unknown_words > 0) {
        memcpy(known + c->known_words, c->unknown, c->unknown_words * sizeof *known);
    }
    m->words += ENTRY_WORDS + c->known_words + c->unknown_words;
    ASSERT(m->words <= m->words_capacity);
    return offset;
}

enum lin_memo_result lin_memo_visit(struct lin_memo *m, const struct lin_configuration *c,
                                    uint64_t *steps)
{
    struct entry head = {
        .hash = hash_configuration(c),
        .state = c->state,
        .known_first = c->known_first,
        .known_words = c->known_words,
        .unknown_words = c->unknown_words,
    };
    if (!reserve_entry(m, (size_t)ENTRY_WORDS + c->known_words + c->unknown_words)) {
        return LIN_MEMO_FULL;
    }
    uint64_t *slot = find_slot(m, head.hash);
    for (uint64_t at = *slot; at != 0; at = entry_at(m, at)->next) {
        ++*steps;
        if (subsumes(entry_at(m, at), c)) {
            return LIN_MEMO_SEEN;
        }
    }
    if (*slot == 0) {
        m->hashes++;
    }
    head.next = *slot;
    *slot = append(m, c, head);
    return LIN_MEMO_NEW;
}
