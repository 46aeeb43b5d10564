#include "script/core/inbox.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"

static void drop_commits(struct commit_list *list)
{
    for (size_t i = 0; i < list->count; i++) {
        slice_close(&list->items[i].entry);
    }
    free(list->items);
}

void inbox_init(struct inbox *box, const struct script_options *options)
{
    *box = (struct inbox){
        .wake = options->wake,
        .ctx = options->ctx,
        .events_max = options->limits.events_max,
        .commits_max = options->limits.commits_max,
    };
    pthread_mutex_init(&box->lock, NULL);
    STAILQ_INIT(&box->replies);
    STAILQ_INIT(&box->events);
    STAILQ_INIT(&box->evals);
    STAILQ_INIT(&box->reloads);
    STAILQ_INIT(&box->calls);
    STAILQ_INIT(&box->served);
    STAILQ_INIT(&box->streams);
}

void inbox_close(struct inbox *box)
{
    struct reply_item *reply;
    while ((reply = STAILQ_FIRST(&box->replies)) != NULL) {
        STAILQ_REMOVE_HEAD(&box->replies, link);
        slice_close(&reply->result);
        free(reply->message);
        free(reply);
    }
    struct event_item *event;
    while ((event = STAILQ_FIRST(&box->events)) != NULL) {
        STAILQ_REMOVE_HEAD(&box->events, link);
        script_event_free(event->event);
        free(event);
    }
    struct stream_event *stream_event;
    while ((stream_event = STAILQ_FIRST(&box->streams)) != NULL) {
        STAILQ_REMOVE_HEAD(&box->streams, link);
        free(stream_event);
    }
    drop_commits(&box->commits);
    pthread_mutex_destroy(&box->lock);
}

void inbox_drain(struct inbox *box, struct script_view *view, struct inbox_batch *out)
{
    pthread_mutex_lock(&box->lock);
    box->woken = false;
    out->flags = box->flags;
    box->flags = 0;
    if (out->flags & INBOX_VIEW) {
        script_view_copy(view, &box->view);
    }
    out->shutdown_deadline_us = box->shutdown_deadline_us;
    out->events_dropped = box->events_dropped;
    STAILQ_INIT(&out->replies);
    STAILQ_INIT(&out->events);
    STAILQ_INIT(&out->evals);
    STAILQ_INIT(&out->reloads);
    STAILQ_INIT(&out->calls);
    STAILQ_INIT(&out->served);
    STAILQ_INIT(&out->streams);
    STAILQ_CONCAT(&out->replies, &box->replies);
    STAILQ_CONCAT(&out->events, &box->events);
    STAILQ_CONCAT(&out->evals, &box->evals);
    STAILQ_CONCAT(&out->reloads, &box->reloads);
    STAILQ_CONCAT(&out->calls, &box->calls);
    STAILQ_CONCAT(&out->served, &box->served);
    STAILQ_CONCAT(&out->streams, &box->streams);
    out->commits = box->commits;
    out->commits_last = box->commits_last;
    out->commits_floor = box->commits_floor;
    box->events_count = 0;
    box->commits = (struct commit_list){0};
    box->commits_bytes = 0;
    box->messages_count = 0;
    box->messages_bytes = 0;
    pthread_mutex_unlock(&box->lock);
}

void inbox_view(struct inbox *box, struct script_view *out)
{
    pthread_mutex_lock(&box->lock);
    script_view_copy(out, &box->view);
    pthread_mutex_unlock(&box->lock);
}

void inbox_counts(struct inbox *box, uint64_t *events, uint64_t *commits)
{
    pthread_mutex_lock(&box->lock);
    *events = box->events_count;
    *commits = box->commits.count;
    pthread_mutex_unlock(&box->lock);
}

uint64_t inbox_set_filters(struct inbox *box, const struct commit_filters *filters)
{
    pthread_mutex_lock(&box->lock);
    box->filters = *filters;
    const uint64_t last = box->commits_last;
    pthread_mutex_unlock(&box->lock);
    return last;
}

/* ---- values that pass between threads -------------------------------------------------------- */

const char *script_role_name(enum script_role role)
{
    static const char *const names[] = {"follower", "pre_candidate", "candidate", "leader",
                                        "learner"};
    return names[role];
}

void script_view_copy(struct script_view *to, const struct script_view *from)
{
    ASSERT(from->peers_count <= SCRIPT_PEERS_MAX);
    /* `peers` is the last field, and only its used part is copied. */
    size_t peers_bytes = from->peers_count * sizeof from->peers[0];
    memcpy(to, from, offsetof(struct script_view, peers) + peers_bytes);
}

struct script_event *script_event_new(const char *name)
{
    struct script_event *event = NEW(struct script_event);
    snprintf(event->name, sizeof event->name, "%s", name);
    return event;
}

void script_event_free(struct script_event *event)
{
    if (event != NULL) {
        slice_close(&event->fields);
        free(event);
    }
}

void script_request_free(struct script_request *request)
{
    if (request != NULL) {
        slice_close(&request->params);
        slice_close(&request->principal);
        free(request);
    }
}
