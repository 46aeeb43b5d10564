/* Mock programs defined by a scenario, with an authoritative record of every run. Timestamps use
 * global simulation time. */
#ifndef MK_SIM_SIM_PROGRAMS_H
#define MK_SIM_SIM_PROGRAMS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "port/process.h"
#include "sim/mock_handler.h"
#include "sim/sim_net.h"

enum { SIM_EVERY_HOST = 0xffffffff };

struct sim_program {
    const char *name;            /* matched against argv[0] */
    uint32_t host;               /* host index, or SIM_EVERY_HOST */
    struct sim_span run;         /* run time */
    bool forever;                /* runs until signaled */
    int code;                    /* exit code on normal completion */
    struct bytes output, errors; /* written at startup */
    /* Reaction to a catchable signal: terminate immediately, exit with status 0 after stop_us, or
     * ignore the signal. */
    enum sim_stopping { SIM_STOP_TERMINATES, SIM_STOP_EXITS, SIM_STOP_IGNORES } stopping;
    uint64_t stop_us;
    struct mock_handler handler; /* decides the run time, exit code and output of each run */
};

/* A callback that applies a handler's result to a run that has not ended. */
struct sim_run_waiter {
    void (*resume)(void *ctx, const struct sim_program *result);
    void *ctx;
};

struct sim_run {
    uint32_t host;
    uint64_t number;     /* PID, unique within the cluster */
    char *name;          /* argv[0] */
    char *arguments;     /* remaining arguments, joined by spaces */
    char *user;          /* account, or NULL for the node's own */
    char **env;          /* "NAME=value" variables that the node added, NULL-terminated */
    struct buffer input; /* data written to stdin so far */
    bool has_open_input;
    uint64_t token; /* leader's fencing token, or 0 */
    uint64_t started_us;
    bool ended;
    uint64_t ended_us;
    int status;                   /* exit code or negated signal number */
    struct sim_run_waiter waiter; /* zeroed unless the handler is running */
};

struct sim_programs;
struct sim_programs *sim_programs_new(void);
/* Accepts NULL. */
void sim_programs_free(struct sim_programs *all);

/* Copies a definition, replacing any with the same name and host. Host-specific definitions take
 * precedence. */
void sim_programs_define(struct sim_programs *all, const struct sim_program *program);
/* Returns the matching definition, or NULL. Valid until the next sim_programs_define(). */
const struct sim_program *sim_programs_find(const struct sim_programs *all, uint32_t host,
                                            const char *name);

/* Allows or forbids an account on a host or on SIM_EVERY_HOST. The latest matching call takes
 * precedence, and accounts are initially forbidden. */
void sim_programs_allow_user(struct sim_programs *all, uint32_t host, const char *user,
                             bool is_allowed);
bool sim_programs_is_user_allowed(const struct sim_programs *all, uint32_t host, const char *user);

/* The parts of a struct process_spec that a run records. Owns its lists. */
struct sim_command {
    char **argv, **env; /* NULL-terminated */
    char *user;         /* may be NULL */
    bool has_input;
};
void sim_command_init(struct sim_command *command, const struct process_spec *spec);
void sim_command_close(struct sim_command *command);

/* Records the start of a defined program and returns the run index. */
uint64_t sim_programs_begin(struct sim_programs *all, uint32_t host,
                            const struct sim_command *command, uint64_t token, uint64_t now_us);
void sim_programs_write_input(struct sim_programs *all, uint64_t run, struct bytes data);
void sim_programs_close_input(struct sim_programs *all, uint64_t run);
void sim_programs_end(struct sim_programs *all, uint64_t run, int status, uint64_t now_us);
/* Calls the handler for a run that has begun. Does nothing if the handler is absent. */
void sim_programs_call_handler(struct sim_programs *all, uint64_t run,
                               const struct mock_handler *handler, char *const *argv,
                               struct sim_run_waiter waiter);
/* Supplies a handler's result. Returns false if the run is not waiting for one. */
bool sim_programs_resolve(struct sim_programs *all, uint64_t run, const struct sim_program *result);
/* Returns the number of runs. Runs are indexed in start order. */
uint64_t sim_programs_runs(const struct sim_programs *all);
const struct sim_run *sim_programs_run(const struct sim_programs *all, uint64_t run);

#endif
