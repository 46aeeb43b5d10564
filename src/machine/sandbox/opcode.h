/* The subset of Lua 5.4 VM instructions needed for analysis and metering. Layout: opcode (7 bits),
 * A (8), k (1), B (8), C (8). machine_bytecode_is_supported() and machine_cost_is_supported()
 * verify that the linked Lua matches. */
#ifndef MK_MACHINE_SANDBOX_OPCODE_H
#define MK_MACHINE_SANDBOX_OPCODE_H

#include <stdint.h>

#include <lua.h>

#if LUA_VERSION_NUM != 504
#error "moonkeeper requires Lua 5.4: the state machine sandbox reads its bytecode and call frames"
#endif

enum opcode {
    OPCODE_LOADI = 1,
    OPCODE_LOADNIL = 8, /* A B: B + 1 registers */
    OPCODE_SETUPVAL = 10,
    OPCODE_GETTABLE = 12,
    OPCODE_SETTABLE = 16, /* first table store; A: table, C: value (constant if k) */
    OPCODE_SETFIELD = 18,
    OPCODE_NEWTABLE = 19, /* A B C: see table_slots() */
    OPCODE_SELF = 20,
    OPCODE_ADDI = 21, /* first arithmetic opcode on B and a constant */
    OPCODE_ADD = 34,  /* first arithmetic opcode on B and C */
    OPCODE_SHR = 45,
    OPCODE_UNM = 49,
    OPCODE_BNOT = 50,
    OPCODE_CONCAT = 53, /* A B: B registers */
    OPCODE_JMP = 56,
    OPCODE_EQ = 57,
    OPCODE_LT = 58,
    OPCODE_LE = 59,
    OPCODE_EQK = 60,
    OPCODE_CALL = 68, /* A B C: B = 0 passes all values up to top; C = 0 keeps all results */
    OPCODE_TAILCALL = 69,
    OPCODE_RETURN = 70, /* A B: B = 0 returns all values up to top */
    OPCODE_FORPREP = 74,
    OPCODE_SETLIST = 78, /* A B: B = 0 stores all values up to top */
    OPCODE_VARARG = 80,  /* A C: C = 0 copies all variable arguments */
    OPCODE_EXTRAARG = 82,
};

static inline enum opcode opcode_of(uint32_t instruction)
{
    return (enum opcode)(instruction & 0x7f);
}

static inline int operand_a(uint32_t instruction)
{
    return instruction >> 7 & 0xff;
}

static inline int operand_b(uint32_t instruction)
{
    return instruction >> 16 & 0xff;
}

static inline int operand_c(uint32_t instruction)
{
    return (int)(instruction >> 24);
}

static inline int operand_k(uint32_t instruction)
{
    return instruction >> 15 & 1;
}

/* Returns the number of slots that NEWTABLE preallocates. following is the next instruction. */
static inline uint64_t table_slots(uint32_t newtable, uint32_t following)
{
    int pairs_log = operand_b(newtable);
    uint64_t pairs = pairs_log > 0 && pairs_log < 32 ? UINT64_C(1) << (pairs_log - 1) : 0;
    uint64_t more_elements = operand_k(newtable) ? (uint64_t)(following >> 7) << 8 : 0;
    return pairs + (uint64_t)operand_c(newtable) + more_elements;
}

#endif
