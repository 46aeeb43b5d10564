/* Detects a Lua or C library that would make this node diverge. The probes sample the operations
 * that the sandbox leaves to these libraries; tests/conformance/ is the complete check. */
#include <inttypes.h>

#include "machine/internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

static const struct probe {
    const char *subject;
    const char *values;   /* Lua expressions, in which z is 0.0 */
    const char *expected; /* the values as strings, separated by spaces */
    uint64_t cost;
} probes[] = {
    {"floating-point arithmetic",
     "('%a'):format(1 / (z + 3)), ('%a'):format(1 / (z + 10)), (z + 5e-324) * 3, (z - 5.5) % 2,"
     "math.fmod(1e300, 7), math.sqrt(2), 7 // z",
     "0x1.5555555555555p-2 0x1.999999999999ap-4 1.4821969375237e-323 0.5 1.0 1.4142135623731 inf",
     353},
    {"integer arithmetic",
     "math.mininteger // -1, 1 >> math.mininteger, math.maxinteger < 0x1p63, math.tointeger '8'",
     "-9223372036854775808 0 true 8", 148},
    {"number formats",
     "z / z .. '', -(z / z), -z, 1e15, ('%.0f %.20g %a %q'):format(2.5, 0.1, 5e-324, 0.5),"
     "tonumber '9007199254740993.0' - 0x1p53, tonumber '1,5', tonumber 'inf'",
     "nan nan -0.0 1e+15 2 0.10000000000000000555 0x0.0000000000001p-1022 0x1p-1 0.0 nil nil", 581},
    {"the locale", "'a' < 'B', '\\200' < 'a', ('\\233'):upper():byte(), ('I'):lower()",
     "false false 233 i", 123},
    {"UTF-8",
     "utf8.len '\\u{d800}', utf8.offset('a\\u{20ac}b', 3), pcall(utf8.codes 'a', 'a\\128', 0)",
     "nil 5 false invalid UTF-8 code", 177},
    {"error messages",
     "select(2, pcall(string.format, '%#d', 1)), pcall(function() return ('x')\n:nope() end)",
     "invalid conversion specification: '%#d' false probe:2: attempt to call a nil value (method "
     "'nope')",
     253},
    {"the sizes of objects", "#{ {}, function() return z end, ('x'):rep(1100), pairs {} }", "5",
     293},
};

/* Installs a state machine whose only command evaluates probe i, and runs that command. All probes
 * have the same name, so each needs a higher version to replace the previous one. */
static enum err run_probe(struct machines *m, size_t i, struct buffer *result,
                          struct errmsg *errmsg)
{
    struct buffer source = {0}, payload = {0};
    /* The variable arguments cause every instruction to be metered. */
    buffer_add_format(&source,
                      "local function join(...) local t = table.pack(...) "
                      "for i = 1, t.n do t[i] = tostring(t[i]) end return table.concat(t, ' ') end "
                      "return { name = 'probe', version = %zu, "
                      "apply = { run = function() local z = 0.0 return join(%s) end } }",
                      i + 1, probes[i].values);
    write_array(&payload, 1);
    write_text(&payload, "run");
    const struct machine_command command = {.machine = bytes_of_string("probe"),
                                            .payload = buffer_bytes(&payload)};
    enum err e = machines_install(m, &command.at, buffer_bytes(&source), NULL, errmsg);
    if (e == ERR_OK) {
        e = machines_apply(m, &command, result, errmsg);
    }
    buffer_close(&source);
    buffer_close(&payload);
    return e;
}

static enum err check_probe(struct machines *m, size_t i, struct errmsg *errmsg)
{
    struct buffer result = {0};
    struct errmsg reason = {""};
    enum err e = run_probe(m, i, &result, &reason);
    struct reader r = reader_of(buffer_bytes(&result));
    struct bytes text = e == ERR_OK ? read_str_or_bin(&r, SIZE_MAX) : bytes_of_string(reason.text);
    if (!bytes_is(text, probes[i].expected) || m->spent != probes[i].cost) {
        e = err_format(errmsg, ERR_VERSION,
                       "cannot run state machines: " LUA_RELEASE " or the C library failed the "
                       "self-test of %s, so this node would diverge. Use unmodified builds of Lua "
                       "5.4.4 or later and glibc. Got \"%.*s\" at cost %" PRIu64
                       ", expected \"%s\" at cost %" PRIu64,
                       probes[i].subject, (int)text.size, (const char *)text.data, m->spent,
                       probes[i].expected, probes[i].cost);
    }
    buffer_close(&result);
    return e;
}

static enum err check_probes(struct machines *m, struct errmsg *errmsg)
{
    for (size_t i = 0; i < sizeof probes / sizeof *probes; i++) {
        enum err e = check_probe(m, i, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    return ERR_OK;
}

enum err machines_self_test(struct errmsg *errmsg)
{
    struct state *state = state_new();
    struct machines *m = machines_new(&(struct machines_options){.state = state}, errmsg);
    enum err e = m != NULL ? check_probes(m, errmsg) : ERR_VERSION;
    machines_free(m);
    state_free(state);
    return e;
}
