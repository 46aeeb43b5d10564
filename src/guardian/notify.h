/* Minimal sd_notify(3) implementation that avoids linking libsystemd. */
#ifndef MK_GUARDIAN_NOTIFY_H
#define MK_GUARDIAN_NOTIFY_H

/* Sends a state such as "READY=1" to $NOTIFY_SOCKET, if set. Errors are ignored, as sd_notify(3)
 * recommends. */
void notify_systemd(const char *state);

#endif
