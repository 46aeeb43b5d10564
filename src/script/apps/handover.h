/* The part of a reload that replaces, adds or removes one app. reload.h describes the phases. */
#ifndef MK_SCRIPT_APPS_HANDOVER_H
#define MK_SCRIPT_APPS_HANDOVER_H

#include "script/apps/reconfigure.h"

enum handover_phase {
    PHASE_RECONFIGURE, /* the running generation is applying the new configuration */
    PHASE_DRAIN,
    PHASE_SAVE,
    PHASE_MAIN,
    PHASE_STOP,
    PHASE_FAILED, /* the next step rolls the handover back, and continues to PHASE_DONE */
    PHASE_DONE
};

/* Reload state of one app. */
struct handover {
    struct script_host *host;
    const struct reload *reload;
    char *name;
    const struct script_app *spec; /* NULL if the app is being removed */
    struct app *old;               /* NULL if the app is being added */
    struct app *staged;            /* NULL if the app is being removed or failed to load */
    enum handover_phase phase;
    struct deadline timeout; /* of the current phase */
    bool timed_out;          /* the time limit of the last phase that had one has passed */
    bool processes_killed;   /* leftover processes have been killed */
    struct buffer saved;     /* MessagePack result of mk.on_reload, or empty */
    struct reconfiguration reconfiguration;
    bool failed;                   /* PHASE_FAILED has been processed, and errmsg has the reason */
    enum app_reload_role old_role; /* becomes old->reload_role if the reload fails now */
    const char *outcome;           /* set in PHASE_DONE; see struct script_reload */
    uint32_t generation;           /* active generation in PHASE_DONE, or 0 */
    struct errmsg errmsg;
};

/* Initializes a zeroed handover for the app with this name, which need not exist. */
void handover_init(struct handover *h, struct script_host *host, const struct reload *r,
                   const char *name);
void handover_close(struct handover *h);

/* Begins to load or reconfigure the app. spec must outlive the handover. */
void handover_begin(struct handover *h, const struct script_app *spec);
/* Begins to stop an existing app that has no successor. */
void handover_begin_removal(struct handover *h);
/* Advances through the phases until one has to wait or PHASE_DONE is reached. */
void handover_step(struct handover *h);
/* Fails a handover that is waiting for running calls or for the new main chunk. */
void handover_shutdown(struct handover *h);
/* Frees the new generation unless it has been activated. Called before the host is freed. */
void handover_abort(struct handover *h);

#endif
