/* One budget of time and memory for the connections that have not authenticated, on all listeners.
 *
 * Such a connection is an applicant. Its listener does not process its input when it arrives, but
 * requests a step. The listeners are served round-robin, as are the source addresses within a
 * listener, so a flood mostly delays itself.
 *
 *   time    Steps use at most half of the loop's time, in slices between its other work.
 *   memory  An applicant is charged for OpenSSL's allocations during its steps (tls/memory.h) and
 *           for the buffers that its listener reports. Above the capacity, the address that holds
 *           the most loses its oldest connection. */
#ifndef MK_NET_ADMISSION_H
#define MK_NET_ADMISSION_H

#include <stdbool.h>
#include <stddef.h>
#include <sys/queue.h>

#include "net/address.h"
#include "os/loop.h"

struct admission;
struct admission_queue;

struct admission_options {
    size_t capacity_bytes;
    /* Reports the address of a connection that is closed to free memory. May be NULL. */
    void (*on_eviction)(void *ctx, const char *client);
    void *ctx;
};

struct admission *admission_new(struct loop *loop, const struct admission_options *options);
/* Charges each applicant the most that a handshake can allocate. Use this if OpenSSL's memory
 * cannot be measured. */
void admission_assume_tls_memory(struct admission *a);
/* All queues must have been freed. Accepts NULL. */
void admission_free(struct admission *a);

/* Both callbacks receive the connection that was passed to applicant_enter(), and may free it. */
struct admission_callbacks {
    /* Processes a bounded amount of input. */
    void (*on_step)(void *connection);
    /* Closes the connection. Must call applicant_leave(). */
    void (*on_evict)(void *connection);
};

/* Creates the queue of one listener. If shared is NULL, the listener gets a separate time budget
 * and no memory limit. */
struct admission_queue *admission_queue_new(struct loop *loop, struct admission *shared,
                                            const struct admission_callbacks *callbacks);
/* All applicants must have left. */
void admission_queue_free(struct admission_queue *q);
/* Makes room in a full listener by evicting the oldest applicant of the address that has the most.
 * Applicants that are being served (see applicant_report()) are spared. Returns false if there are
 * no others. */
bool admission_queue_evict(struct admission_queue *q);

/* Embedded in a connection, and initially zeroed. The fields are private. */
struct applicant {
    struct admission_source *source; /* NULL unless the applicant has entered */
    void *connection;
    TAILQ_ENTRY(applicant) by_age, in_line;
    bool is_waiting;                /* has requested a step */
    bool is_served;                 /* see applicant_report() */
    uint64_t steps;                 /* number of steps so far */
    size_t tls_bytes, buffer_bytes; /* memory held inside and outside OpenSSL */
    size_t charged_bytes;           /* the part of that memory that counts toward the capacity */
};

/* Makes a connection an applicant of the listener that owns q, until applicant_leave(). */
void applicant_enter(struct applicant *p, struct admission_queue *q,
                     const struct socket_address *from, void *connection);
/* Releases the charge and cancels a requested step. Idempotent. */
void applicant_leave(struct applicant *p);
/* Schedules one call of on_step(). The caller should stop polling the socket until then. */
void applicant_request_step(struct applicant *p);
/* Reports the memory that the connection holds outside OpenSSL. is_served means that it awaits the
 * response to a public request, and exempts the memory of an ordinary connection from the charge.
 * Evictions happen later, from the loop. Does nothing unless the applicant has entered. */
void applicant_report(struct applicant *p, size_t buffer_bytes, bool is_served);

static inline bool applicant_has_entered(const struct applicant *p)
{
    return p->source != NULL;
}

static inline bool applicant_is_waiting(const struct applicant *p)
{
    return p->is_waiting;
}

#endif
