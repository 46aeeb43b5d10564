#include "script/tasks/exclusive.h"

#include "script/core/thread.h"
#include "script/debug/task_info.h"

uint64_t exclusive_id_for_callback(lua_State *L, int index)
{
    const struct task *task = thread_app(L)->host->current;
    struct task_location at;
    if (task == NULL || task->work_id == 0 || !task_info_locate_function(L, index, &at)) {
        return 0;
    }
    return task->work_id;
}

bool exclusive_needs_keeper(const struct task *task)
{
    const struct task *work = task->work_id != 0 ? task : NULL;
    while (work != NULL && work->id != task->work_id) {
        work = work->parent;
    }
    return task->work_id != 0 && work == NULL;
}

static bool accepts_keeper(const struct task *work)
{
    if (work->state >= TASK_ENDING || work->kill_requested) {
        return false;
    }
    /* Its deferred functions stop its programs, whose last output may still start another one. */
    if (task_is_in_deferred(work)) {
        return true;
    }
    return work->canceled == ERR_OK && work->ending.phase < TASK_STOPPING_CHILDREN;
}

struct task *exclusive_find_work(const struct task *task)
{
    struct task *work;
    TAILQ_FOREACH (work, &task->app->tasks, app_link) {
        if (work->id == task->work_id) {
            return accepts_keeper(work) ? work : NULL;
        }
    }
    return NULL;
}
