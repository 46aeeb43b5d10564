#include "wire/reason.h"

#include <fnmatch.h>
#include <stddef.h>
#include <string.h>

#include "wire/reader.h"
#include "wire/view.h"

/* The scenarios error_values.lua and fencing.lua provoke each of these errors. */
const struct reason reasons[] = {
    {"compacted", ERR_EXPIRED, "cannot * revision *: it has been compacted*",
     "the revision is no longer retained"},
    {"cursor_closed", ERR_EXPIRED, "cannot continue the range: *",
     "a large range could not be read to its end; read it again"},
    {"future_revision", ERR_INVALID, "cannot * revision *: it is a future revision*",
     "the revision does not exist yet"},
    {"lease_not_found", ERR_NOT_FOUND, "lease not found*", "the lease has ended or never existed"},
    {"key_not_found", ERR_NOT_FOUND, "cannot keep the *: key not found",
     "keep_value or keep_lease was used on a missing key"},
    {"unknown_queue", ERR_NOT_FOUND, "no app has defined the queue *",
     "no app has defined the queue"},
    {"unknown_machine", ERR_NOT_FOUND, "unknown state machine *",
     "the state machine is not installed"},
    {"unknown_member", ERR_NOT_FOUND, "* is not a member*", "the node is not a member"},
    {"source_changed", ERR_CONFLICT, "* is already installed with different source; *",
     "a state machine was edited, but its version was not incremented"},
    {"duplicate_key", ERR_REJECTED, "cannot modify key * twice in one transaction",
     "a transaction modifies a key twice"},
    {"too_many_operations", ERR_REJECTED, "a transaction can have at most * operations",
     "a transaction has too many operations"},
    {"instruction_limit", ERR_REJECTED, "*command exceeded the instruction limit*",
     "a bundled state machine, init or migrate exceeded its instruction limit"},
    {"instruction_limit", ERR_MACHINE_ERROR, "*command exceeded the instruction limit*",
     "a command or query exceeded its instruction limit"},
    {"invalid_result", ERR_REJECTED, "invalid * result: *",
     "the result of a bundled state machine is too large"},
    {"invalid_result", ERR_MACHINE_ERROR, "*invalid * result: *",
     "the result of a state machine is too large or cannot be encoded"},
    {"not_leader", ERR_FENCED, "stale fencing token: leadership has changed",
     "the fence belongs to an earlier leadership"},
    {"run_ended", ERR_FENCED, "stale fence: this run of the leader-only work has ended",
     "the fence belongs to an earlier run of leader-only work under the current leader"},
    {"not_holder", ERR_FENCED, "stale fencing token: the * is no longer *",
     "the fence belongs to a former holder of a lock or singleton, or to an attempt that has "
     "ended"},
    {"closed", ERR_UNREACHABLE, NULL, "a socket is closed, or its peer has finished sending"},
    {"invalid_url", ERR_INVALID, NULL, "the URL of an HTTP request is unusable"},
    {NULL, ERR_OK, NULL, NULL},
};

const char *reason_of(enum err code, const char *message)
{
    if (message == NULL) {
        return NULL;
    }
    for (const struct reason *r = reasons; r->name != NULL; r++) {
        if (r->code == code && r->pattern != NULL && fnmatch(r->pattern, message, 0) == 0) {
            return r->name;
        }
    }
    return NULL;
}

const char *reason_code_of(enum err code, struct bytes details, char own[REASON_CODE_BYTES])
{
    static const char allowed[] =
        "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.-";
    struct reader r = reader_of(view_get(details, "code"));
    const struct bytes name = read_str_or_bin(&r, REASON_CODE_BYTES - 1);
    if (code != ERR_REJECTED || name.size == 0) {
        return err_name(code);
    }
    memcpy(own, name.data, name.size);
    own[name.size] = 0;
    /* A state machine must not use one of the built-in codes, because a code such as "timeout"
     * would make clients repeat the command. */
    const bool is_own = strspn(own, allowed) == name.size && err_from_name(own) == ERR_COUNT;
    return is_own ? own : err_name(code);
}
