/* Table of pending task requests. An ID has the generation of a slot in its high 32 bits and the
 * slot + 1 in its low ones. It is therefore never 0, and a late reply to a canceled request matches
 * nothing. */
#ifndef MK_SCRIPT_TASKS_REQUEST_TABLE_H
#define MK_SCRIPT_TASKS_REQUEST_TABLE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "auth/share.h"

struct app;
struct task;

/* Each kind has its own limit per app. */
enum request_kind { REQUEST_OTHER, REQUEST_HTTP, REQUEST_FILE, REQUEST_KINDS };

struct request_cost {
    enum request_kind kind;
    size_t size_bytes; /* memory outside the Lua heap that the request may occupy */
};

struct request_slot {
    struct app *app;   /* NULL if the slot is free */
    struct task *task; /* NULL if it has stopped waiting */
    struct request_cost cost;
    struct share_claim claim;
    uint32_t generation; /* incremented each time the slot is used */
    uint32_t next_free;  /* slot + 1; 0: none */
};

/* A zeroed table is empty. */
struct request_table {
    struct request_slot *slots;
    uint32_t count; /* of slots, including free ones */
    uint32_t capacity;
    uint32_t free;           /* head of the list of free slots, encoded like next_free */
    uint32_t pending;        /* number of slots in use */
    struct share_pool users; /* requests of tasks that serve a client */
};

void request_table_close(struct request_table *all);
/* Registers a request, adds its cost to the totals of the task's app, and returns its ID.
 * Returns 0 if the user has reached its share of users.capacity. */
uint64_t request_table_add(struct request_table *all, struct task *task, share_id user,
                           struct request_cost cost);
/* Returns the slot of a pending request, or NULL. */
struct request_slot *request_table_find(const struct request_table *all, uint64_t id);
/* Removes a request and returns the waiting task, or NULL. */
struct task *request_table_take(struct request_table *all, uint64_t id);
/* Records that the task has stopped waiting. A file operation cannot be canceled, so its cost remains
 * until the reply. Any other request is removed. */
void request_table_abandon(struct request_table *all, uint64_t id);
/* Removes the remaining requests of an app that has no tasks. */
void request_table_remove_by_app(struct request_table *all, const struct app *app);

#endif
