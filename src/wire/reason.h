/* Error reasons, which distinguish errors that share a code. Scripts see them as err.reason.
 *
 * The replicated outcome of a command consists of a code and a message, and older releases must
 * compute the same outcome. The reason of a reply is therefore not stored or transmitted, but derived
 * from both by the table in reason.c. Any other error gets its reason where it is raised. Apart
 * from the test framework, which classifies the errors of scripts, no other code may depend on the
 * text of a message. */
#ifndef MK_WIRE_REASON_H
#define MK_WIRE_REASON_H

#include "base/bytes.h"
#include "base/err.h"

struct reason {
    const char *name;
    enum err code;
    const char *pattern; /* the message of a reply, as a shell wildcard pattern, or NULL */
    const char *help;
};

/* Terminated by an entry with a NULL name. */
extern const struct reason reasons[];

/* Returns the reason of a reply with this error, or NULL if it has none. message may be NULL. */
const char *reason_of(enum err code, const char *message);

enum { REASON_CODE_BYTES = 64 };
/* Returns the error code that the caller of a request sees. details is the result of the failed
 * request, which is the error table if a state machine has raised one. If that table has a code of the
 * state machine's own, the code is copied to `own`. Otherwise the result is err_name(code). */
const char *reason_code_of(enum err code, struct bytes details, char own[REASON_CODE_BYTES]);

#endif
