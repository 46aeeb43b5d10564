/* Health problems. The health of a node is the list of its current problems. */
#ifndef MK_WIRE_PROBLEM_H
#define MK_WIRE_PROBLEM_H

#include "base/bytes.h"

enum severity {
    SEVERITY_WARNING,  /* Needs attention, but nothing has failed. */
    SEVERITY_ERROR,    /* Something has failed, but this node still serves requests. */
    SEVERITY_CRITICAL, /* This node is not ready. */
    SEVERITY_COUNT,
};
const char *severity_name(enum severity severity);

enum problem_code {
#define PROBLEM(name, code, severity, flags, description, remedy) PROBLEM_##name,
#define SUCCESSOR(earlier, later)
#include "wire/problem_codes.def"
#undef SUCCESSOR
#undef PROBLEM
    PROBLEM_COUNT
};

enum {
    /* Accompanies a normal start or election, so it is announced only if it persists. */
    PROBLEM_FLAG_ROUTINE = 1,
    /* Logged with a traceback where it occurs, so the health monitor does not log it again. */
    PROBLEM_FLAG_LOGGED = 2,
    /* Stops no work, but leaves the cluster less able to survive another failure. */
    PROBLEM_FLAG_REDUNDANCY = 4,
    /* Disables only the node that reports it. That is a loss of redundancy, except on the leader. */
    PROBLEM_FLAG_LOCAL = 8,
    /* Its subject is APP or starts with "APP/", so the event history attributes it to that app. */
    PROBLEM_FLAG_APP = 16,
};

enum impact {
    IMPACT_NONE,       /* The problem is a warning. */
    IMPACT_REDUNDANCY, /* Only redundancy is lost. */
    IMPACT_WORK,       /* Work is down. */
    IMPACT_COUNT,
};
const char *impact_name(enum impact impact);

/* One row of the table in problem_codes.def. */
struct problem_kind {
    const char *code;
    enum severity severity;
    unsigned flags;
    const char *description;
    const char *remedy;
};
extern const struct problem_kind problem_kinds[PROBLEM_COUNT];

/* Returns PROBLEM_COUNT if the name is unknown. */
enum problem_code problem_find_code(const char *name);
/* Returns true if problem_codes.def declares `later` as a direct successor of `earlier`, that is,
 * as a problem that replaces or hides it. */
bool problem_is_successor(enum problem_code later, enum problem_code earlier);

/* A longer cause or remedy is shortened and ends with an ellipsis. */
enum { PROBLEM_TEXT_BYTES_MAX = 1024 };

/* A problem is identified by its code and subject. The list that contains it owns the strings. */
struct problem {
    enum problem_code code;
    enum severity severity;
    enum impact impact; /* Set by problems_assess(). */
    char *subject;      /* Affected peer, app or job; empty for the node itself. */
    char *cause;
    char *remedy;
    /* What programs need to know, so that none reads the cause: a MessagePack map, or empty. */
    struct slice details;
    uint64_t age_us; /* Maintained only by the monitor that announces changes. */
};

/* A zeroed list is empty. Adding or removing a problem invalidates pointers into the list. */
struct problems {
    struct problem *at;
    uint32_t count;
};

/* Adds a problem with the severity and remedy that are declared for its code, and returns it. The
 * printf-style format and its arguments describe the cause. */
struct problem *problems_add(struct problems *list, enum problem_code code, const char *subject,
                             const char *format, ...) __attribute__((format(printf, 4, 5)));
/* Replaces the default remedy with a more specific one. */
void problem_set_remedy(struct problem *problem, const char *format, ...)
    __attribute__((format(printf, 2, 3)));
/* Appends a copy of each problem in the list `from`. */
void problems_add_all(struct problems *list, const struct problems *from);
/* Returns the problem with this code and subject, or NULL. A NULL subject matches any subject. */
struct problem *problems_find(const struct problems *list, enum problem_code code,
                              const char *subject);
/* Removes the problem with this code and subject, if there is one. */
void problems_remove(struct problems *list, enum problem_code code, const char *subject);
/* Returns the first critical problem, or NULL if there is none, in which case the node is ready. */
const struct problem *problems_find_critical(const struct problems *list);
/* Sets the impact of each problem in the complete list of a node. */
void problems_assess(struct problems *list, bool is_leader);
void problems_close(struct problems *list);

/* A sorted view of a list, for callers that would otherwise search it once for each problem. No
 * problem may be added to the list or removed from it while the index is open. */
struct problem_index {
    const struct problem **sorted; /* By code, then subject, then position in the list. */
    uint32_t count;
};

void problem_index_init(struct problem_index *index, const struct problems *list);
/* Returns the first problem of the list with the same code and subject as `key`, or NULL. */
const struct problem *problem_index_find(const struct problem_index *index,
                                         const struct problem *key);
void problem_index_close(struct problem_index *index);

/* Writes the map entries code, severity, subject, cause and remedy, without a map header. */
void problem_write_fields(const struct problem *problem, struct buffer *out);
/* Writes the list as a MessagePack array of maps, which also have the entry impact, and the entry
 * details if the problem has any. */
void problems_write(const struct problems *list, struct buffer *out);

#endif
