/* The secrets of an app, which are the values that the references in its settings resolve to, and
 * their masking in text that leaves the app.
 *
 * Programs rarely print a value unchanged, so these forms of it are recognized too:
 * - in another case, or with the escapes of JSON, C, SQL, a shell or a URL;
 * - one of its lines;
 * - a part that remains after a cut, which is either end of the text or "...".
 *
 * Fewer than six bytes also occur by chance. They match only as a whole value that is a whole word. */
#ifndef MK_SCRIPT_CORE_SECRETS_H
#define MK_SCRIPT_CORE_SECRETS_H

#include "base/bytes.h"

/* A set of values. NULL is the empty set. */
struct secrets;

/* Adds a copy of a value, or replaces its label. The label is a text such as "file /etc/token", or
 * NULL if the source is unknown. */
void secrets_add(struct secrets **set, struct bytes value, const char *label);
void secrets_add_all(struct secrets **set, const struct secrets *from);
void secrets_free(struct secrets *set);

struct secret_match {
    size_t size_bytes; /* 0 if there is no match */
    const char *label; /* borrowed from the set */
    bool has_whole;    /* Some secret starts there, and no cut ends it within 4 KiB. */
};
/* Returns the longest secret that starts at an offset within the text. */
struct secret_match secrets_match(const struct secrets *set, struct bytes text, size_t offset);
/* Returns true if the text contains a whole secret, or one of its lines. A part does not count,
 * because it can be an ordinary word, such as the name of the database in a URL. */
bool secrets_occur_in(const struct secrets *set, struct bytes text);
/* Appends the text to out, with "<LABEL>" in place of each secret. */
void secrets_mask(const struct secrets *set, struct bytes text, struct buffer *out);
/* Returns how much of a text that more output may continue can be masked by itself. The rest is an
 * unfinished line, or its last 4 KiB, and may be the start of a secret. */
size_t secrets_measure_complete(const struct secrets *set, struct bytes text);

/* Appends text to the string `out` as a single line, which ends with "..." if it does not fit. Each
 * occurrence of a secret becomes "<secret>", and each control character becomes a space. */
void secrets_append_line(struct bytes text, const struct secrets *secrets, char *out,
                         size_t capacity);

#endif
