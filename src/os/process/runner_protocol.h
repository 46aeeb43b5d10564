/* Messages between a proxy (supervisor_proxy.c) and a runner (runner.h). Each program has its own
 * SOCK_SEQPACKET connection, and each message is a MessagePack array.
 *
 *   runner -> proxy   greeting, with a witness of the program's cgroup (cgroup.h)
 *   proxy -> runner   request, with stdin, stdout, stderr and optionally the scopes (scopes.h)
 *   proxy -> runner   any number of controls; EOF has the effect of supervisor_kill()
 *   runner -> proxy   events; the final one is sent after all processes have exited
 *
 * The two sides run as different users, so they share no memory and validate every message.
 * Decoders return INVALID, TRUNCATED or TOO_LARGE. */
#ifndef MK_OS_PROCESS_RUNNER_PROTOCOL_H
#define MK_OS_PROCESS_RUNNER_PROTOCOL_H

#include "base/bytes.h"
#include "os/process/supervisor.h"
#include "port/process.h"

enum {
    RUNNER_REQUEST_BYTES_MAX = 128 << 10,
    RUNNER_MESSAGE_BYTES_MAX = 64, /* any other message */
    RUNNER_STDIO = 3,              /* number of standard descriptors, which precede the scopes */
};

/* Upper bound of durations and of a cleanup command's deadline, so that sums cannot overflow. */
#define RUNNER_TIME_MAX_US (UINT64_C(1) << 60)

/* errnum is 0, or the reason why the runner refuses the connection. */
void runner_greeting_encode(int errnum, struct buffer *out);
/* Returns the errnum of the greeting, or EPROTO if it is invalid or of another version. */
int runner_greeting_decode(struct bytes in);

struct runner_request {
    /* Only argv, environment, cwd, nice, the deadline, the stop settings and the deferral are sent. */
    struct supervisor_spec spec;
    const char **lists; /* storage of a decoded request */
    char *texts;
};

void runner_request_encode(const struct supervisor_spec *spec, struct buffer *out);
/* The caller must close *out even after a failure. */
enum err runner_request_decode(struct bytes in, struct runner_request *out);
void runner_request_close(struct runner_request *request);

struct runner_control {
    uint64_t deadline_us;
    int signal; /* 0: none */
};

void runner_control_encode(struct runner_control control, struct buffer *out);
enum err runner_control_decode(struct bytes in, struct runner_control *out);

void runner_event_encode(const struct supervisor_event *event, struct buffer *out);
enum err runner_event_decode(struct bytes in, struct supervisor_event *out);

/* Returns the time at which a process that passes on a deadline must next look for an extension.
 * The checks become more frequent as the deadline approaches. */
uint64_t runner_next_check_us(uint64_t now_us, uint64_t deadline_us);

#endif
