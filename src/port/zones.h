/* Access to tz database files, behind a port so that simulations are reproducible.
 * calendar/time_zone.h parses the contents. */
#ifndef MK_PORT_ZONES_H
#define MK_PORT_ZONES_H

#include <stddef.h>
#include <stdint.h>

#include "base/err.h"

struct zones_port {
    void *ctx;
    /* Reads the file for a zone such as "Europe/Berlin", or "local" for the host's zone. Blocks
     * briefly. Thread-safe. Errors: NOT_FOUND, TOO_LARGE (exceeds capacity_bytes), IO, INVALID
     * (malformed name). */
    enum err (*read)(void *ctx, const char *name, void *out, size_t capacity_bytes,
                     size_t *size_bytes, struct errmsg *errmsg);
};

#endif
