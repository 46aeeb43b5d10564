/* The amount of memory that this process uses and may use. */
#ifndef MK_OS_MEMORY_LIMIT_H
#define MK_OS_MEMORY_LIMIT_H

#include <stdint.h>

/* Returns the minimum of physical memory, RLIMIT_DATA, RLIMIT_AS and the limits of the process's
 * cgroup (v1 or v2) and its ancestors. Limits that cannot be read are ignored. Blocking. */
uint64_t memory_limit_bytes(void);
/* Returns only the cgroup limit, or UINT64_MAX if there is none. Reads /proc and /sys below the
 * directory root, which is "" except in tests. Blocking. */
uint64_t memory_limit_cgroup_bytes(const char *root);
/* Returns the resident set size of this process, or 0 if it is unknown. */
uint64_t memory_resident_bytes(void);

#endif
