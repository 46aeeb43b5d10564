/* Tests of a string against a prefix or a list of words. */
#ifndef MK_BASE_MATCH_H
#define MK_BASE_MATCH_H

#include "base/bytes.h"

static inline bool has_prefix(struct bytes text, struct bytes prefix)
{
    /* Empty bytes may have no data, which memcmp() does not permit. */
    return prefix.size == 0 ||
           (text.size >= prefix.size && memcmp(text.data, prefix.data, prefix.size) == 0);
}

static inline bool starts_with(struct bytes text, const char *prefix)
{
    return has_prefix(text, bytes_of(prefix, strlen(prefix)));
}

/* Unlike starts_with(), takes no time in proportion to the length of the text. */
static inline bool string_starts_with(const char *text, const char *prefix)
{
    return strncmp(text, prefix, strlen(prefix)) == 0;
}

/* Searches a NULL-terminated list, which may itself be NULL. */
static inline bool is_one_of(struct bytes text, const char *const *words)
{
    for (; words != NULL && *words != NULL; words++) {
        /* The first byte rules out most words, which matters when a source file is scanned. */
        const bool may_match = text.size == 0 || text.data[0] == (uint8_t)(*words)[0];
        if (may_match && bytes_is(text, *words)) {
            return true;
        }
    }
    return false;
}

#endif
