"""Find what a misspelt name may have meant, for the "did you mean" of error texts."""

from collections.abc import Iterable

_OTHER_WORDS_FOR_LISTEN = ("addr", "address", "bind", "host", "port")
"""Other frameworks use these, and their spelling gives no hint."""


def closest(
    word: str, known: Iterable[str], *, count: int = 1, similarity_min: float = 0.6
) -> list[str]:
    """Return up to `count` known words that are similar to `word`, the most similar first."""
    import difflib  # Only mistakes need it, so correct programs start without it.

    return difflib.get_close_matches(word, known, count, similarity_min)


def similarity(one: str, other: str) -> float:
    """Return the measure by which `closest` ranks: 1 for equal words, 0 if no letter is shared."""
    import difflib

    return difflib.SequenceMatcher(None, one, other).ratio()


def nearest(word: str, known: Iterable[str], similarity_min: float = 0.5) -> str:
    """Return "; did you mean ...?" for the known word most like `word`, or the list of all."""
    words = sorted(known)
    spelled = {each.lower(): each for each in words}
    if word in _OTHER_WORDS_FOR_LISTEN and "listen" in words:
        word = "listen"
    close = closest(word.lower(), spelled, similarity_min=similarity_min)
    if close:
        return f"; did you mean {spelled[close[0]]!r}?"
    return f"; known: {', '.join(words)}"
