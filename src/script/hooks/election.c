#include "script/hooks/election.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/text.h"
#include "script/hooks/hook.h"

/* A hook that has received an event. */
struct election_receiver {
    char app[SCRIPT_NAME_MAX];
    char name[SCRIPT_NAME_MAX]; /* ignored if position is not 0 */
    uint32_t position;          /* see struct election_hook */
    SLIST_ENTRY(election_receiver) link;
};

/* Returns ELECTION_STEPS if the event is not an election event. */
static enum election_step step_of(const char *event)
{
    static const char *const names[] = {"term_change", "leader_elected", "leader_ready"};
    enum election_step step = ELECTION_TERM;
    while (step < ELECTION_STEPS && strcmp(names[step], event) != 0) {
        step++;
    }
    return step;
}

/* ---- retained events ------------------------------------------------------------------------- */

/* Drops the event of a step and those of all later steps, which depend on it. */
static void drop_events(struct election *election, enum election_step first)
{
    for (enum election_step step = first; step < ELECTION_STEPS; step++) {
        if (election->steps[step].current != NULL) {
            queued_event_release(election->steps[step].current);
            election->steps[step].current = NULL;
        }
    }
}

void election_on_event(struct election *election, struct queued_event *queued)
{
    const char *name = queued->event->name;
    enum election_step step = step_of(name);
    if (step < ELECTION_STEPS) {
        drop_events(election, step);
        queued->references++;
        election->steps[step].current = queued;
    } else if (strcmp(name, "leader_lost") == 0) {
        drop_events(election, ELECTION_LEADER);
    } else if (strcmp(name, "step_down") == 0) {
        drop_events(election, ELECTION_READY);
    }
}

/* ---- receivers ------------------------------------------------------------------------------- */

static void drop_receivers(struct election_record *record)
{
    struct election_receiver *receiver;
    while ((receiver = SLIST_FIRST(&record->receivers)) != NULL) {
        SLIST_REMOVE_HEAD(&record->receivers, link);
        free(receiver);
    }
}

static bool has_received(const struct election_record *record, const struct hook *hook,
                         uint64_t term)
{
    const struct election_receiver *receiver;
    SLIST_FOREACH (receiver, &record->receivers, link) {
        if (strcmp(receiver->app, hook->app->name) == 0 &&
            receiver->position == hook->election.position &&
            (receiver->position != 0 || strcmp(receiver->name, hook->name) == 0)) {
            return record->term == term;
        }
    }
    return false;
}

void election_on_call(const struct hook *hook, const struct script_event *event)
{
    enum election_step step = step_of(event->name);
    bool has_identity = !hook->unnamed || hook->election.position != 0;
    if (step == ELECTION_STEPS || !has_identity) {
        return;
    }
    struct election_record *record = &hook->app->host->election.steps[step];
    if (event->term > record->term) {
        drop_receivers(record);
        record->term = event->term;
    }
    /* A slow hook can still be working through the events of earlier terms. */
    if (event->term == record->term && !has_received(record, hook, event->term)) {
        struct election_receiver *receiver = NEW(struct election_receiver);
        text_copy(receiver->app, sizeof receiver->app, hook->app->name);
        text_copy(receiver->name, sizeof receiver->name, hook->name);
        receiver->position = hook->election.position;
        SLIST_INSERT_HEAD(&record->receivers, receiver, link);
    }
}

void election_close(struct election *election)
{
    drop_events(election, ELECTION_TERM);
    for (enum election_step step = ELECTION_TERM; step < ELECTION_STEPS; step++) {
        drop_receivers(&election->steps[step]);
    }
}

/* ---- delivery -------------------------------------------------------------------------------- */

void election_on_register(struct hook *hook)
{
    struct app *app = hook->app;
    const struct task *creator = app->host->current;
    enum election_step step = step_of(hook->event);
    if (step < ELECTION_STEPS && creator != NULL && creator->is_startup) {
        hook->election.catches_up = !hook->replay;
        hook->election.position = hook->unnamed ? ++app->unnamed_election_hooks[step] : 0;
    }
}

void election_on_activate(struct hook *hook)
{
    hook->election.is_new = hook->election.catches_up;
    hook->app->host->election.has_new_hooks |= hook->election.is_new;
}

void election_catch_up(struct script_host *host)
{
    if (!host->election.has_new_hooks) {
        return;
    }
    host->election.has_new_hooks = false;
    /* The calls start in the same order as if the app had been running during the election. */
    for (enum election_step step = ELECTION_TERM; step < ELECTION_STEPS; step++) {
        const struct election_record *record = &host->election.steps[step];
        struct hook *hook;
        TAILQ_FOREACH (hook, &host->hooks, link) {
            if (!hook->election.is_new || step_of(hook->event) != step) {
                continue;
            }
            hook->election.is_new = false;
            if (record->current != NULL && hook->state == HOOK_ON &&
                !has_received(record, hook, record->current->event->term)) {
                hook_queue_missed(hook, record->current);
            }
        }
    }
}
