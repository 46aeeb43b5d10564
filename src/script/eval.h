/* On-demand evaluation of Lua code in an app's state (script_host_eval). */
#ifndef MK_SCRIPT_EVAL_H
#define MK_SCRIPT_EVAL_H

#include "script/core/host.h"

/* An owned copy of a struct script_eval, with its outcome. It is freed after the call of done. */
struct eval {
    STAILQ_ENTRY(eval) waiting; /* in the inbox */
    LIST_ENTRY(eval) link;      /* in host->evals while running */
    char *app;
    struct slice source;
    struct slice args;
    void (*done)(void *ctx, enum err err, const char *message, struct bytes results);
    void *ctx;
    enum err err;
    struct errmsg errmsg;
    struct buffer results; /* MessagePack array; valid if err is ERR_OK */
};

/* Returns a heap-allocated copy of spec. [any thread] */
struct eval *eval_new(const struct script_eval *spec);
/* Starts the evaluations received from the inbox. */
void eval_start_queued(struct script_host *host, struct eval_items *items);
/* Fails all queued and running evaluations with ERR_SHUTDOWN. */
void eval_close(struct script_host *host);

#endif
