/* Detects the private /tmp and /var/tmp of a systemd service (PrivateTmp=), whose contents are
 * deleted when the service stops. */
#ifndef MK_OS_PRIVATE_TMP_H
#define MK_OS_PRIVATE_TMP_H

#include <stdbool.h>

#define PRIVATE_TMP_MOUNTINFO "/proc/self/mountinfo"

/* Returns true if an existing path is known to be in a private directory. mountinfo is
 * PRIVATE_TMP_MOUNTINFO except in tests. Blocking. */
bool private_tmp_contains(const char *path, const char *mountinfo);

#endif
