/* Error reasons, which distinguish errors that share a code. Scripts see them as err.reason.
 *
 * The replicated outcome of a command consists of a code and a message, and older releases must
 * compute the same outcome. A reason is therefore not stored or transmitted, but derived from both
 * by the table in reason.c. No other code may depend on the text of a message. */
#ifndef MK_WIRE_REASON_H
#define MK_WIRE_REASON_H

#include "base/err.h"

struct reason {
    const char *name;
    enum err code;
    const char *pattern; /* the message, as a shell wildcard pattern */
    const char *help;
};

/* Terminated by an entry with a NULL name. */
extern const struct reason reasons[];

/* Returns the name of the error's reason, or NULL if it has none. message may be NULL. */
const char *reason_of(enum err code, const char *message);

#endif
