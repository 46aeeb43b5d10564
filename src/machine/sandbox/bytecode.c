#include "machine/sandbox/bytecode.h"

#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/bytes.h"
#include "machine/run.h"
#include "machine/sandbox/cost.h"
#include "machine/sandbox/opcode.h"

enum {
    /* Signature, version, format, test bytes, three type sizes, a test integer and a test float. */
    HEADER_BYTES = 4 + 1 + 1 + 6 + 3 + 8 + 8,
    INSTRUCTION_BYTES = 4,
    ANALYZED_BYTES_PER_UNIT = 4,
    UPVALUES_MAX = 256,
    NESTING_MAX = 200, /* the compiler's own limit on nested functions */
    NO_ROOT_UPVALUE = 0,
    ABSOLUTE_LINE = 0x80,     /* replaces a line difference; the line is in the next table */
    RELATIVE_LINES_MAX = 128, /* Lua's search relies on an absolute line at this interval. */
    REGISTERS_MAX = 256,
};

enum constant {
    CONSTANT_NIL = 0x00,
    CONSTANT_FALSE = 0x01,
    CONSTANT_TRUE = 0x11,
    CONSTANT_INTEGER = 0x03,
    CONSTANT_FLOAT = 0x13,
    CONSTANT_SHORT_STRING = 0x04,
    CONSTANT_LONG_STRING = 0x14,
};

/* Parser of the output of lua_dump(). */
struct dump {
    const uint8_t *at;
    const uint8_t *end;
    bool bad; /* The input is malformed. All further reads return zero or NULL. */
    struct machine_bytecode *found;
    void (*visit_line)(void *ctx, int64_t line); /* may be NULL */
    void *ctx;
    bool has_environment_name; /* a constant is "_ENV" */
    /* Bytes that encode where the scopes of local variables end. Lua releases differ in these
     * positions, so the bytes must not be charged. */
    size_t scope_bytes;
    struct buffer *normalized; /* receives a copy with new line tables; may be NULL */
    const uint8_t *copied;     /* end of the input that the copy covers */
};

static const uint8_t *consume(struct dump *d, size_t size_bytes)
{
    if (d->bad || size_bytes > (size_t)(d->end - d->at)) {
        d->bad = true;
        return NULL;
    }
    const uint8_t *start = d->at;
    d->at += size_bytes;
    return start;
}

static uint8_t consume_byte(struct dump *d)
{
    const uint8_t *byte = consume(d, 1);
    return byte != NULL ? *byte : 0;
}

/* Reads a big-endian base-128 integer whose last byte has the high bit set. */
static size_t consume_size(struct dump *d)
{
    size_t size = 0;
    for (;;) {
        uint8_t byte = consume_byte(d);
        if (d->bad || size >= SIZE_MAX >> 7) {
            d->bad = true;
            return 0;
        }
        size = size << 7 | (byte & 0x7f);
        if ((byte & 0x80) != 0) {
            return size;
        }
    }
}

static struct bytes consume_string(struct dump *d)
{
    size_t size = consume_size(d); /* length + 1, or 0 for NULL */
    const uint8_t *text = size > 1 ? consume(d, size - 1) : NULL;
    return bytes_of(text, text != NULL ? size - 1 : 0);
}

/* Returns true for "_ENV". Like Lua, compares only up to the first NUL. */
static bool is_environment_name(struct bytes text)
{
    const size_t size = strlen("_ENV");
    return text.size >= size && memcmp(text.data, "_ENV", size) == 0 &&
           (text.size == size || text.data[size] == 0);
}

/* Returns instruction i of a dump, in which it may not be aligned. */
static uint32_t get_instruction(struct bytes code, size_t i)
{
    uint32_t instruction;
    memcpy(&instruction, code.data + i * INSTRUCTION_BYTES, sizeof instruction);
    return instruction;
}

/* Skips the constants of a function, and notes whether one is "_ENV". */
static void skip_constants(struct dump *d)
{
    for (size_t left = consume_size(d); left > 0 && !d->bad; left--) {
        switch (consume_byte(d)) {
        case CONSTANT_NIL:
        case CONSTANT_FALSE:
        case CONSTANT_TRUE:
            break;
        case CONSTANT_INTEGER:
        case CONSTANT_FLOAT:
            consume(d, 8);
            break;
        case CONSTANT_SHORT_STRING:
        case CONSTANT_LONG_STRING:
            d->has_environment_name |= is_environment_name(consume_string(d));
            break;
        default:
            d->bad = true;
        }
    }
}

/* Appends an integer in the format of consume_size(). */
static void add_size(struct buffer *out, uint64_t size)
{
    for (int shift = 63; shift > 0; shift -= 7) {
        if (size >> shift != 0) {
            buffer_add_u8(out, size >> shift & 0x7f);
        }
    }
    buffer_add_u8(out, (uint8_t)(size | 0x80));
}

/* Gives each call the line of the expression that yields the called function. That is the line of
 * the last instruction with the function's register as its operand A, because the code that
 * evaluates the arguments has only other registers there. */
static void move_calls(struct bytes code, int64_t *lines)
{
    int64_t register_lines[2 * REGISTERS_MAX] = {0}; /* LOADNIL can reach register A + B. */
    for (size_t i = 0; i < code.size / INSTRUCTION_BYTES; i++) {
        const uint32_t instruction = get_instruction(code, i);
        enum opcode opcode = opcode_of(instruction);
        if (opcode == OPCODE_CALL || opcode == OPCODE_TAILCALL) {
            lines[i] = register_lines[operand_a(instruction)];
        } else if (opcode != OPCODE_JMP && opcode != OPCODE_EXTRAARG) { /* These have no A. */
            const int registers = opcode == OPCODE_LOADNIL ? operand_b(instruction) + 1 : 1;
            for (int r = 0; r < registers; r++) {
                register_lines[operand_a(instruction) + r] = lines[i];
            }
        }
    }
}

/* Appends the tables that read_lines() parses. */
static void write_lines(int64_t line, const int64_t *lines, size_t count, struct buffer *out)
{
    struct buffer absolute = {0};
    size_t absolute_count = 0;
    add_size(out, count);
    for (size_t i = 0; i < count; i++) {
        int64_t difference = lines[i] - line;
        line = lines[i];
        if (i % RELATIVE_LINES_MAX != 0 && difference > INT8_MIN && difference <= INT8_MAX) {
            buffer_add_u8(out, (uint8_t)difference);
        } else {
            buffer_add_u8(out, ABSOLUTE_LINE);
            add_size(&absolute, i);
            add_size(&absolute, (uint64_t)line);
            absolute_count++;
        }
    }
    add_size(out, absolute_count);
    buffer_add_bytes(out, buffer_bytes(&absolute));
    buffer_close(&absolute);
}

/* Reads one signed byte per instruction, which is the difference from the previous line, and then
 * the table of absolute lines. Reports each line to d->visit_line, and extends d->normalized up to
 * the end of these tables, which it replaces. */
static void read_lines(struct dump *d, struct bytes code, int64_t first_line, bool is_vararg)
{
    const uint8_t *start = d->at;
    const size_t count = code.size / INSTRUCTION_BYTES;
    int64_t *lines = alloc_resize(NULL, count, sizeof *lines);
    int64_t line = first_line;
    if (consume_size(d) != count) {
        d->bad = true;
    }
    const uint8_t *differences = consume(d, count);
    consume_size(d); /* number of absolute lines */
    for (size_t i = 0; i < count && !d->bad; i++) {
        if (differences[i] == ABSOLUTE_LINE) {
            consume_size(d); /* index of the instruction */
            line = (int64_t)consume_size(d);
        } else {
            line += (int8_t)differences[i];
        }
        lines[i] = line;
        /* Hooks start after the instruction that prepares the variable arguments. */
        if (d->visit_line != NULL && !(is_vararg && i == 0)) {
            d->visit_line(d->ctx, line);
        }
    }
    if (d->normalized != NULL && !d->bad) {
        buffer_add(d->normalized, d->copied, (size_t)(start - d->copied));
        d->copied = d->at;
        move_calls(code, lines);
        write_lines(first_line, lines, count, d->normalized);
    }
    free(lines);
}

static void skip_names(struct dump *d)
{
    for (size_t left = consume_size(d); left > 0 && !d->bad; left--) { /* local variables */
        consume_string(d);
        consume_size(d);
        const uint8_t *scope_end = d->at;
        consume_size(d);
        d->scope_bytes += (size_t)(d->at - scope_end);
    }
    for (size_t left = consume_size(d); left > 0 && !d->bad; left--) { /* names of upvalues */
        consume_string(d);
    }
}

/* Maps a function's upvalues to the upvalues of the root function, which is the dumped function.
 * Only the latter outlive a call of the root function. */
struct upvalues {
    size_t count;
    int root_index[UPVALUES_MAX]; /* 1-based, or NO_ROOT_UPVALUE */
};

/* Returns true if instruction i can process a large number of values. */
static bool has_variable_cost(uint32_t i, uint32_t before, uint32_t following)
{
    switch (opcode_of(i)) {
    case OPCODE_VARARG:
        return true;
    case OPCODE_LOADNIL:
        return operand_b(i) >= MACHINE_COST_VALUES;
    case OPCODE_NEWTABLE:
        return table_slots(i, following) > 4 * MACHINE_COST_VALUES;
    case OPCODE_RETURN:
        /* A recursive `return x, f()` accumulates results. It returns all values up to the top, and
         * the call before it puts its results above the first returned register. */
        return operand_b(i) == 0 && operand_a(before) > operand_a(i);
    default:
        return false;
    }
}

/* Records assignments to root upvalues and instructions of variable cost in d->found. */
static void scan_instructions(struct dump *d, struct bytes code, const struct upvalues *up)
{
    const size_t count = code.size / INSTRUCTION_BYTES;
    uint32_t before = 0;
    for (size_t i = 0; i < count; i++) {
        const uint32_t instruction = get_instruction(code, i);
        const uint32_t following = i + 1 < count ? get_instruction(code, i + 1) : 0;
        size_t upvalue = (size_t)operand_b(instruction);
        if (opcode_of(instruction) == OPCODE_SETUPVAL && upvalue < up->count &&
            up->root_index[upvalue] != NO_ROOT_UPVALUE) {
            d->found->assigned_upvalue = up->root_index[upvalue];
        }
        if (has_variable_cost(instruction, before, following)) {
            d->found->has_variable_cost = true;
        }
        before = instruction;
    }
}

/* Parses a function prototype. outer is NULL for the root function. */
static void read_function(struct dump *d, const struct upvalues *outer, int nesting)
{
    consume_string(d); /* source */
    int64_t first_line = (int64_t)consume_size(d);
    consume_size(d); /* last line */
    consume_byte(d); /* parameters */
    bool is_vararg = consume_byte(d) != 0;
    consume_byte(d); /* stack size */
    size_t instructions = consume_size(d);
    if (d->bad || instructions > (size_t)(d->end - d->at) / INSTRUCTION_BYTES ||
        nesting > NESTING_MAX) {
        d->bad = true;
        return;
    }
    struct bytes code =
        bytes_of(consume(d, instructions * INSTRUCTION_BYTES), instructions * INSTRUCTION_BYTES);
    if (code.data == NULL) {
        return;
    }
    skip_constants(d);
    struct upvalues up = {.count = consume_size(d)};
    if (up.count > UPVALUES_MAX) {
        d->bad = true;
        return;
    }
    for (size_t i = 0; i < up.count; i++) {
        /* An upvalue is either a local variable of the outer function or one of its upvalues. */
        bool in_stack = consume_byte(d) != 0;
        uint8_t number = consume_byte(d);
        consume_byte(d); /* kind */
        if (outer == NULL) {
            up.root_index[i] = (int)i + 1;
        } else if (!in_stack && number < outer->count) {
            up.root_index[i] = outer->root_index[number];
        }
    }
    scan_instructions(d, code, &up);
    for (size_t left = consume_size(d); left > 0 && !d->bad; left--) {
        read_function(d, &up, nesting + 1);
    }
    read_lines(d, code, first_line, is_vararg);
    skip_names(d);
}

static bool is_supported_header(const uint8_t *header)
{
    static const uint8_t expected[] = {0x1b, 'L',  'u',  'a',  0x54, 0x00, 0x19, 0x93,
                                       '\r', '\n', 0x1a, '\n', 4,    8,    8};
    return memcmp(header, expected, sizeof expected) == 0;
}

static int add_to_buffer(lua_State *L, const void *data, size_t size, void *ctx)
{
    (void)L;
    buffer_add(ctx, data, size);
    return 0;
}

/* Dumps and parses the function at index, and returns the size of the dump. [-0, +0, -] */
static size_t read_dump(lua_State *L, int index, struct dump *d)
{
    struct buffer bytes = {0};
    lua_pushvalue(L, index);
    lua_dump(L, add_to_buffer, &bytes, 0);
    lua_pop(L, 1);
    d->at = d->copied = bytes.data;
    d->end = bytes.data + bytes.size;
    const uint8_t *header = consume(d, HEADER_BYTES);
    if (header != NULL && !is_supported_header(header)) {
        d->bad = true;
    }
    consume_byte(d); /* upvalues of the root */
    read_function(d, NULL, 0);
    if (d->at != d->end) {
        d->bad = true;
    }
    if (d->normalized != NULL) {
        buffer_add(d->normalized, d->copied, (size_t)(d->end - d->copied));
    }
    size_t size = bytes.size;
    buffer_close(&bytes);
    return size;
}

enum err machine_bytecode_analyze(lua_State *L, int index, struct machine_bytecode *out)
{
    *out = (struct machine_bytecode){.assigned_upvalue = NO_ROOT_UPVALUE};
    struct dump d = {.found = out};
    size_t size = read_dump(L, index, &d);
    size -= d.scope_bytes;
    machine_charge(L, 1 + size / ANALYZED_BYTES_PER_UNIT);
    return d.bad ? ERR_VERSION : ERR_OK;
}

enum err machine_bytecode_normalize(lua_State *L, int index, struct buffer *out,
                                    struct errmsg *errmsg)
{
    struct machine_bytecode unused = {0};
    struct dump d = {.found = &unused, .normalized = out};
    read_dump(L, index, &d);
    if (d.has_environment_name) {
        return err_format(
            errmsg, ERR_INVALID,
            "the literal \"_ENV\" is not available in state machines; write \"_\" .. \"ENV\"");
    }
    return d.bad ? err_format(errmsg, ERR_VERSION, "unsupported Lua bytecode format") : ERR_OK;
}

enum err machine_bytecode_visit_lines(lua_State *L, int index,
                                      void (*visit)(void *ctx, int64_t line), void *ctx)
{
    struct machine_bytecode unused = {0};
    struct dump d = {.found = &unused, .visit_line = visit, .ctx = ctx};
    read_dump(L, index, &d);
    return d.bad ? ERR_VERSION : ERR_OK;
}

/* Returns assigned_upvalue for the function that source returns, or -1 on failure. */
static int analyze_source(lua_State *L, const char *source)
{
    struct machine_bytecode found = {.assigned_upvalue = -1};
    if (luaL_loadbufferx(L, source, strlen(source), "=check", "t") == LUA_OK &&
        lua_pcall(L, 0, 1, 0) == LUA_OK && lua_isfunction(L, -1) &&
        machine_bytecode_analyze(L, -1, &found) != ERR_OK) {
        found.assigned_upvalue = -1;
    }
    lua_pop(L, 1);
    return found.assigned_upvalue;
}

bool machine_bytecode_is_supported(lua_State *L)
{
    /* The first test assigns to the file-level `b`; the second assigns only to a parameter. */
    return analyze_source(L, "local a, b = 1.5, 'x'\n"
                             "return function(t) return function() t = a; b = nil end end") == 2 &&
           analyze_source(L, "local a, b = 1.5, 'x'\n"
                             "return function(t) return function() t = a; return b end end") == 0;
}
