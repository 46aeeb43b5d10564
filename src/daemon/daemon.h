/* The node process, which wires all components together. Disk I/O and scripts have their own
 * threads; everything else runs on the calling thread's event loop. */
#ifndef MK_DAEMON_DAEMON_H
#define MK_DAEMON_DAEMON_H

#include "base/log.h"
#include "config/config.h"
#include "guardian/guardian.h"
#include "net/peer/dial_map.h"

/* Test-only options. Zero disables them. */
struct daemon_test {
    bool control;         /* open the control socket (daemon/control.h) */
    struct dial_map dial; /* peer address overrides */
    struct address http;  /* destination for all script HTTP requests */
    bool has_http;
    /* Applying a command that contains this text aborts the process, or hangs it if the text is
     * prefixed with "hang:". May be NULL. */
    const char *poison;
};

/* Callback that rereads and validates the configuration. Errors: same as config_load() and
 * config_check(). */
struct daemon_source {
    void *ctx;
    enum err (*read)(void *ctx, struct config *out, struct errmsg *errmsg);
};

struct daemon_bootstrap {
    const char *secret; /* Bootstrap secret, or NULL. */
    int64_t until_ms;   /* Unix time at which the secret expires and bootstrap ends; 0: never. */
};

/* Runs the node until SIGTERM, a shutdown request from a script or a fatal error. config must have
 * passed config_check(). Returns the exit status. */
int daemon_run(const struct config *config, const struct daemon_source *source,
               const struct daemon_bootstrap *bootstrap, const struct daemon_test *test,
               struct log *log, const struct guardian_host *host);

#endif
