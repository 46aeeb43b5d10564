/* Instructions of the Lua 5.4 VM, as far as machines are looked at that closely: seven bits of
 * opcode, then A (8 bits), k (1), B (8), C (8). machine_bytecode_is_known() and
 * machine_weigh_is_exact() see to it that the linked Lua has these. */
#ifndef MK_MACHINE_OPCODE_H
#define MK_MACHINE_OPCODE_H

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
    OPCODE_SETTABLE = 16, /* from here on, into table A; C: the value, a constant if k */
    OPCODE_SETFIELD = 18,
    OPCODE_NEWTABLE = 19, /* A B C: see table_slots() */
    OPCODE_SELF = 20,
    OPCODE_ADDI = 21, /* from here on, arithmetic and bitwise operators on B and a constant */
    OPCODE_ADD = 34,  /* from here on, on B and C */
    OPCODE_SHR = 45,
    OPCODE_UNM = 49,
    OPCODE_BNOT = 50,
    OPCODE_CONCAT = 53,
    OPCODE_EQ = 57,
    OPCODE_LT = 58,
    OPCODE_LE = 59,
    OPCODE_EQK = 60,
    OPCODE_CALL = 68, /* A B C: B 0: arguments up to the top of the stack; C 0: as many results */
    OPCODE_TAILCALL = 69,
    OPCODE_RETURN = 70, /* A B: B 0: up to the top */
    OPCODE_FORPREP = 74,
    OPCODE_SETLIST = 78, /* A B: B 0: up to the top */
    OPCODE_VARARG = 80,  /* A C: C 0: all */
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

/* How many elements and pairs the new table has room for; following is the next instruction. */
static inline uint64_t table_slots(uint32_t newtable, uint32_t following)
{
    int pairs_log = operand_b(newtable);
    uint64_t pairs = pairs_log > 0 && pairs_log < 32 ? UINT64_C(1) << (pairs_log - 1) : 0;
    uint64_t more_elements = operand_k(newtable) ? (uint64_t)(following >> 7) << 8 : 0;
    return pairs + (uint64_t)operand_c(newtable) + more_elements;
}

#endif
