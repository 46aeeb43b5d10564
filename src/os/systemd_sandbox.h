/* Explains the errors that the sandbox of conf/systemd/hardening.conf can cause. That file sets an
 * environment variable, so nothing is explained where it is absent or masked, or in a runner.
 *
 * Errors are recognized by their English text, because a failed program provides nothing else. The
 * same text can have other causes, so a hint only says that the sandbox may be the cause. */
#ifndef MK_OS_SYSTEMD_SANDBOX_H
#define MK_OS_SYSTEMD_SANDBOX_H

#include "base/err.h"

/* Returns a static sentence with the remedy for the last line of text that the sandbox can explain,
 * or NULL. */
const char *systemd_sandbox_hint(const char *text);
/* Appends the hint for a message to it, if there is one. Accepts NULL. */
void systemd_sandbox_add_hint(struct errmsg *errmsg);

#endif
