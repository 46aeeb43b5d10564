/* Resource limit changes that are reverted before executing a child program. */
#ifndef MK_OS_RLIMITS_H
#define MK_OS_RLIMITS_H

#include <sys/resource.h>

/* Sets a soft limit, capped at the hard limit. */
void rlimits_set(unsigned resource, rlim_t soft);
/* Restores the original limits before exec. Safe after vfork(2). */
void rlimits_restore(void);

#endif
