/* Tracks the cleanup commands (mk.exec.defer) of exited node processes. Their supervisors are the only
 * descendants that the guardian lets outlive a node. Commands that belong to the same lease share a
 * secret, the cleanup proof, which may be revealed once all of them have succeeded. */
#ifndef MK_GUARDIAN_CLEANUPS_H
#define MK_GUARDIAN_CLEANUPS_H

#include <sys/types.h>

#include "port/guardian_page.h"

/* A zeroed structure is empty. */
struct cleanups {
    struct guardian_cleanup *items;
    size_t count;
    uint64_t until_us; /* Time by which all commands end, unless one cannot be killed. */
};

void cleanups_close(struct cleanups *all);
/* Takes over the cleanup commands that an exited node recorded in the guardian page. */
void cleanups_adopt(struct cleanups *all, struct guardian_page *page, uint64_t now_us);
/* Returns true if pid is the supervisor of an unfinished command. */
bool cleanups_has_supervisor(const struct cleanups *all, pid_t pid);
/* Records the wait(2) status of a reaped child. Children that are not supervisors are ignored. */
void cleanups_on_exit(struct cleanups *all, pid_t pid, int status);
/* Removes the commands of one lease if all of them have finished, and returns the lease's secret
 * and whether all of them have succeeded. Returns false if there is no such lease. */
bool cleanups_pop_finished(struct cleanups *all, uint8_t secret[16], bool *succeeded);

#endif
