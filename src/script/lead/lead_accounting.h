/* Counts the tasks and cleaners of leader-only work, so that its next tenure, a transfer or a shutdown
 * can wait for them. */
#ifndef MK_SCRIPT_LEAD_LEAD_ACCOUNTING_H
#define MK_SCRIPT_LEAD_LEAD_ACCOUNTING_H

#include "script/core/host.h"

/* The callbacks on_task_start and on_task_end of struct leadership. */
void lead_attach_task(struct task *task);
void lead_detach_task(struct task *task);
/* Lets transfers, reloads and shutdowns proceed without a cleaner. Ignores other tasks. */
void lead_abandon_cleaner(struct task *task);
/* Records that the node must settle the writes of the hook's tenure before another one starts. */
void lead_note_end_of_tenure(const struct hook *hook);
/* Sends "leader_idle" if the node is waiting for the work to stop, and it has stopped. */
void lead_notify_if_idle(struct script_host *host);

#endif
