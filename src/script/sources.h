/* Hashes of the code that an app has loaded. A reload uses them to recognize an unchanged app.
 *
 * These functions read files on the script thread, like require. */
#ifndef MK_SCRIPT_SOURCES_H
#define MK_SCRIPT_SOURCES_H

#include <sys/queue.h>

#include "script/script.h"

struct sources {
    uint64_t spec_hash; /* covers the app's specification, except for its name and config */
    SLIST_HEAD(, source_file) files;
};

void sources_init(struct sources *sources, const struct script_app *spec);
void sources_close(struct sources *sources);

/* Records the contents of a file, which may be missing. Call it before loading the file, so that a
 * concurrent edit counts as a change. */
void sources_add_file(struct sources *sources, const char *path);

/* Returns true if spec refers to the same code and none of the recorded files has changed. */
bool sources_are_current(const struct sources *sources, const struct script_app *spec);

#endif
