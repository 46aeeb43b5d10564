#include "wire/problem.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "wire/map.h"
#include "wire/writer.h"

const struct problem_kind problem_kinds[PROBLEM_COUNT] = {
#define PROBLEM(name, code, severity, flags, description, remedy) \
    {code, SEVERITY_##severity, flags, description, remedy},
#define SUCCESSOR(earlier, later)
#include "wire/problem_codes.def"
#undef SUCCESSOR
#undef PROBLEM
};

bool problem_is_successor(enum problem_code later, enum problem_code earlier)
{
    static const bool is_successor[PROBLEM_COUNT][PROBLEM_COUNT] = {
#define PROBLEM(name, code, severity, flags, description, remedy)
#define SUCCESSOR(earlier, later) [PROBLEM_##later][PROBLEM_##earlier] = true,
#include "wire/problem_codes.def"
#undef SUCCESSOR
#undef PROBLEM
    };
    return is_successor[later][earlier];
}

enum problem_code problem_find_code(const char *name)
{
    for (enum problem_code code = 0; code < PROBLEM_COUNT; code++) {
        if (strcmp(problem_kinds[code].code, name) == 0) {
            return code;
        }
    }
    return PROBLEM_COUNT;
}

const char *severity_name(enum severity severity)
{
    static const char *const names[SEVERITY_COUNT] = {"warning", "error", "critical"};
    return names[severity];
}

const char *impact_name(enum impact impact)
{
    static const char *const names[IMPACT_COUNT] = {"none", "redundancy", "work"};
    return names[impact];
}

/* A problem is shown on one line, but may quote the output of a program. Replaces each line break
 * and the white space after it with a space, or with nothing at the end. */
static void join_lines(char *text)
{
    char *to = text;
    for (const char *from = text; *from != 0;) {
        if (*from != '\n' && *from != '\r') {
            *to++ = *from++;
            continue;
        }
        from += strspn(from, "\r\n\t ");
        if (*from != 0) {
            *to++ = ' ';
        }
    }
    *to = 0;
}

/* Returns a cause or remedy as one line of at most PROBLEM_TEXT_BYTES_MAX. The caller frees it. */
__attribute__((format(printf, 1, 0))) static char *format_text(const char *format, va_list args)
{
    static const char ellipsis[] = "...";
    char text[PROBLEM_TEXT_BYTES_MAX + 1];
    if (vsnprintf(text, sizeof text, format, args) > PROBLEM_TEXT_BYTES_MAX) {
        size_t end = sizeof text - sizeof ellipsis;
        while (end > 0 && (text[end] & 0xc0) == 0x80) { /* Do not split a UTF-8 sequence. */
            end--;
        }
        memcpy(text + end, ellipsis, sizeof ellipsis);
    }
    join_lines(text);
    return alloc_string(text);
}

struct problem *problems_add(struct problems *list, enum problem_code code, const char *subject,
                             const char *format, ...)
{
    list->at = alloc_resize(list->at, list->count + 1, sizeof *list->at);
    struct problem *problem = &list->at[list->count++];
    va_list args;
    va_start(args, format);
    *problem = (struct problem){.code = code,
                                .severity = problem_kinds[code].severity,
                                .subject = alloc_string(subject),
                                .cause = format_text(format, args),
                                .remedy = alloc_string(problem_kinds[code].remedy)};
    va_end(args);
    return problem;
}

void problem_set_remedy(struct problem *problem, const char *format, ...)
{
    va_list args;
    va_start(args, format);
    char *remedy = format_text(format, args);
    va_end(args);
    free(problem->remedy);
    problem->remedy = remedy;
}

void problems_add_all(struct problems *list, const struct problems *from)
{
    for (uint32_t i = 0; i < from->count; i++) {
        const struct problem *p = &from->at[i];
        struct problem *copy = problems_add(list, p->code, p->subject, "%s", p->cause);
        copy->severity = p->severity;
        copy->details = slice_copy(slice_bytes(p->details));
        problem_set_remedy(copy, "%s", p->remedy);
    }
}

struct problem *problems_find(const struct problems *list, enum problem_code code,
                              const char *subject)
{
    for (uint32_t i = 0; i < list->count; i++) {
        if (list->at[i].code == code &&
            (subject == NULL || strcmp(list->at[i].subject, subject) == 0)) {
            return &list->at[i];
        }
    }
    return NULL;
}

static void problem_close(struct problem *problem)
{
    free(problem->subject);
    free(problem->cause);
    free(problem->remedy);
    slice_close(&problem->details);
}

void problems_remove(struct problems *list, enum problem_code code, const char *subject)
{
    struct problem *problem = problems_find(list, code, subject);
    if (problem != NULL) {
        problem_close(problem);
        list->count--;
        memmove(problem, problem + 1, (size_t)(list->at + list->count - problem) * sizeof *problem);
    }
}

const struct problem *problems_find_critical(const struct problems *list)
{
    for (uint32_t i = 0; i < list->count; i++) {
        if (list->at[i].severity == SEVERITY_CRITICAL) {
            return &list->at[i];
        }
    }
    return NULL;
}

void problems_assess(struct problems *list, bool is_leader)
{
    /* On a follower that is not ready, apps fail as a consequence, and cannot see whether their
     * work runs elsewhere. Their errors therefore count only as a loss of redundancy. If the work
     * is down, the other nodes report that. */
    const bool is_unready_follower = !is_leader && problems_find_critical(list) != NULL;
    for (uint32_t i = 0; i < list->count; i++) {
        struct problem *p = &list->at[i];
        const unsigned flags = problem_kinds[p->code].flags;
        const bool affects_only_follower = ((flags & PROBLEM_FLAG_LOCAL) != 0 && !is_leader) ||
                                           (p->severity == SEVERITY_ERROR && is_unready_follower);
        if (p->severity == SEVERITY_WARNING) {
            p->impact = IMPACT_NONE;
        } else if ((flags & PROBLEM_FLAG_REDUNDANCY) != 0 || affects_only_follower) {
            p->impact = IMPACT_REDUNDANCY;
        } else {
            p->impact = IMPACT_WORK;
        }
    }
}

void problems_close(struct problems *list)
{
    for (uint32_t i = 0; i < list->count; i++) {
        problem_close(&list->at[i]);
    }
    free(list->at);
    *list = (struct problems){0};
}

static int compare_identities(const struct problem *a, const struct problem *b)
{
    if (a->code != b->code) {
        return a->code < b->code ? -1 : 1;
    }
    return strcmp(a->subject, b->subject);
}

/* qsort() is not stable, so the position in the list breaks ties. */
static int compare_index_entries(const void *lhs, const void *rhs)
{
    const struct problem *a = *(const struct problem *const *)lhs;
    const struct problem *b = *(const struct problem *const *)rhs;
    const int order = compare_identities(a, b);
    return order != 0 ? order : (a > b) - (a < b);
}

void problem_index_init(struct problem_index *index, const struct problems *list)
{
    *index = (struct problem_index){.count = list->count};
    if (list->count == 0) {
        return;
    }
    index->sorted = alloc_zeroed(list->count, sizeof(const struct problem *));
    for (uint32_t i = 0; i < list->count; i++) {
        index->sorted[i] = &list->at[i];
    }
    qsort(index->sorted, index->count, sizeof(const struct problem *), compare_index_entries);
}

const struct problem *problem_index_find(const struct problem_index *index,
                                         const struct problem *key)
{
    /* The search finds the first entry that is not less than the key. */
    uint32_t low = 0;
    uint32_t high = index->count;
    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (compare_identities(index->sorted[middle], key) < 0) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    if (low == index->count || compare_identities(index->sorted[low], key) != 0) {
        return NULL;
    }
    return index->sorted[low];
}

void problem_index_close(struct problem_index *index)
{
    free(index->sorted);
    *index = (struct problem_index){0};
}

void problem_write_fields(const struct problem *problem, struct buffer *out)
{
    write_text_field(out, "code", problem_kinds[problem->code].code);
    write_text_field(out, "severity", severity_name(problem->severity));
    write_text_field(out, "subject", problem->subject);
    write_text_field(out, "cause", problem->cause);
    write_text_field(out, "remedy", problem->remedy);
}

void problems_write(const struct problems *list, struct buffer *out)
{
    write_array(out, list->count);
    for (uint32_t i = 0; i < list->count; i++) {
        struct open_map map = map_begin(out);
        problem_write_fields(&list->at[i], out);
        write_text_field(out, "impact", impact_name(list->at[i].impact));
        const struct bytes details = slice_bytes(list->at[i].details);
        if (details.size > 0) {
            write_text(out, "details");
            buffer_add_bytes(out, details);
        }
        map_end(map);
    }
}
