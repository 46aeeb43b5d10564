/* Reads time zones from TZDIR or /usr/share/zoneinfo. */
#ifndef MK_OS_SYSTEM_ZONES_H
#define MK_OS_SYSTEM_ZONES_H

#include "port/zones.h"

/* Returns a static, thread-safe port. */
const struct zones_port *system_zones(void);

#endif
