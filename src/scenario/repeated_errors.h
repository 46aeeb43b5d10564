/* Makes the errors in a timeline readable. */
#ifndef MK_SCENARIO_REPEATED_ERRORS_H
#define MK_SCENARIO_REPEATED_ERRORS_H

#include "base/bytes.h"

/* Rewrites the lines of a timeline. If logged errors differ only in numbers, only the first one
 * remains, followed by a count. The field `traceback` becomes one line for each frame. */
void repeated_errors_fold(struct buffer *timeline);

#endif
