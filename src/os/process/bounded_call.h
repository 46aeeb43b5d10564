/* Runs a computation in a child process, where the kernel can end it at any instruction. */
#ifndef MK_OS_PROCESS_BOUNDED_CALL_H
#define MK_OS_PROCESS_BOUNDED_CALL_H

#include "base/bytes.h"
#include "base/err.h"

typedef void bounded_fn(const void *argument, struct buffer *out);

/* Calls fn in a copy of this process, and appends its output to out. Blocks, so a node must not call
 * it. Errors: TIMEOUT (fn has used up its CPU time), IO. */
enum err bounded_call(bounded_fn *fn, const void *argument, unsigned cpu_time_s, struct buffer *out,
                      struct errmsg *errmsg);

#endif
