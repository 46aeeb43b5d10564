#include "script/tasks/exclusive.h"

#include "script/core/thread.h"
#include "script/debug/task_info.h"

uint64_t exclusive_id_for_callback(lua_State *L, int index)
{
    const struct task *task = thread_app(L)->host->current;
    if (task == NULL || task->work_id == 0 || task_info_is_library_function(L, index)) {
        return 0;
    }
    return task->work_id;
}

bool exclusive_needs_keeper(const struct task *task)
{
    if (task->work_id == 0) {
        return false;
    }
    const struct task *work = task;
    while (work != NULL && work->id != task->work_id) {
        work = work->parent;
    }
    return work == NULL;
}

/* Returns true if a keeper may still be started within the task, which may be NULL. */
static bool accepts_keeper(const struct task *task)
{
    if (task == NULL || task->kill_requested) {
        return false;
    }
    /* Its deferred functions stop its programs, whose last output may still start another one. */
    if (task_is_in_deferred(task)) {
        return true;
    }
    return task->canceled == ERR_OK && task->ending.phase < TASK_STOPPING_CHILDREN;
}

struct task *exclusive_find_work(const struct task *task)
{
    struct task *work = task_find(task->app, task->work_id);
    return accepts_keeper(work) ? work : NULL;
}
