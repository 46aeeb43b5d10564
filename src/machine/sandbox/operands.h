/* Rewrites the three kinds of expression whose value depends on the Lua release or the CPU. This is
 * a part of source.h.
 *
 *   a .. b        a .. b .. -_LEN            The negation yields "" and clears the sign of each
 *                                            NaN among the other operands (base.c).
 *   t[a == b]     t[nil and true or a == b]  Before 5.4.8, Lua indexes an uninitialized register
 *                                            if t is an upvalue and the key is a bare comparison.
 *   1 | (a or b)  1 | (a or b) >> 0          Lua 5.4.4 can jump over the instruction that loads the
 *                                            left operand in a function with over 256 constants.
 *
 * Operands stay in place, so error messages still name their variables and lines. */
#ifndef MK_MACHINE_SANDBOX_OPERANDS_H
#define MK_MACHINE_SANDBOX_OPERANDS_H

#include <stdbool.h>

#include "base/bytes.h"

enum { OPERANDS_NESTED_MAX = 200 }; /* Lua's parser has the same limit. */

/* The construct that ends the tokens read so far. */
enum operand_state {
    OPERAND_EXPECTED, /* an operator or a keyword */
    OPERAND_BITWISE,  /* binary &, | or ~ */
    OPERAND_VALUE,    /* a literal, table or function, which cannot be called or indexed */
    OPERAND_PREFIX,   /* a variable, call or parenthesized expression, which can */
};

/* A pair of brackets, or a block. */
struct operand_level {
    uint8_t opener;                  /* first byte of the opening token */
    size_t start;                    /* offset in the output after that token */
    enum operand_state closed_state; /* state after the closing token */
    bool has_comparison;             /* at this level, or in parentheses within it */
    bool needs_concat, needs_shift;  /* suffixes for the end of the current operand */
};

/* Rewriter state. Must be zeroed before the first token. */
struct operands {
    enum operand_state state;
    size_t end; /* offset in the output after the last token */
    unsigned depth;
    struct operand_level levels[OPERANDS_NESTED_MAX];
};

/* Appends a token to out, and may insert text before it. The caller appends white space and
 * comments itself, and ends the source with an empty token. Returns false if the nesting is too
 * deep. */
bool operands_add_token(struct operands *o, struct bytes token, struct buffer *out);

#endif
