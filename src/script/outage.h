/* Derives the outage that every default lease must outlast from the setting stall_tolerance_ms.
 * lua/moonkeeper/api/lease/budget.lua and `moonkeeper lock` add the time that their work needs to
 * stop. */
#ifndef MK_SCRIPT_OUTAGE_H
#define MK_SCRIPT_OUTAGE_H

#include <stdint.h>

#include "base/min.h"

struct outage_settings {
    uint64_t stall_tolerance_ms;
    uint64_t election_ms; /* longest election timeout */
};

/* Returns the longest time for which a tolerated stall can prevent renewals. After the stall
 * itself, the nodes must reconnect, elect a leader and commit the renewal. */
static inline uint64_t outage_max_ms(struct outage_settings settings)
{
    const uint64_t reconnection_ms = 500;
    const uint64_t votes_and_commit_ms = settings.election_ms / 10;
    const uint64_t recovery_ms = reconnection_ms + settings.election_ms + votes_and_commit_ms;
    /* However fast the elections are, the kernel may need a second to repeat an ARP request. */
    const uint64_t recovery_min_ms = 1500;
    return settings.stall_tolerance_ms + max_u64(recovery_ms, recovery_min_ms);
}

#endif
