/* Spelling suggestions for "did you mean" hints. */
#ifndef MK_BASE_NEAREST_H
#define MK_BASE_NEAREST_H

#include <stddef.h>

/* Returns the case-insensitive edit distance, counting a transposition as one edit. Compares only
 * the first 63 bytes. */
unsigned nearest_distance(const char *a, const char *b);

/* Returns the name closest to word. The edit distance may be at most one third of the word's
 * length, or 1 for short words. If no name is that close, returns the unique prefix match, or NULL
 * if there is none. */
const char *nearest_name(const char *word, const char *const *names, size_t names_count);

#endif
