/* Random bytes from the system (getrandom). */
#ifndef MK_OS_SYSTEM_ENTROPY_H
#define MK_OS_SYSTEM_ENTROPY_H

#include "port/entropy.h"

/* Returns a static, thread-safe port. Reads block after boot until the entropy pool is
 * initialized. */
const struct entropy_port *system_entropy(void);

#endif
