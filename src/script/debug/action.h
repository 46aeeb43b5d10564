/* The actions of scripts: the calls by which they affect, or depend on, anything outside their own
 * process. The simulator and the trace of a live app describe them in the same terms. */
#ifndef MK_SCRIPT_DEBUG_ACTION_H
#define MK_SCRIPT_DEBUG_ACTION_H

#include "script/script.h"

enum script_action_kind {
    ACTION_HTTP,
    ACTION_SOCKET, /* connecting or sending; the reply is the next input from the server */
    ACTION_PROGRAM,
    ACTION_FILE,
    ACTION_READ,
    ACTION_WRITE,
    ACTION_MESSAGE, /* mk.cluster.call */
    ACTION_ACQUIRE,
    ACTION_RELEASE,
    /* The rest occur only in the trace of a live app. */
    ACTION_HOLD,  /* the time from acquiring a lease to releasing it */
    ACTION_HOOK,  /* a call of a hook, timer, route or handler */
    ACTION_ERROR, /* an uncaught error */
};
/* Returns the name that tests use, such as "http". */
const char *script_action_kind_name(enum script_action_kind kind);

enum { ACTION_CALL_MAX = 64, ACTION_SUBJECT_MAX = 160 };

/* Texts are only displayed. A text that is too long ends with "...". */
struct action {
    enum script_action_kind kind;
    /* The HTTP method, the program, the file operation, the kv command or query, "MACHINE.NAME" for
     * another state machine, or the name of the kind. */
    char call[ACTION_CALL_MAX];
    /* The URL, the arguments, the key, the topic, or a lease such as "the lock deploy". */
    char subject[ACTION_SUBJECT_MAX];
    bool is_blocking;              /* a read that waits for a change */
    const struct secrets *secrets; /* borrowed; to be masked in further text */
};

/* Appends text to the call, with secrets masked. */
void action_add_call(struct action *a, struct bytes text);
/* Likewise for the subject, whose words are separated by spaces. */
void action_add_subject(struct action *a, struct bytes text);

/* The encoded parameters of a command or query, borrowed from the request. */
struct action_params {
    struct bytes args, options;
};

/* Fills in an empty action. Returns false for a request that only concerns the local node. */
bool action_describe_request(const struct script_request *request, struct action *a,
                             struct action_params *out);
/* Returns the call of a file operation, such as "fs.read". */
const char *action_file_call(enum files_operation operation);
/* Returns true for watches and lease renewals, which continue regardless of script activity. */
bool action_is_background(const struct action *a);

#endif
