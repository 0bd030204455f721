"""Find the programs that a POSIX shell program calls by name, with a small parser. The closure check needs them."""

from __future__ import annotations

import re

_WORDS = """
. : [ alias bg break cd continue declare echo eval exit export false fg getopts hash jobs let local mapfile printf pwd
read readonly return set shift shopt source test times trap true type ulimit umask unalias unset wait
"""
_BUILTINS = frozenset(_WORDS.split())
_BEFORE_COMMAND = frozenset(("!", "{", "command", "do", "elif", "else", "exec", "if", "then", "time", "until", "while"))
_AFTER_COMMAND = frozenset(("}", "done", "esac", "fi"))
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]*")
_ASSIGNMENT = re.compile(r"\w+\+?=")
_OPAQUE = "\0"  # replaces quoted text and expansions in a word


def commands(text: str) -> frozenset[str]:
    """Return the names in command position that are not builtins, keywords or functions of the program.

    Names that are built at run time are not found. Neither are commands that are arguments (of xargs, timeout).
    """
    reader = _Reader(text)
    reader.read()
    return frozenset(reader.found - reader.functions - _BUILTINS)


class _Reader:
    def __init__(self, text: str) -> None:
        self.text = text
        self.at = 0
        self.found: set[str] = set()
        self.functions: set[str] = set()
        self._documents: list[tuple[str, bool]] = []  # here-documents after this line: (delimiter, expanded)

    def read(self, *, substitution: bool = False) -> None:
        """Read a list of commands. In a substitution, stop after its closing parenthesis."""
        depth = 0
        cases: list[str] = []  # position in each enclosing case: "head" (before `in`), "pattern" or "body"
        command = True
        redirected = False
        while self.at < len(self.text):
            char = self.text[self.at]
            if char in " \t" or self.text.startswith("\\\n", self.at):
                self.at += 2 if char == "\\" else 1
            elif char == "#":
                self._skip_to("\n")
            elif char == "\n":
                self.at += 1
                self._read_documents()
                command = True
            elif char in "<>":
                redirected = self._redirection()
            elif char in ";&|":
                self.at += 1
                if char == ";" and self.text.startswith(";", self.at) and cases:
                    self.at += 1
                    cases[-1] = "pattern"
                command = True
            elif self.text.startswith("((", self.at):  # arithmetic: POSIX wants a space in nested subshells
                self.at += 2
                self._arithmetic()
                command = False
            elif char == "(":
                self.at += 1
                if not (cases and cases[-1] == "pattern"):
                    depth += 1
                command = True
            elif char == ")":
                self.at += 1
                if cases and cases[-1] == "pattern":
                    cases[-1] = "body"
                    command = True
                elif depth:
                    depth = depth - 1
                    command = False
                elif substitution:
                    return
            else:
                word = self._word()
                if redirected or (word.isdigit() and self.text[self.at : self.at + 1] in ("<", ">")):
                    redirected = False
                elif cases and cases[-1] == "head":
                    cases[-1] = "pattern" if word == "in" else "head"
                elif cases and cases[-1] == "pattern":
                    if word == "esac":
                        cases.pop()
                        command = False
                elif command:
                    command = self._command(word, cases)

    def _command(self, word: str, cases: list[str]) -> bool:
        """Process a word in command position. Return whether the next word is in command position too."""
        if definition := re.compile(r"[ \t]*\([ \t]*\)").match(self.text, self.at):
            self.functions.add(word)
            self.at = definition.end()
            return True
        if word == "case":
            cases.append("head")
        elif word == "esac" and cases:
            cases.pop()
        elif word in _BEFORE_COMMAND or _ASSIGNMENT.match(word) or word.startswith("-"):
            return True
        elif word not in _AFTER_COMMAND and word != "for" and _NAME.fullmatch(word):
            self.found.add(word)
        return False

    def _word(self) -> str:
        word = ""
        while self.at < len(self.text):
            char = self.text[self.at]
            if char in " \t\n;&|()<>":
                break
            if char == "\\":
                word += self.text[self.at + 1 : self.at + 2].strip("\n")
                self.at += 2
            elif char == "'":
                self.at += 1
                word += _OPAQUE
                self._skip_to("'")
                self.at += 1
            elif char == '"':
                word += _OPAQUE
                self.at += 1
                self._expansions('"')
            elif char in "$`":
                word += _OPAQUE
                self._expansion()
            else:
                word += char
                self.at += 1
        return word

    def _expansions(self, end: str) -> None:
        """Read quoted text up to and including its end character, or all of it if end is empty."""
        while self.at < len(self.text) and self.text[self.at] != end:
            if self.text[self.at] == "\\":
                self.at += 2
            elif self.text[self.at] in "$`":
                self._expansion()
            else:
                self.at += 1
        self.at += 1

    def _expansion(self) -> None:
        if self.text.startswith("$((", self.at):
            self.at += 3
            self._arithmetic()
        elif self.text.startswith("$(", self.at):
            self.at += 2
            self.read(substitution=True)
        elif self.text.startswith("${", self.at):
            self.at += 2
            while self.at < len(self.text) and self.text[self.at] != "}":
                char = self.text[self.at]
                if char == "\\":
                    self.at += 2
                elif char == '"':
                    self.at += 1
                    self._expansions('"')
                elif char in "$`":
                    self._expansion()
                else:
                    self.at += 1
            self.at += 1
        elif self.text[self.at] == "`":
            quoted = re.compile(r"`((?:[^`\\]|\\.)*)", re.DOTALL).match(self.text, self.at)
            assert quoted is not None  # noqa: S101 - it begins with a backquote
            inner = _Reader(re.sub(r"\\([`$\\])", r"\1", quoted[1]))
            inner.read()
            self.found |= inner.found
            self.at = quoted.end() + 1
        else:  # $name, $1, $#
            self.at += 2

    def _arithmetic(self) -> None:
        """Read an arithmetic expression up to and including its closing parentheses."""
        depth = 0
        while self.at < len(self.text) and (depth or not self.text.startswith("))", self.at)):
            char = self.text[self.at]
            if char in "$`":
                self._expansion()
            else:
                depth += (char == "(") - (char == ")")
                self.at += 1
        self.at += 2

    def _redirection(self) -> bool:
        """Read a redirection operator. Return whether a file name follows."""
        operator = re.compile(r"<<-?|[<>]+[&|]?").match(self.text, self.at)
        assert operator is not None  # noqa: S101 - the caller saw < or >
        self.at = operator.end()
        if operator[0].startswith("<<"):
            end = re.compile(r"[ \t]*(\\?)(['\"]?)(\w+)\2").match(self.text, self.at)
            if end is not None:
                self._documents.append((end[3], not (end[1] or end[2])))
                self.at = end.end()
            return False
        return not self.text.startswith("(", self.at)  # <(command): a process substitution

    def _read_documents(self) -> None:
        for end, expanded in self._documents:
            end_line = re.compile(rf"^\t*{end}$\n?", re.MULTILINE).search(self.text, self.at)
            if expanded:
                inner = _Reader(self.text[self.at : end_line.start() if end_line is not None else None])
                inner._expansions("")
                self.found |= inner.found
            self.at = end_line.end() if end_line is not None else len(self.text)
        self._documents.clear()

    def _skip_to(self, end: str) -> None:
        position = self.text.find(end, self.at)
        self.at = position if position >= 0 else len(self.text)
