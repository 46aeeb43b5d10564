"""Finds the commands in the remedies of health problems, so that tests can run them as printed."""
import re
import shlex

from cluster import TIMEOUT, wait_until

# The prose after a command begins with a punctuation mark or with one of these words.
END = r"(?=[.,;](?: |$)|$| (?:and|if|on|only|or) )"


def wait_advice(node, code, text=""):
    """Waits for an error or a critical problem that mentions the text. Returns its cause and its
    remedy."""

    def find():
        for problem in (node.status() or {}).get("problems", ()):
            advice = f"{problem['cause']}. {problem['remedy']}"
            if problem["code"] == code and problem["severity"] != "warning" and text in advice:
                return advice
        return None

    return wait_until(find, 2 * TIMEOUT, f"{node.name} to report {code} {text}")


def find_command(advice, start, **placeholders):
    """Returns the arguments of the command `moonkeeper START ...`. Each placeholder, such as NAME,
    must occur in it, and is replaced."""
    found = re.search(rf"moonkeeper ({re.escape(start)}.*?){END}", advice)
    assert found, f"no command `{start}` in: {advice}"
    words = shlex.split(found[1])
    assert set(placeholders) <= set(words), f"{found[1]} lacks one of {list(placeholders)}"
    return [placeholders.get(word, word) for word in words]
