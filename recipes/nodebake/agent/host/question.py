"""Ask the operator. A script gives its answers on standard input, one in each line."""

from __future__ import annotations

import sys
from collections.abc import Iterable

_YES = ("y", "yes")


def ask(prompt: str) -> str:
    """Return the operator's answer, or "" if the input has ended."""
    print(prompt, end="", flush=True)
    return sys.stdin.readline().strip()


def confirm(question: str, words: Iterable[str] = (), *, yes: bool = False) -> bool:
    """Return whether the operator agrees.

    Args:
        words: The words that accept what cannot be undone, in lower case. The operator has to type all of them, on
            one line or on several. Without words, the answer is y or n.
        yes: The option --yes, which replaces the answer y, but never a word.
    """
    missing = list(dict.fromkeys(words))
    if not missing:
        return yes or ask(f"{question} [y/N] ").lower() in _YES
    answer = ask(f"{question} To agree, type `{' '.join(missing)}`: ").lower()
    if answer in _YES and answer not in missing:  # a habit should not cost a plan that has taken minutes
        answer = ask(f"That is not enough. To agree, type `{' '.join(missing)}`: ").lower()
    while answer and set(answer.split()) <= set(missing):
        missing = [word for word in missing if word not in answer.split()]
        if not missing:
            return True
        answer = ask(f"Also type `{' '.join(missing)}`: ").lower()
    return False
