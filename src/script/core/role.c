#include "script/core/role.h"

enum {
    CALLBACK = TRAIT_AWAITS_WORK | TRAIT_RAISES_RESULT,
    HOOK = CALLBACK | TRAIT_HOOK_CALL | TRAIT_DRAINED,
    REQUEST = TRAIT_AWAITS_WORK | TRAIT_REPLIES_EARLY,
    WORK = TRAIT_SPAWNED | TRAIT_WORK | TRAIT_AWAITS_WORK,
    BLOCK = TRAIT_SPAWNED | TRAIT_BLOCK,
    OWNS_ALL = TRAIT_OWNER | TRAIT_OWNS_TIMERS | TRAIT_OWNS_HOOKS,
};

const struct task_role_info task_roles[TASK_ROLES] = {
    [TASK_MAIN] = {"main", TRAIT_ACTS_AS_APP},
    [TASK_EVAL] = {"eval", TRAIT_ACTS_AS_APP},
    [TASK_SETTINGS] = {"eval", TRAIT_ACTS_AS_APP},
    [TASK_HOOK] = {"hook", HOOK},
    [TASK_REPEATED_HOOK] = {"hook", HOOK | TRAIT_OWNER},
    [TASK_LEAD] = {"while_leader", CALLBACK | OWNS_ALL},
    [TASK_HANDLER] = {"handler", REQUEST},
    [TASK_ROUTE] = {"helper", REQUEST | TRAIT_DRAINED},
    [TASK_STREAM] = {"helper", REQUEST},
    [TASK_HELPER] = {"helper", TRAIT_SPAWNED},
    [TASK_WORK] = {"task", WORK},
    [TASK_TIMER] = {"timer", WORK},
    [TASK_SCOPE] = {"helper", BLOCK | TRAIT_SCOPE | TRAIT_OWNS_TIMERS},
    [TASK_TIMEOUT] = {"helper", BLOCK},
    [TASK_LEASE] = {"helper", BLOCK | TRAIT_OWNER},
    [TASK_RUN] = {"helper", BLOCK | OWNS_ALL},
    [TASK_SUPERVISED] = {"task", WORK | OWNS_ALL},
};
