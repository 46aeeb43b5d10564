/* The service manager's watchdog (WatchdogSec=). systemd monitors the guardian, and the guardian
 * applies the same timeout to the node's event loop. Unlike systemd, the guardian can kill the node
 * without losing its cleanup commands and its exit proof. */
#ifndef MK_GUARDIAN_WATCHDOG_H
#define MK_GUARDIAN_WATCHDOG_H

#include <stdbool.h>
#include <stdint.h>

struct watchdog {
    uint64_t interval_us;
    uint64_t due_us;      /* Time of the next notification; UINT64_MAX if there is no watchdog. */
    uint64_t rounds;      /* The node's count of rounds at the last notification. */
    unsigned stall_count; /* Number of consecutive intervals without a round. */
};

/* Reads the timeout from the environment, and removes the variables so that programs do not inherit
 * them. */
void watchdog_init(struct watchdog *w);
/* Notifies systemd if that is due. rounds is guardian_page.rounds, or 0 while no event loop is
 * running, which never counts as a stall. Returns true, once, if that count has not changed for the
 * whole timeout. */
bool watchdog_step(struct watchdog *w, uint64_t now_us, uint64_t rounds);

#endif
