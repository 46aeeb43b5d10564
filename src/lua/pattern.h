/* Metered Lua pattern matcher (Lua manual §6.4.1), using the C locale. Lua's own matcher can take
 * exponential time and cannot be interrupted.
 *
 * Scripts switch between the two matchers by input size, so their behavior must be identical. In
 * particular, a malformed pattern is an error only if matching reaches the malformed part. */
#ifndef MK_LUA_PATTERN_H
#define MK_LUA_PATTERN_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "lua/meter.h"

enum { PATTERN_CAPTURES_MAX = 32 };

/* One step of a compiled pattern. */
struct pattern_item {
    enum pattern_kind {
        PATTERN_BYTE,     /* a byte from set, with optional repetition */
        PATTERN_OPEN,     /* ( */
        PATTERN_CLOSE,    /* ) */
        PATTERN_POSITION, /* () */
        PATTERN_BACKREF,  /* %1: back-reference */
        PATTERN_BALANCED, /* %bxy */
        PATTERN_FRONTIER, /* %f[set] */
        PATTERN_END,      /* $ */
        PATTERN_FAULT,    /* malformed item; see pattern.fault */
    } kind;
    char repeat;     /* 0, '?', '*', '+' or '-' */
    uint8_t number;  /* 0-based capture index, for captures and back-references */
    uint8_t pair[2]; /* x and y of %bxy */
    uint64_t set[4]; /* one bit for each byte value */
};

struct pattern {
    bool anchored; /* begins with ^ */
    /* Skip the positions at which the next byte cannot match, at a fraction of the normal cost. The
     * caller sets this after compiling. It changes only the cost of a search, not its result. */
    bool skips;
    uint32_t unfinished; /* bit i: capture i is not closed */
    uint32_t captures_count;
    uint32_t items_count;
    char fault[64];              /* error message of the PATTERN_FAULT item, if there is one */
    struct pattern_item items[]; /* at most one per pattern byte, plus one */
};

/* Returns the maximum compiled size of a pattern. */
size_t pattern_size(size_t text_bytes);
/* Compiles text into p, which must hold pattern_size() bytes. with_anchor treats a leading ^ as an
 * anchor (false for gmatch). */
void pattern_compile(struct pattern *p, struct bytes text, bool with_anchor);

struct pattern_capture {
    const uint8_t *start;
    const uint8_t *end; /* NULL for a position capture */
};

struct pattern_match {
    const uint8_t *start;
    const uint8_t *end;
    const char *fault; /* error message, or NULL */
    struct pattern_capture captures[PATTERN_CAPTURES_MAX];
};

/* Finds the first match at or after `from`. Returns false if there is no match, an error occurs, or
 * the meter is exhausted. */
bool pattern_search(const struct pattern *p, struct bytes subject, const uint8_t *from,
                    struct meter *meter, struct pattern_match *out);

#endif
