#include "script/hooks/invariants.h"

#include <string.h>

#include "base/assert.h"
#include "script/hooks/hook.h"

/* ---- all hooks ------------------------------------------------------------------------------- */

/* A hook is listed until it is removed, and only its own failure can turn a listed hook off. */
static void check_registration(const struct hook *hook)
{
    ASSERT(!hook->removed);
    ASSERT((hook->state == HOOK_OFF) == hook->lead.has_stopped);
    const struct hook *next = TAILQ_NEXT(hook, link);
    ASSERT(next == NULL || next->priority <= hook->priority);
}

/* A hook does not outlive the task that owns it. */
static void check_owner(const struct hook *hook)
{
    if (hook->owner != NULL) {
        ASSERT(hook->owner->state != TASK_ENDED);
        ASSERT(hook->owner->app == hook->app);
        ASSERT(task_has(hook->owner, TRAIT_OWNS_HOOKS));
        ASSERT(hook->owner->on_scope_end != NULL);
    }
}

/* The timeout runs only during a call, and until it has canceled that call. */
static void check_call(const struct hook *hook)
{
    const struct task *call = hook->call;
    if (call == NULL) {
        ASSERT(!deadline_is_set(&hook->timeout));
        ASSERT(!hook->events.is_repeating);
        return;
    }
    ASSERT(call->owner == hook);
    ASSERT(call->state != TASK_ENDED);
    ASSERT(hook->owner == NULL || call->parent == hook->owner);
    if (hook->timeout_us != 0 && call->state != TASK_RELEASING) {
        ASSERT(deadline_is_set(&hook->timeout) || call->canceled != ERR_OK);
    }
}

/* Returns true if only the lack of an event or an entry may keep the hook from starting a call. */
static bool is_idle(const struct hook *hook)
{
    return hook->call == NULL && !hook->due && !deadline_is_set(&hook->retry) &&
           hook_can_dispatch(hook);
}

/* ---- event hooks ----------------------------------------------------------------------------- */

/* A queue has the events of its hook in order, each of them once, and knows their size. */
static void check_queue(const struct hook *hook)
{
    const struct event_queue *queue = &hook->events.queue;
    uint64_t previous_seq = 0;
    size_t size_bytes = 0;
    for (uint32_t i = 0; i < queue->count; i++) {
        const struct queued_event *queued = event_queue_at(queue, i);
        ASSERT(strcmp(queued->event->name, hook->event) == 0);
        ASSERT(queued->event->seq > previous_seq);
        ASSERT(!event_queue_contains(&hook->events.failed, queued));
        previous_seq = queued->event->seq;
        size_bytes += queued->event->fields.size;
    }
    ASSERT(previous_seq <= hook->app->host->event_seq);
    ASSERT(queue->bytes == size_bytes);
}

static bool is_group_busy(const struct app *app, enum event_group group)
{
    const struct hook *hook;
    TAILQ_FOREACH (hook, &app->host->due_hooks, due_link) {
        if (hook->app == app && hook->events.group == group) {
            return true;
        }
    }
    return app->group_events[group] != NULL ||
           (group == GROUP_ELECTION && app->host->has_delayed_promotion);
}

/* An event or a repetition waits for an idle hook only while another hook of its group is busy, or
 * a promotion is delayed. */
static void check_event_delivery(const struct hook *hook)
{
    if (event_hook_lag(hook) > 0 && is_idle(hook)) {
        ASSERT(hook->events.group != GROUP_NONE);
        ASSERT(is_group_busy(hook->app, hook->events.group));
    }
}

/* Each hook, even a removed one, has at most one call, and so does each group of an app. */
static void check_turns(const struct app *app)
{
    uint32_t calls[GROUPS_COUNT] = {0};
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task_has(task, TRAIT_HAS_HOOK)) {
            const struct hook *hook = task->owner;
            ASSERT(hook->call == task);
            calls[hook->events.group]++;
        }
    }
    for (enum event_group group = GROUP_NONE + 1; group < GROUPS_COUNT; group++) {
        ASSERT(calls[group] == (app->group_events[group] != NULL ? 1 : 0));
    }
}

/* The current events are in order, and no two of them describe the same state. */
static void check_current_events(const struct event_queue *current)
{
    uint32_t states = 0;
    uint64_t previous_seq = 0;
    for (uint32_t i = 0; i < current->count; i++) {
        const struct queued_event *queued = event_queue_at(current, i);
        ASSERT(queued->is_current);
        ASSERT(queued->event->seq > previous_seq);
        previous_seq = queued->event->seq;
        /* An event with a subject describes one member, so several of those can be current. */
        if (queued->event->subject[0] == 0) {
            const uint32_t state = 1u << event_state_of(queued->event->name);
            ASSERT((states & state) == 0);
            states |= state;
        }
    }
}

/* ---- commit hooks ---------------------------------------------------------------------------- */

/* A commit hook is in one state of commit_hook.h at a time, and its cursor waits for its call. */
static void check_cursor(const struct hook *hook)
{
    const struct commit_hook *commits = &hook->commits;
    const struct feed *feed = &hook->app->host->feed;
    ASSERT(commits->batch_limit <= commits->batch_max);
    if (commits->cursor.ticket != 0) {
        ASSERT(hook->call == NULL);
        ASSERT(commits->cursor.batch.end == 0);
        ASSERT(feed->request_id != 0 || deadline_is_set(&feed->retry));
    }
    if (hook->call != NULL) {
        ASSERT(!deadline_is_set(&hook->retry));
        ASSERT(!commits->cursor.awaits_start);
        /* An operator who skips the entry also cancels the call. */
        if (hook->call->canceled == ERR_OK && hook->call->state != TASK_RELEASING) {
            ASSERT(commits->cursor.next_index == commits->called.first);
        }
    }
}

/* An idle commit hook that is free to read has passed every entry that the feed has received. */
static void check_commit_delivery(const struct hook *hook)
{
    const struct script_host *host = hook->app->host;
    const struct feed_cursor *cursor = &hook->commits.cursor;
    const struct position *p = hook->commits.position;
    if (hook->commits.is_durable && (p == NULL || p->awaits_save || host_is_shutting_down(host))) {
        return;
    }
    if (host->feed.is_open && is_idle(hook) && cursor->ticket == 0 && !cursor->awaits_start) {
        ASSERT(cursor->next_index > host->feed.last_index);
    }
}

/* A durable hook is called only after an attempt has been made to save its position. */
static void check_durability(const struct hook *hook)
{
    const struct position *p = hook->commits.position;
    ASSERT(p == NULL || p->hook == hook);
    if (hook->commits.is_durable && hook->call != NULL) {
        ASSERT(p != NULL);
        ASSERT(!p->awaits_save);
        ASSERT(p->exported_index != 0 || hook->app->host->manager == NULL);
    }
}

/* A position that is in use belongs to one durable hook of its app, and is not ahead of that hook. */
static void check_attachment(const struct position *p)
{
    const struct hook *hook = p->hook;
    ASSERT(hook->commits.position == p);
    ASSERT(hook->commits.is_durable);
    ASSERT(strcmp(p->app, hook->app->name) == 0);
    ASSERT(!p->is_retired);
    ASSERT(!hook->app->host->positions.awaits_import);
    ASSERT(hook->removed || p->ordinal == hook->commits.ordinal);
    ASSERT(hook->commits.from_index != 0 || p->next_index <= hook->commits.cursor.next_index);
}

/* If a hook has handled an entry that its exported position would repeat, has_deliveries is set, so
 * that the next export includes the progress. */
static void check_export(const struct position *p)
{
    const struct commit_hook *commits = &p->hook->commits;
    const uint64_t index = commits->called.last;
    if (index != 0 && index < commits->cursor.next_index && index >= p->exported_index) {
        ASSERT(p->hook->app->host->positions.has_deliveries);
    }
}

/* The window has its entries in log order, and knows their size. */
static void check_window(const struct feed *feed)
{
    ASSERT(feed->hi - feed->lo <= feed->capacity);
    uint64_t previous_index = 0;
    size_t size_bytes = 0;
    for (uint64_t position = feed->lo; position < feed->hi; position++) {
        const struct script_commit *item = &feed->ring[position & (feed->capacity - 1)];
        ASSERT(item->index > previous_index);
        previous_index = item->index;
        size_bytes += item->entry.size;
    }
    ASSERT(previous_index <= feed->last_index);
    ASSERT(feed->bytes == size_bytes);
}

/* ---- leader-only work ------------------------------------------------------------------------ */

/* A tenure is canceled as soon as the leadership in which it has started is no longer active. */
static void check_tenure(const struct hook *hook)
{
    const struct leadership *l = &hook->app->host->leadership;
    const struct task *call = hook->call;
    if (call != NULL && call->canceled == ERR_OK && call->state != TASK_RELEASING) {
        ASSERT(l->active);
        ASSERT(hook->lead.token == l->token);
        ASSERT(!hook->lead.has_released);
    }
}

/* An active leadership matches the view, is not being transferred, and has its lease watched. */
static void check_leadership(const struct script_host *host)
{
    const struct leadership *l = &host->leadership;
    if (l->active) {
        ASSERT(host->view.role == SCRIPT_LEADER);
        ASSERT(l->token == host->view.token);
        ASSERT(l->token != l->ended_token);
        ASSERT(deadline_is_set(&l->lease_timer));
    }
}

/* The counters for which transfers and shutdowns wait agree with the tasks of all apps. */
static void check_leader_work(const struct script_host *host)
{
    uint32_t tasks = 0, cleaners = 0;
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        const struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            ASSERT(task->lead == NULL || task->lead->lead.tasks > 0);
            tasks += task->lead != NULL;
            cleaners += task->cleaner.is_awaited;
        }
    }
    ASSERT(host->leadership.tasks == tasks);
    ASSERT(host->leadership.cleaners == cleaners);
    ASSERT(script_host_has_leader_work(host) == (tasks + cleaners > 0));
}

/* ---- entry points ---------------------------------------------------------------------------- */

static void check_hook(const struct hook *hook)
{
    check_registration(hook);
    check_owner(hook);
    check_call(hook);
    switch (hook->kind) {
    case HOOK_EVENT:
        check_queue(hook);
        check_event_delivery(hook);
        break;
    case HOOK_COMMIT:
        check_cursor(hook);
        check_commit_delivery(hook);
        check_durability(hook);
        break;
    case HOOK_LEAD:
        check_tenure(hook);
        break;
    }
}

void hooks_check_app(struct app *app)
{
    uint32_t count = 0;
    const struct hook *hook;
    TAILQ_FOREACH (hook, app_hook_list(app), link) {
        if (hook->app == app) {
            check_hook(hook);
            count++;
        }
    }
    ASSERT(app->hooks_count == count);
    check_turns(app);
}

void hooks_check_host(const struct script_host *host)
{
    check_current_events(&host->current_events);
    check_window(&host->feed);
    const struct position *p;
    TAILQ_FOREACH (p, &host->positions.list, link) {
        if (p->hook != NULL) { /* An idle position may come from the disk, and can be anything. */
            check_attachment(p);
            check_export(p);
        }
    }
    check_leadership(host);
    check_leader_work(host);
}
