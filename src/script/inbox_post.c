/* The producers' side of the inbox: the functions of script.h through which any thread posts to it.
 * core/inbox.h defines the inbox and the host's side. These functions are not part of core/, because
 * they build items of the modules that depend on it, such as evaluations and HTTP requests. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "script/eval.h"
#include "script/hooks/states.h"
#include "script/http/serve.h"

/* The cursors of commit hooks must also pass the entries that no hook wants, or they would keep the
 * log from being compacted. The host is woken for that purpose once per this many entries. */
enum { SKIPPED_PER_WAKE = 4096 };

/* Unlocks the inbox and wakes the host unless a wakeup is already pending. */
static void unlock_and_wake(struct inbox *box)
{
    bool wake = !box->woken;
    box->woken = true;
    pthread_mutex_unlock(&box->lock);
    if (wake && box->wake != NULL) {
        box->wake(box->ctx);
    }
}

/* Evicts the oldest queued event that a state event supersedes, if any. The inbox must be locked. */
static void evict_superseded(struct script_host *host, const struct script_event *event)
{
    struct inbox *box = &host->inbox;
    struct event_item *item;
    STAILQ_FOREACH (item, &box->events, link) {
        if (states_can_evict(host, event, item->event)) {
            STAILQ_REMOVE(&box->events, item, event_item, link);
            box->events_count--;
            script_event_free(item->event);
            free(item);
            return;
        }
    }
}

/* Returns false if the event must be dropped. A state event is never dropped. It exceeds the limit
 * only if it supersedes nothing, so the excess is at most two events for each state: a demotion and
 * one other. The inbox must be locked. */
static bool make_room_for_event(struct script_host *host, const struct script_event *event)
{
    if (host->inbox.events_count < host->inbox.events_max) {
        return true;
    }
    if (event_state_of(event->name) == STATE_NONE) {
        return false;
    }
    evict_superseded(host, event);
    return true;
}

/* Reserves space for the payload of a call. The inbox must be locked. */
static bool reserve_message(struct inbox *box, size_t size_bytes)
{
    /* Calls have a separate queue but no setting, so their limit scales with the limit for
     * events. */
    const uint32_t messages_max = box->events_max / 2;
    if (box->messages_count >= messages_max ||
        box->messages_bytes + size_bytes > MESSAGES_BYTES_MAX) {
        return false;
    }
    box->messages_count++;
    box->messages_bytes += size_bytes;
    return true;
}

bool script_host_call(struct script_host *host, const struct script_call *request)
{
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    if (!reserve_message(box, request->payload.size)) {
        pthread_mutex_unlock(&box->lock);
        return false;
    }
    struct handler_call *call = call_new(request);
    STAILQ_INSERT_TAIL(&box->calls, call, waiting);
    unlock_and_wake(box);
    return true;
}

void script_host_post(struct script_host *host, struct script_event *event_take)
{
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    if (!make_room_for_event(host, event_take)) {
        box->events_dropped++;
        script_event_free(event_take);
    } else {
        struct event_item *item = NEW(struct event_item);
        item->event = event_take;
        STAILQ_INSERT_TAIL(&box->events, item, link);
        box->events_count++;
    }
    unlock_and_wake(box);
}

void script_host_reply(struct script_host *host, uint64_t id, enum err err, const char *message,
                       struct slice result_take)
{
    const struct script_observer *observer = &host->options.observer;
    if (observer->accepts_reply != NULL && !observer->accepts_reply(observer->ctx, id, err)) {
        slice_close(&result_take);
        return;
    }
    struct reply_item *item = NEW(struct reply_item);
    *item = (struct reply_item){
        .id = id,
        .err = err,
        .message = message != NULL ? alloc_string(message) : NULL,
        .result = result_take,
    };
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    STAILQ_INSERT_TAIL(&box->replies, item, link);
    unlock_and_wake(box);
}

static bool has_filters(const struct inbox *box)
{
    return box->filters.accepts_all || box->filters.count > 0;
}

/* Queues an entry. If the queue is full, only records that the entry is missing, and the hooks then
 * read it from the log. The inbox must be locked. */
static void queue_commit(struct inbox *box, const struct script_commit *commit)
{
    if (box->commits.count >= box->commits_max || box->commits_bytes >= COMMITS_BYTES_MAX) {
        box->commits_floor = commit->index;
        return;
    }
    struct commit_list *list = &box->commits;
    ARRAY_MAKE_ROOM(list->items, list->count, list->capacity, 16);
    struct script_commit *item = &list->items[list->count++];
    *item = *commit;
    item->entry = slice_ref(commit->entry);
    box->commits_bytes += commit->entry.size;
}

void script_host_commit(struct script_host *host, const struct script_commit *commit)
{
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    box->commits_last = commit->index;
    const bool is_wanted = commit_filters_accept(&box->filters, slice_bytes(commit->entry));
    if (is_wanted) {
        queue_commit(box, commit);
    }
    if (is_wanted || commit->index % SKIPPED_PER_WAKE == 0) {
        unlock_and_wake(box);
    } else {
        pthread_mutex_unlock(&box->lock);
    }
}

void script_host_skip_commits(struct script_host *host, uint64_t index)
{
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    box->commits_last = box->commits_floor = index;
    /* A hook may have subscribed since the node called script_host_wants_commits(). */
    if (has_filters(box)) {
        unlock_and_wake(box);
    } else {
        pthread_mutex_unlock(&box->lock);
    }
}

/* Extends the deadline of leader-only processes to match the lease. Bypasses the script thread,
 * which may be busy. */
static void extend_process_deadlines(struct script_host *host, const struct script_view *view)
{
    const struct process_port *port = host->options.processes;
    if (port == NULL || view->token == 0 || view->role != SCRIPT_LEADER) {
        return;
    }
    uint64_t margin_us = host->options.limits.lease_margin_us;
    uint64_t until_us = view->lease_until_us;
    port->lease(port->ctx, view->token, until_us > margin_us ? until_us - margin_us : 0);
}

/* The view changes with every commit, so most changes wait for the host's next run. That includes a
 * longer lease, which the host finds when its lease timer fires. After a shorter lease, that timer
 * would fire too late. */
static bool is_urgent_change(const struct script_view *old, const struct script_view *view)
{
    return view->role != old->role || view->term != old->term ||
           view->leader_ready != old->leader_ready || view->token != old->token ||
           view->is_catching_up != old->is_catching_up ||
           view->lease_until_us < old->lease_until_us;
}

void script_host_set_view(struct script_host *host, const struct script_view *view)
{
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    const bool wake = is_urgent_change(&box->view, view);
    script_view_copy(&box->view, view);
    box->flags |= INBOX_VIEW;
    if (wake) {
        unlock_and_wake(box);
    } else {
        pthread_mutex_unlock(&box->lock);
    }
    extend_process_deadlines(host, view);
}

void script_host_eval(struct script_host *host, const struct script_eval *eval)
{
    struct eval *copy = eval_new(eval);
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    STAILQ_INSERT_TAIL(&box->evals, copy, waiting);
    unlock_and_wake(box);
}

void script_host_reload(struct script_host *host, const struct script_reload *reload)
{
    struct reload *copy = reload_new(reload);
    pthread_mutex_lock(&host->inbox.lock);
    STAILQ_INSERT_TAIL(&host->inbox.reloads, copy, link);
    unlock_and_wake(&host->inbox);
}

uint64_t script_host_http(struct script_host *host, const struct script_http_request *request)
{
    struct inbox *box = &host->inbox;
    struct served *copy = serve_request_new(host, request);
    pthread_mutex_lock(&box->lock);
    const uint64_t id = ++box->served_ids; /* The host may free the copy after the unlock. */
    copy->id = id;
    STAILQ_INSERT_TAIL(&box->served, copy, waiting);
    unlock_and_wake(box);
    return id;
}

/* If message is not NULL, its first event->bytes bytes are copied. */
static void post_stream_event(struct script_host *host, const struct stream_event *event,
                              const void *message)
{
    struct stream_event *item = alloc_bytes(sizeof *item + (message != NULL ? event->bytes : 0));
    *item = *event;
    if (message != NULL) {
        memcpy(item->message, message, event->bytes);
    }
    pthread_mutex_lock(&host->inbox.lock);
    STAILQ_INSERT_TAIL(&host->inbox.streams, item, link);
    unlock_and_wake(&host->inbox);
}

void script_host_http_ack(struct script_host *host, uint64_t request, size_t bytes)
{
    const struct stream_event event = {.request = request, .kind = STREAM_READ, .bytes = bytes};
    post_stream_event(host, &event, NULL);
}

void script_host_http_messages(struct script_host *host, uint64_t request,
                               const struct bytes *messages)
{
    const struct stream_event event = {.request = request,
                                       .kind = messages != NULL ? STREAM_SENT : STREAM_HALF_CLOSED,
                                       .bytes = messages != NULL ? messages->size : 0};
    post_stream_event(host, &event, messages != NULL ? messages->data : NULL);
}

void script_host_http_disconnect(struct script_host *host, uint64_t request)
{
    const struct stream_event event = {.request = request, .kind = STREAM_DISCONNECTED};
    post_stream_event(host, &event, NULL);
}

/* Sets one enum inbox_flag, and withdraws the pending flags that it supersedes. */
static void post_flag(struct inbox *box, enum inbox_flag flag, unsigned superseded)
{
    pthread_mutex_lock(&box->lock);
    box->flags = (box->flags & ~superseded) | flag;
    unlock_and_wake(box);
}

void script_host_users_changed(struct script_host *host)
{
    atomic_fetch_add(&host->users_generation, 1);
}

void script_host_deployments_changed(struct script_host *host)
{
    post_flag(&host->inbox, INBOX_DEPLOYMENTS, 0);
}

void script_host_end_leader_work(struct script_host *host)
{
    post_flag(&host->inbox, INBOX_END_LEADER_WORK, INBOX_RESUME_LEADER_WORK);
}

void script_host_resume_leader_work(struct script_host *host)
{
    post_flag(&host->inbox, INBOX_RESUME_LEADER_WORK,
              INBOX_END_LEADER_WORK | INBOX_HURRY_LEADER_WORK);
}

void script_host_hurry_leader_work(struct script_host *host)
{
    post_flag(&host->inbox, INBOX_HURRY_LEADER_WORK, 0);
}

void script_host_shutdown_begin(struct script_host *host, uint64_t deadline_us)
{
    struct inbox *box = &host->inbox;
    pthread_mutex_lock(&box->lock);
    box->shutdown_deadline_us = deadline_us;
    box->flags |= INBOX_SHUTDOWN;
    unlock_and_wake(box);
}
