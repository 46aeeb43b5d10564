/* Delivery of the current term's election events to apps that start after those events.
 *
 * A deployed app starts only when its node has caught up with the log, which is after the election.
 * The host therefore retains term_change, leader_elected and leader_ready for as long as they
 * describe the present, and queues them for the hooks that an app registers while it starts.
 *
 * The host also records which hooks have received these events in the current term. The records
 * outlive the apps, so no reload, rollback or redeployment repeats an event. */
#ifndef MK_SCRIPT_HOOKS_ELECTION_H
#define MK_SCRIPT_HOOKS_ELECTION_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

struct hook;
struct queued_event;
struct script_event;
struct script_host;

/* The election events, in the order in which they occur. */
enum election_step { ELECTION_TERM, ELECTION_LEADER, ELECTION_READY, ELECTION_STEPS };

/* A zeroed struct is valid. */
struct election {
    struct election_record {
        struct queued_event *current; /* NULL if the event has not occurred or no longer applies */
        uint64_t term;                /* term in which the receivers were called */
        SLIST_HEAD(, election_receiver) receivers;
    } steps[ELECTION_STEPS];
    bool has_new_hooks; /* election_catch_up() has work to do */
};

/* The election state of one hook. */
struct election_hook {
    bool catches_up; /* registered while the app started, without `replay` */
    bool is_new;     /* not yet examined by election_catch_up() */
    /* Identifies an unnamed hook across generations: its 1-based position among the unnamed hooks
     * that the app registered for the event while it started. Otherwise 0. */
    uint32_t position;
};

void election_close(struct election *election);

/* Retains the event, or drops the retained events that it supersedes. Accepts any event. */
void election_on_event(struct election *election, struct queued_event *queued);

/* Initializes hook->election for a hook that the current task registers. */
void election_on_register(struct hook *hook);
/* Records that a hook has become active. */
void election_on_activate(struct hook *hook);
/* Records that a hook is being called for an event. Accepts any event. */
void election_on_call(const struct hook *hook, const struct script_event *event);

/* Queues the retained events for newly activated hooks that have not received them. */
void election_catch_up(struct script_host *host);

#endif
