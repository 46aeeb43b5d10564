/* Script preemption.
 *
 * In real time, a signal calls preempt_tick() on the script thread once per time slice. This arms a
 * one-instruction count hook on the running lua_State; a permanent hook would halve performance. In
 * simulation, the hook is always on and each instruction counts as 10 ns.
 *
 * The hook checks the CPU time used since the task last yielded. After one slice, the task returns
 * to the scheduler (YIELD_PREEMPT), which runs only other apps until it resumes the task
 * (tasks/run_queue.h). If the task exceeds its budget, it yields permanently (YIELD_KILL) and its
 * threads are closed.
 *
 * If the task cannot yield (in a table.sort comparator, a metamethod called from C, or a message
 * handler), the hook instead raises an error at every instruction until the stack unwinds. pcall,
 * xpcall, coroutine.resume and wrap propagate this error (guard.c, coroutine.c). A long-running C
 * function cannot be interrupted, but it delays only other scripts. */
#ifndef MK_SCRIPT_TASKS_PREEMPT_H
#define MK_SCRIPT_TASKS_PREEMPT_H

#include "script/tasks/task.h"

/* Start and stop the preemption timer. */
void preempt_start(struct script_host *host);
void preempt_stop(struct script_host *host);

/* Mark the start and end of a task's time slice. now_us is a recent host_now_us(). */
void preempt_begin(struct task *task, uint64_t now_us);
void preempt_end(struct task *task);
/* Records L as the running coroutine, and arms its hook if necessary. In simulation, this also
 * charges the cost of a switch. */
void preempt_enter(struct task *task, lua_State *L);
/* Like preempt_enter() for a switch that the script did not request, so it is free in simulation.
 * Does nothing outside a task. */
void preempt_switch(lua_State *L);
/* Returns the CPU time used since the task last yielded. */
uint64_t preempt_used_us(const struct task *task);
/* Returns the CPU time that the task may use without yielding. */
uint64_t preempt_budget_us(const struct task *task);

/* Raises an error that kills the running task if the task has exceeded its budget. Intended for
 * long-running C functions. `instructions` is the cost charged in simulation. Stack: [-0, +0]. */
void preempt_check_budget(lua_State *L, uint64_t instructions);

/* A C function whose work is divided into steps of up to a few milliseconds. */
struct preempt_steps {
    /* Returns the number of results, or PREEMPT_AGAIN. The stack is preserved between steps. */
    int (*step)(lua_State *L, struct preempt_steps *steps);
    uint64_t start_us; /* Private. */
};
enum { PREEMPT_AGAIN = -1 };

/* Runs the steps, and preempts the task between them if it can yield. The longest such call in a
 * burst does not count toward the CPU budget, so one call always finishes but a loop is killed.
 * steps must be in a userdata on the stack. Use only as `return preempt_run_steps(...)`. */
int preempt_run_steps(lua_State *L, struct preempt_steps *steps);

/* Returns the amount of work that one call of a C function may do, in units of about 10 ns. It is
 * 20 ms, or 2% of the CPU budget if that is more. A function that counts its work instead of
 * measuring it accepts the same input on every host. Stack: [-0, +0]. */
uint64_t preempt_call_units(lua_State *L);

/* Charges a fixed instruction cost for a caught error, because stack unwinding takes time but
 * executes no instructions. */
void preempt_charge_error(struct task *task);

/* Closes the <close> variables of a suspended or dead coroutine. The handlers may use one fifth of
 * the CPU budget. Returns the status of lua_resetthread(), which leaves any error on L. */
int preempt_close_thread(struct task *task, lua_State *L);

#endif
