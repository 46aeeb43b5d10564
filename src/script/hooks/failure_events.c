#include "script/hooks/failure_events.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/text.h"
#include "script/core/host.h"
#include "script/hooks/event_hook.h"

struct failure_event {
    uint64_t request_id;
    char name[SCRIPT_NAME_MAX];
    struct slice fields;
    struct failure_event *next;
};

void failure_events_add(struct script_host *host, uint64_t request_id, const char *name,
                        struct bytes fields)
{
    struct failure_event *event = NEW(struct failure_event);
    *event = (struct failure_event){
        .request_id = request_id, .fields = slice_copy(fields), .next = host->failure_events};
    text_copy(event->name, sizeof event->name, name);
    host->failure_events = event;
}

void failure_events_on_reply(struct script_host *host, uint64_t request_id, enum err err)
{
    struct failure_event **link = &host->failure_events;
    while (*link != NULL && (*link)->request_id != request_id) {
        link = &(*link)->next;
    }
    struct failure_event *event = *link;
    if (event == NULL) {
        return;
    }
    *link = event->next;
    if (err != ERR_OK) {
        hooks_emit(host, event->name, slice_bytes(event->fields));
    }
    slice_close(&event->fields);
    free(event);
}

void failure_events_close(struct script_host *host)
{
    /* A successful reply discards the event without emitting it. */
    while (host->failure_events != NULL) {
        failure_events_on_reply(host, host->failure_events->request_id, ERR_OK);
    }
}
