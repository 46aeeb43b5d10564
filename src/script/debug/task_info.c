#include "script/debug/task_info.h"

#include <stdio.h>
#include <string.h>

#include "base/text.h"
#include "script/core/bundled.h"
#include "script/core/thread.h"
#include "script/hooks/hook.h"
#include "script/tasks/span.h"
#include "wire/map.h"
#include "wire/writer.h"

enum { FRAMES_MAX = 40, CALLERS_PER_FILE = 2, US_PER_MS = 1000 };

static const char library_prefix[] = "@moonkeeper/";

/* The result of walking a task's stack from the innermost frame to the outermost. */
struct stack_summary {
    struct buffer traceback;
    uint32_t frames;
    char call[TASK_WHERE_MAX];    /* library function that the script is calling */
    struct task_location current; /* innermost line of the script */
    struct task_location entry;   /* where the outermost script function is defined */
};

/* ---- locations ------------------------------------------------------------------------------- */

static bool is_library_frame(const lua_Debug *frame)
{
    return strncmp(frame->source, library_prefix, sizeof library_prefix - 1) == 0;
}

static bool is_script_frame(const lua_Debug *frame)
{
    return frame->what[0] != 'C' && !is_library_frame(frame);
}

const char *task_info_file(const lua_Debug *frame)
{
    return frame->source[0] == '@' || frame->source[0] == '=' ? frame->short_src : "[string]";
}

/* A main chunk is defined at line 0, which would mean an unknown location, so the minimum is 1. */
static void set_location(const lua_Debug *frame, int line, struct task_location *out)
{
    text_copy(out->file, sizeof out->file, task_info_file(frame));
    out->line = line > 0 ? line : 1;
}

/* Finds the innermost line of the script at or beyond a stack level. Returns false if there is
 * none. */
static bool locate_from(lua_State *L, int level, struct task_location *out)
{
    lua_Debug frame;
    for (; level < FRAMES_MAX && lua_getstack(L, level, &frame); level++) {
        lua_getinfo(L, "Sl", &frame);
        if (is_script_frame(&frame)) {
            set_location(&frame, frame.currentline, out);
            return true;
        }
    }
    return false;
}

bool task_info_locate(lua_State *L, struct task_location *out)
{
    return locate_from(L, 1, out);
}

bool task_info_locate_function(lua_State *L, int index, struct task_location *out)
{
    if (!lua_isfunction(L, index)) {
        return false;
    }
    lua_Debug definition;
    lua_pushvalue(L, index);
    lua_getinfo(L, ">S", &definition);
    set_location(&definition, definition.linedefined, out);
    return is_script_frame(&definition);
}

bool task_info_is_library_function(lua_State *L, int index)
{
    lua_Debug definition;
    lua_pushvalue(L, index);
    lua_getinfo(L, ">S", &definition);
    return is_library_frame(&definition);
}

void task_info_set_origin(lua_State *L, struct task *task)
{
    const struct task *creator = task->app->host->current;
    if (!task_info_locate(L, &task->origin) && creator != NULL) {
        task->origin = creator->origin;
    }
}

/* Passes the caller of the running C function to an optional callback of the observer, if the user has
 * written that caller. */
static void observe_caller(lua_State *L, void (*observe)(void *ctx, const char *file, int line))
{
    const struct app *app = thread_app(L);
    lua_Debug caller;
    if (observe != NULL && !is_bundled_path(app->path) && lua_getstack(L, 1, &caller) &&
        lua_getinfo(L, "Sl", &caller) && is_script_frame(&caller)) {
        observe(app->host->options.observer.ctx, task_info_file(&caller), caller.currentline);
    }
}

int64_t task_info_read_wall_ms(lua_State *L)
{
    const struct script_options *options = &thread_app(L)->host->options;
    observe_caller(L, options->observer.wall_clock);
    return clock_wall_ms(options->clock);
}

void task_info_observe_unordered(lua_State *L)
{
    observe_caller(L, thread_app(L)->host->options.observer.unordered_keys);
}

/* Returns the task's thread at a nesting depth of at most nest_count. Depth 0 is the innermost. */
static lua_State *get_thread(const struct task *task, uint32_t depth)
{
    return depth < task->nest_count ? task->nest[task->nest_count - 1 - depth] : task->L;
}

void task_info_locate_task(const struct task *task, struct task_location *out)
{
    for (uint32_t depth = 0; depth <= task->nest_count; depth++) {
        if (locate_from(get_thread(task, depth), 0, out)) {
            return;
        }
    }
    const struct hook *hook = task_has(task, TRAIT_HAS_HOOK) ? task->owner : NULL;
    if (hook == NULL && task->origin.line == 0) {
        hook = task->lead; /* The library has started the task, as it does for a subscription. */
    }
    *out = hook != NULL ? hook->origin : task->origin;
}

/* ---- call sites ------------------------------------------------------------------------------ */

static uint32_t count_occurrences(const char *text, const char *part)
{
    uint32_t count = 0;
    for (; *text != 0 && (text = strstr(text, part)) != NULL; text++) {
        count++;
    }
    return count;
}

/* Appends a line to out->callers if it fits. Each file gets only CALLERS_PER_FILE lines, so that
 * the calls within a module leave room for the line of the app that uses it. */
static void add_caller(const char *file, const char *line, struct script_call_site *out)
{
    const size_t size = strlen(out->callers);
    if (count_occurrences(out->callers, file) < CALLERS_PER_FILE &&
        size + 1 + strlen(line) < sizeof out->callers) {
        snprintf(out->callers + size, sizeof out->callers - size, "%s%s", size > 0 ? "\t" : "",
                 line);
    }
}

/* Adds the next outer frame. out->is_library is true until a frame of the script has been added, and
 * the innermost frame of the library substitutes for the script's line until then. */
static void add_site_frame(const lua_Debug *frame, struct script_call_site *out)
{
    if (out->is_library && is_library_frame(frame)) {
        text_copy(out->entry, sizeof out->entry, frame->source + sizeof library_prefix - 1);
    }
    const bool stands_in = out->line[0] == 0 && is_library_frame(frame);
    if (!is_script_frame(frame) && !stands_in) {
        return;
    }
    char line[sizeof out->line];
    snprintf(line, sizeof line, "%s:%d", task_info_file(frame), frame->currentline);
    if (is_script_frame(frame) && !out->is_library) {
        add_caller(task_info_file(frame), line, out);
    } else {
        memcpy(out->line, line, sizeof line);
        out->is_library = is_library_frame(frame);
    }
}

void script_host_call_site(const struct script_host *host, struct script_call_site *out)
{
    const struct task *task = host->current;
    *out = (struct script_call_site){.is_library = true};
    if (task == NULL) {
        return;
    }
    bool has_lost_entry = false; /* a tail call has replaced the task's own function */
    text_copy(out->app, sizeof out->app, task->app->name);
    for (uint32_t depth = 0; depth <= task->nest_count; depth++) {
        lua_State *L = get_thread(task, depth);
        lua_Debug frame;
        for (int level = 0; level < FRAMES_MAX && lua_getstack(L, level, &frame); level++) {
            lua_getinfo(L, "Slt", &frame);
            add_site_frame(&frame, out);
            /* The outermost Lua function is visited last, and so decides. */
            if (frame.what[0] != 'C') {
                has_lost_entry = frame.istailcall;
            }
        }
    }
    if (out->is_library && task->origin.line != 0) {
        snprintf(out->line, sizeof out->line, "%s:%d", task->origin.file, task->origin.line);
    }
    /* The function that the tail call has replaced may have been the script's, so the call cannot
     * be attributed to the library. */
    if (has_lost_entry) {
        out->is_library = false;
    }
}

/* ---- descriptions of tasks ------------------------------------------------------------------- */

/* Formats a library function as "MODULE.NAME". */
static void format_call(const lua_Debug *frame, char out[TASK_WHERE_MAX])
{
    const char *module = strrchr(frame->source, '/') + 1;
    const char *name = strcmp(frame->namewhat, "for iterator") == 0 ? "next" : frame->name;
    snprintf(out, TASK_WHERE_MAX, "%.*s.%s", (int)strcspn(module, "."), module, name);
}

/* Updates the locations and the call with the next outer frame. Until a line of the script has been
 * found, each named library function replaces the call, so the function that the script called
 * remains. A C function counts only if no other call is known. */
static void summarize_frame(const lua_Debug *frame, struct stack_summary *s)
{
    if (is_script_frame(frame)) {
        set_location(frame, frame->linedefined, &s->entry);
        if (s->current.line == 0) {
            set_location(frame, frame->currentline, &s->current);
        }
    } else if (s->current.line == 0 && frame->name != NULL) {
        if (is_library_frame(frame)) {
            format_call(frame, s->call);
        } else if (s->call[0] == 0) {
            snprintf(s->call, sizeof s->call, "%s", frame->name);
        }
    }
}

/* Appends a line for the frame, unless it has neither a line number nor a name. */
static void add_traceback_line(const lua_Debug *frame, struct buffer *traceback)
{
    if (frame->currentline > 0) {
        buffer_add_format(traceback, "%s:%d", task_info_file(frame), frame->currentline);
    } else if (frame->name != NULL) {
        buffer_add_format(traceback, "[C]");
    } else {
        return;
    }
    if (frame->name != NULL) {
        buffer_add_format(traceback, ": in '%.64s'", frame->name);
    }
    buffer_add_u8(traceback, '\n');
}

static void summarize_stack(const struct task *task, struct stack_summary *s)
{
    for (uint32_t depth = 0; depth <= task->nest_count; depth++) {
        lua_State *L = get_thread(task, depth);
        lua_Debug frame;
        for (int level = 0; lua_getstack(L, level, &frame); level++) {
            if (s->frames++ == FRAMES_MAX) {
                buffer_add_format(&s->traceback, "(further frames omitted)\n");
                return;
            }
            lua_getinfo(L, "Sln", &frame);
            summarize_frame(&frame, s);
            add_traceback_line(&frame, &s->traceback);
        }
    }
}

static const char *describe_wait(const struct task *task, const struct stack_summary *s)
{
    if (task->state != TASK_WAITING) {
        return task->state == TASK_RELEASING ? "process exit" : "runnable";
    }
    if (task_has(task, TRAIT_TIMER)) {
        return deadline_is_set(&task->alarm) ? "next tick" : "callback";
    }
    if (task->ending.awaited != AWAITS_NOTHING) {
        return "child tasks";
    }
    return s->call[0] != 0 ? s->call : "unknown";
}

/* Returns true for a task that the library runs for itself, such as the renewal of a lease. The
 * role is tested too, because a task of the script also has none of its lines on the stack after a
 * tail call. */
static bool is_internal(const struct task *task, const struct stack_summary *s)
{
    return (task->role == TASK_HELPER || task->role == TASK_KEEPER || task->role == TASK_READER) &&
           s->current.line == 0 && task->wait == NULL;
}

static void put_optional(struct buffer *out, const char *key, bool is_present, uint64_t number)
{
    write_text(out, key);
    if (is_present) {
        write_u64(out, number);
    } else {
        write_nil(out);
    }
}

static void put_location(struct buffer *out, const char *key, const struct task_location *location)
{
    char text[sizeof location->file + 16] = "";
    if (location->line != 0) {
        snprintf(text, sizeof text, "%s:%d", location->file, location->line);
    }
    write_text_field(out, key, text);
}

void task_info_write(const struct task *task, struct buffer *out)
{
    uint64_t now_us = host_now_us(task->app->host);
    uint64_t due_us = task->alarm.at_us > now_us ? task->alarm.at_us - now_us : 0;
    struct stack_summary stack = {0};
    summarize_stack(task, &stack);
    const struct span *span = task->wait != NULL ? task->wait : task->request;
    struct open_map map = map_begin(out);
    write_u64_field(out, "id", task->id);
    put_optional(out, "parent", task->parent != NULL, task->parent != NULL ? task->parent->id : 0);
    write_text_field(out, "app", task->app->name);
    write_text_field(out, "kind", task_roles[task->role].kind);
    write_text_field(out, "label", task->where);
    put_location(out, "origin", task->origin.line != 0 ? &task->origin : &stack.entry);
    write_text_field(out, "wait", describe_wait(task, &stack));
    write_text_field(out, "target", span != NULL ? span->what.subject : "");
    write_bool_field(out, "internal", is_internal(task, &stack));
    put_location(out, "location", &stack.current);
    write_text_field(out, "traceback", buffer_text(&stack.traceback));
    write_u64_field(out, "age_ms", (now_us - task->created_us) / US_PER_MS);
    const uint64_t since_us = span != NULL ? span->started_us : task->waiting_since_us;
    put_optional(out, "wait_ms", task->state == TASK_WAITING, (now_us - since_us) / US_PER_MS);
    put_optional(out, "due_ms", deadline_is_set(&task->alarm), due_us / US_PER_MS);
    write_bool_field(out, "canceled", task->canceled != ERR_OK);
    map_end(map);
    buffer_close(&stack.traceback);
}
