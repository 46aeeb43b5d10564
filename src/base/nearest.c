#include "base/nearest.h"

#include <ctype.h>
#include <stdbool.h>
#include <string.h>
#include <strings.h>

#include "base/assert.h"

enum { WORD_MAX = 63 };

static unsigned min_of(unsigned a, unsigned b)
{
    return a < b ? a : b;
}

static bool chars_equal_nocase(char a, char b)
{
    return tolower((unsigned char)a) == tolower((unsigned char)b);
}

/* Computes the optimal string alignment distance, keeping only three matrix rows. */
unsigned nearest_distance(const char *a, const char *b)
{
    unsigned rows[3][WORD_MAX + 1];
    size_t a_size = strnlen(a, WORD_MAX), b_size = strnlen(b, WORD_MAX);
    for (size_t j = 0; j <= b_size; j++) {
        rows[0][j] = (unsigned)j;
    }
    for (size_t i = 1; i <= a_size; i++) {
        unsigned *row = rows[i % 3];
        const unsigned *prev = rows[(i + 2) % 3];  /* row i - 1 */
        const unsigned *prev2 = rows[(i + 1) % 3]; /* row i - 2 */
        row[0] = (unsigned)i;
        for (size_t j = 1; j <= b_size; j++) {
            unsigned replace = prev[j - 1] + !chars_equal_nocase(a[i - 1], b[j - 1]);
            row[j] = min_of(replace, min_of(prev[j], row[j - 1]) + 1);
            bool is_transposed = i > 1 && j > 1 && chars_equal_nocase(a[i - 1], b[j - 2]) &&
                                 chars_equal_nocase(a[i - 2], b[j - 1]);
            if (is_transposed) {
                row[j] = min_of(row[j], prev2[j - 2] + 1);
            }
        }
    }
    return rows[a_size % 3][b_size];
}

static const char *find_unique_prefix_match(const char *word, const char *const *names,
                                            size_t names_count)
{
    const char *found = NULL;
    for (size_t i = 0; i < names_count; i++) {
        ASSERT(names[i] != NULL);
        if (strncasecmp(names[i], word, strlen(word)) == 0) {
            if (found != NULL) {
                return NULL;
            }
            found = names[i];
        }
    }
    return found;
}

const char *nearest_name(const char *word, const char *const *names, size_t names_count)
{
    size_t size = strlen(word);
    if (size == 0) {
        return NULL;
    }
    unsigned allowed = size < 6 ? 1 : (unsigned)(size / 3);
    const char *best = NULL;
    for (size_t i = 0; i < names_count; i++) {
        unsigned distance = nearest_distance(word, names[i]);
        if (distance == 0) {
            return names[i];
        }
        if (distance <= allowed) {
            allowed = distance - 1; /* In a tie, keep the first match. */
            best = names[i];
        }
    }
    return best != NULL ? best : find_unique_prefix_match(word, names, names_count);
}
