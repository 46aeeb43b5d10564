/* Implements port/preempt.h with a POSIX timer that signals only the script thread.
 *
 * The timer is bound to the first thread that calls start(). Free it after that thread has
 * exited. */
#ifndef MK_OS_SCRIPT_TIMER_H
#define MK_OS_SCRIPT_TIMER_H

#include "base/err.h"
#include "port/preempt.h"

struct script_timer;

/* Errors: IO. */
enum err script_timer_new(struct script_timer **out, struct errmsg *errmsg);
/* Accepts NULL. */
void script_timer_free(struct script_timer *t);
/* Borrowed; lives as long as t. */
const struct preempt_port *script_timer_port(const struct script_timer *t);

#endif
