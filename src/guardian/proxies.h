/* Tracks the proxies (os/process/runner.h) of exited node processes. The guardian cannot kill the
 * programs of a runner, so it lets each proxy wait for its program and confirm the exit. */
#ifndef MK_GUARDIAN_PROXIES_H
#define MK_GUARDIAN_PROXIES_H

#include <sys/types.h>

#include "port/guardian_page.h"

bool proxies_has(const struct guardian_page *page, pid_t pid);
/* Records the wait(2) status of a reaped child. Children that are not proxies are ignored. */
void proxies_on_exit(struct guardian_page *page, pid_t pid, int status);
/* Returns true if the exit of every program has been confirmed, and forgets the proxies that can no
 * longer confirm it. Call only while no node is running. */
bool proxies_settle(struct guardian_page *page);

#endif
