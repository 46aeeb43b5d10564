"""Finds the possible mutations of a Lua file, and inserts probes that record which statements run."""
import collections
import re

TOKEN = re.compile(
    r"""
    (?P<skip> \s+ | --\[(?P<comment_level>=*)\[ .*? \](?P=comment_level)\] | --[^\n]* )
  | (?P<string> \[(?P<level>=*)\[ .*? \](?P=level)\] | "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])*' )
  | (?P<number> 0[xX](?:[pP][+-]|[\w.])+ | \.?\d(?:[eE][+-]|[\w.])* )
  | (?P<name> \w+ )
  | \.\.\.? | [=~<>]= | << | >> | // | :: | \S
""",
    re.VERBOSE | re.DOTALL,
)
KEYWORDS = set(
    """and break do else elseif end false for function goto if in local nil not or repeat return
    then true until while""".split()
)
BLOCK_ENDS = {"end", "else", "elseif", "until", "eof"}
COMPARISONS = {"==": "~=", "~=": "==", "<": ">=", ">=": "<", ">": "<=", "<=": ">"}
SWAPS = {"and": "or", "or": "and", "+": "-", "-": "+", **COMPARISONS}
BINARY_OPERATORS = {*SWAPS, "*", "/", "//", "%", "^", "..", "&", "|", "~", "<<", ">>"}

# kind is "name", "string", "number", "eof", or the keyword or operator itself.
Token = collections.namedtuple("Token", "kind start end")


class Mutant:
    """Replaces source.text[start:end]. It can have an effect only if one of the statements runs."""

    def __init__(self, source, operator, start, end, replacement, statements):
        self.source, self.start, self.end, self.replacement = source, start, end, replacement
        self.statements = set(statements)
        column = start - source.text.rfind("\n", 0, start)
        self.name = f"{source.path}:{source.line_at(start)}:{column}:{operator}"

    def text(self):
        return self.source.text[: self.start] + self.replacement + self.source.text[self.end :]


class Source:
    """A Lua file, which must be free of syntax errors. Statements are numbered from 0."""

    def __init__(self, path, text):
        self.path, self.text = path, text
        self.statements = []  # Offset of each statement.
        self.mutants = []
        Parser(self).block()

    def line_at(self, offset):
        return self.text.count("\n", 0, offset) + 1

    def with_probes(self, first):
        """Returns the text with probe number first + N before statement N. See shim.c."""
        pieces, done = [], 0
        for number, offset in enumerate(self.statements, first):
            pieces += [self.text[done:offset], f';("\\001{number}"):len();']
            done = offset
        return "".join(pieces) + self.text[done:]


def tokenize(text):
    for found in TOKEN.finditer(text):
        if found.lastgroup != "skip":
            is_literal = found.lastgroup is None or found.group() in KEYWORDS
            yield Token(found.group() if is_literal else found.lastgroup, *found.span())
    yield Token("eof", len(text), len(text))


class Parser:
    """Recursive descent parser for Lua 5.4 that fills in a Source. It ignores operator precedence."""

    def __init__(self, source):
        self.source, self.tokens, self.position = source, list(tokenize(source.text)), 0
        self.current = None  # Number of the innermost statement.

    def peek(self, ahead=0):
        return self.tokens[self.position + ahead]

    def accept(self, *kinds):
        found = self.peek().kind in kinds
        self.position += found
        return found

    def expect(self, *kinds):
        if not self.accept(*kinds):
            line = self.source.line_at(self.peek().start)
            raise SyntaxError(f"{self.source.path}:{line}: expected {' or '.join(kinds)}")

    def text_since(self, start):
        return self.source.text[start : self.peek(-1).end]

    def mutate(self, operator, start, replacement, statements=None):
        """Adds a mutant that replaces the text from start to the end of the previous token."""
        self.source.mutants.append(
            Mutant(
                self.source,
                operator,
                start,
                self.peek(-1).end,
                replacement,
                [self.current] if statements is None else statements,
            )
        )

    def delete(self, operator, start, statements=None):
        """Preserves line numbers. The semicolon keeps the adjacent statements from merging."""
        self.mutate(operator, start, ";" + "\n" * self.text_since(start).count("\n"), statements)

    def block(self):
        outer = self.current
        while self.peek().kind not in BLOCK_ENDS:
            if not self.accept(";"):
                self.current = len(self.source.statements)
                self.source.statements.append(self.peek().start)
                self.statement(self.peek().start)
        self.current = outer

    def do_block(self):
        self.expect("do")
        self.block()
        self.expect("end")

    def statement(self, start):
        if self.accept("if"):
            self.if_statement(start)
        elif self.accept("while"):
            self.condition()
            self.do_block()
        elif self.accept("for"):
            while not self.accept("=", "in"):
                self.expect("name", ",")
            self.expressions()
            self.do_block()
        elif self.peek().kind == "do":
            self.do_block()
        elif self.accept("repeat"):
            self.block()
            self.expect("until")
            self.condition()
        elif self.accept("local"):
            self.local_statement()
        elif self.accept("function"):
            self.function()
        elif self.accept("return"):
            if self.peek().kind not in {*BLOCK_ENDS, ";"}:
                self.expressions()
        elif self.accept("goto", "::"):
            self.expect("name")
            self.accept("::")
        elif not self.accept("break"):
            self.call_or_assignment(start)

    def if_statement(self, start):
        first_nested = len(self.source.statements)
        while True:
            self.condition()
            self.expect("then")
            self.block()
            if not self.accept("elseif"):
                break
        if self.accept("else"):
            self.block()
        self.expect("end")
        # Deleting the statement affects only the tests that enter one of its branches.
        self.delete("delete-if", start, range(first_nested, len(self.source.statements)))

    def condition(self):
        start = self.peek().start
        operators = self.expression()
        # Negating a single comparison would duplicate the mutant that swaps its operator.
        if operators & {"and", "or"} or not operators & COMPARISONS.keys():
            self.mutate("negate", start, f"not ({self.text_since(start)})")

    def local_statement(self):
        if self.accept("function"):
            self.function()
            return
        while True:
            self.expect("name")
            if self.accept("<"):
                self.expect("name")
                self.expect(">")
            if not self.accept(","):
                break
        if self.accept("="):
            self.expressions()

    def call_or_assignment(self, start):
        self.expressions()
        if self.accept("="):
            self.expressions()
            self.delete("delete-assignment", start)
        else:
            self.delete("delete-call", start)

    def function(self):
        while not self.accept(")"):
            self.expect("name", ".", ":", "(", ",", "...")
        self.block()
        self.expect("end")

    def expressions(self):
        self.expression()
        while self.accept(","):
            self.expression()

    def expression(self):
        """Returns the set of binary operators outside of parentheses."""
        operators = set()
        while True:
            while self.accept("not", "-", "#", "~"):
                pass
            self.operand()
            operator = self.peek()
            if not self.accept(*BINARY_OPERATORS):
                return operators
            operators.add(operator.kind)
            if operator.kind in SWAPS:
                self.mutate("swap", operator.start, SWAPS[operator.kind])

    def operand(self):
        if self.accept("function"):
            self.function()
        elif self.accept("{"):
            self.table()
        elif not self.accept("nil", "true", "false", "number", "string", "..."):
            if self.peek().kind != "(":
                self.expect("name")
            while self.suffix():
                pass

    def suffix(self):
        if self.accept(".", ":"):
            self.expect("name")
        elif self.accept("(", "["):
            if self.peek().kind != ")":
                self.expressions()
            self.expect(")", "]")
        elif self.accept("{"):
            self.table()
        else:
            return self.accept("string")
        return True

    def table(self):
        while not self.accept("}"):
            if self.peek().kind == "[":
                self.suffix()
            elif self.peek(1).kind == "=":
                self.expect("name")
            self.accept("=")
            self.expression()
            self.accept(",", ";")
