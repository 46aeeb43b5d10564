/* Signal handling for long-running subcommands that must clean up before exiting. */
#ifndef MK_CLI_INTERRUPT_H
#define MK_CLI_INTERRUPT_H

/* Starts counting SIGINT, SIGTERM and SIGHUP; blocking calls then return EINTR. SIGPIPE counts at
 * most once, so it is not mistaken for a second Ctrl-C. */
void interrupt_watch(void);
/* Returns the number of signals counted since interrupt_watch(). */
unsigned interrupt_count(void);

#endif
