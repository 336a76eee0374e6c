"""Rewrites the XML of a Word file into what its reader sees, where mammoth would read it otherwise.

Hidden text goes, a word with a reading keeps its base, a numbered paragraph gets the number that Word shows, and a note
that is referred to again is not repeated. Breaks, fields and rows that begin late get forms which mammoth knows.
"""

from __future__ import annotations

import io
import re
import zipfile
from collections import Counter
from collections.abc import Iterator, Mapping
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

NUMBER = re.compile("\ufdd0([^\ufdd1]*)\ufdd1")
"""The number of a paragraph in its text, between two code points that Unicode reserves for such uses."""
_NO_XML = re.compile(r"(.*/)?(media|embeddings|fonts)/.*|.*\.(jpe?g|png|[ew]mf)", re.IGNORECASE)
_WITH_TEXT = ("document", "footnotes", "endnotes")
_BESIDE_TEXT = {"hdr": "headers and footers", "ftr": "headers and footers", "comments": "comments"}
_WRAPPERS = ("fldSimple", "dir", "bdo", "customXml", "moveTo")
"""Word shows what is in these elements as if they were not there."""
_SYNONYMS = {"cr": "br", "ptab": "tab"}
MAX_COLUMNS = 64
"""Word's own limit is 63."""
_LEVELS = 9
_ROMAN = {
    "m": 1000, "cm": 900, "d": 500, "cd": 400, "c": 100, "xc": 90, "l": 50, "xl": 40, "x": 10, "ix": 9, "v": 5, "iv": 4,
    "i": 1,
}  # fmt: skip


def parsed_parts(archive: zipfile.ZipFile) -> list[zipfile.ZipInfo]:
    """Return the files that may be parsed, whatever their endings."""
    return [part for part in archive.infolist() if not _NO_XML.fullmatch(part.filename)]


def as_shown(archive: zipfile.ZipFile, removed: Counter[str]) -> tuple[io.BytesIO, set[str]]:
    """Return the rewritten file without its pictures, and the names of the elements that have text in them."""
    contents = {part.filename: archive.read(part) for part in parsed_parts(archive)}
    roots = dict(_roots(contents))
    by_kind = {_name(root): root for root in roots.values()}
    styles = _Styles(by_kind.get("styles"))
    numbering = _Numbering(by_kind.get("numbering"), styles)
    with_text: set[str] = set()
    for name, root in roots.items():
        if _name(root) in _WITH_TEXT:
            _keep_visible(root, styles, removed, hidden=False)
            _refer_once(root)
            for paragraph in root.iterfind(".//{*}p"):
                _show_breaks(paragraph)
                _show_strikes(paragraph, styles)
                numbering.label(paragraph)
            for row in root.findall(".//{*}tr"):
                _fill_row(row)
            removed["charts and diagrams"] += len(root.findall(".//{*}chart") + root.findall(".//{*}relIds"))
            _collect_with_text(root, with_text)
            contents[name] = ElementTree.tostring(root, "utf-8")
        elif _name(root) in _BESIDE_TEXT:
            removed[_BESIDE_TEXT[_name(root)]] += sum(part.find(".//{*}t") is not None for part in root)
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as rewritten:
        for name, content in contents.items():
            rewritten.writestr(name, content)
    return file, with_text


def _roots(contents: Mapping[str, bytes]) -> Iterator[tuple[str, Element]]:
    for name, content in contents.items():
        if "glossary/" not in name and "wordprocessingml" in content[: 2**14].replace(b"\0", b"").decode("latin-1"):
            yield name, ElementTree.fromstring(content)


def _name(element: Element) -> str:
    return element.tag.rpartition("}")[2]


def _attribute(element: Element, name: str) -> str:
    return element.get(element.tag.removesuffix(_name(element)) + name, "")


def _value(parent: Element | None, path: str) -> str | None:
    """Return the `val` of the element at a path of names; None if there is no such element."""
    found = None if parent is None else parent.find("/".join(f"{{*}}{name}" for name in path.split("/")))
    return None if found is None else _attribute(found, "val")


def _add(parent: Element, name: str, text: str | None = None) -> Element:
    child = ElementTree.SubElement(parent, parent.tag.removesuffix(_name(parent)) + name)
    child.text = text
    return child


class _Styles:
    """Looks properties up in a style and in those that it is based on."""

    def __init__(self, root: Element | None) -> None:
        styles = () if root is None else root.iterfind("{*}style")
        self._by_id = {_attribute(style, "styleId"): style for style in styles}

    def value(self, style_id: str | None, path: str) -> str | None:
        seen = set()
        while style_id in self._by_id and style_id not in seen:
            seen.add(style_id)
            style = self._by_id[style_id]
            if (found := _value(style, path)) is not None:
                return found
            style_id = _value(style, "basedOn")
        return None


def _is_on(values: tuple[str | None, ...], otherwise: bool) -> bool:
    """Return the first switch that is set."""
    return next((value not in ("0", "false", "off") for value in values if value is not None), otherwise)


def _keep_visible(parent: Element, styles: _Styles, removed: Counter[str], *, hidden: bool) -> None:
    """`hidden` says whether the style of the paragraph hides its runs."""
    kept: list[Element] = []
    for child in parent:
        kind = _name(child)
        if kind == "r":
            switches = _value(child, "rPr/vanish"), styles.value(_value(child, "rPr/rStyle"), "rPr/vanish")
            if _is_on(switches, hidden) and child.find("{*}fldChar") is None:
                removed["hidden text"] += child.find(".//{*}t") is not None
                continue
        hides = _is_on((styles.value(_value(child, "pPr/pStyle"), "rPr/vanish"),), False) if kind == "p" else hidden
        _keep_visible(child, styles, removed, hidden=hides)
        if kind == "ruby":
            removed["readings above words"] += 1
            kept += child.iterfind("{*}rubyBase//{*}t")
        elif kind in _WRAPPERS:
            kept += child
        elif not (kind == "p" and _is_gone(child, hides)):
            kept.append(child)
    parent[:] = kept


def _is_gone(paragraph: Element, hidden: bool) -> bool:
    """Whether a paragraph was hidden or deleted as a whole. It has no number then."""
    is_unseen = _is_on((_value(paragraph, "pPr/rPr/vanish"),), hidden) or _value(paragraph, "pPr/rPr/del") is not None
    return is_unseen and paragraph.find(".//{*}t") is None


def _show_breaks(paragraph: Element) -> None:
    """Turn every break between words into a line break or a tab, because mammoth writes nothing for the others."""
    follows_text = False
    for element in paragraph.iter():
        kind = _name(element)
        follows_text |= kind == "t"
        if kind in _SYNONYMS:
            element.tag = element.tag.removesuffix(kind) + _SYNONYMS[kind]
        elif kind == "br" and follows_text:
            element.attrib.clear()


def _show_strikes(paragraph: Element, styles: _Styles) -> None:
    """Mark each run that is struck through, also doubly or by a style, in the one way that mammoth reads."""
    paragraph_style = _value(paragraph, "pPr/pStyle")
    for run in paragraph.findall(".//{*}r"):
        run_style = _value(run, "rPr/rStyle")
        is_struck = any(
            _is_on((_value(run, path), styles.value(run_style, path), styles.value(paragraph_style, path)), False)
            for path in ("rPr/strike", "rPr/dstrike")
        )
        properties = run.find("{*}rPr")
        if properties is not None:
            properties[:] = [child for child in properties if _name(child) != "strike"]
        if is_struck:
            _add(_add(run, "rPr") if properties is None else properties, "strike")


def _fill_row(row: Element) -> None:
    """Give a row empty cells for the columns that it skips, so that each value stays under its heading."""
    for side in ("gridBefore", "gridAfter"):
        for _ in range(min(MAX_COLUMNS, int(_value(row, f"trPr/{side}") or 0))):
            cell = _add(row, "tc")
            if side == "gridBefore":
                row.remove(cell)
                row.insert(0, cell)


def _refer_once(root: Element) -> None:
    numbers: dict[tuple[str, str], int] = {}
    for run in root.findall(".//{*}r"):
        for reference in [child for child in run if _name(child) in ("footnoteReference", "endnoteReference")]:
            note = _name(reference), _attribute(reference, "id")
            if note in numbers:
                run.remove(reference)
                _add(run, "t", f"^[{numbers[note]}]")
            numbers.setdefault(note, len(numbers) + 1)


def _collect_with_text(element: Element, names: set[str]) -> bool:
    inside = [_collect_with_text(child, names) for child in element]
    has_text = _name(element) in ("t", "altChunk") or any(inside)
    if has_text:
        names.add(_name(element))
    return has_text


class _Numbering:
    """Counts the numbered paragraphs as Word does: each list goes on after other paragraphs, unless it restarts."""

    def __init__(self, root: Element | None, styles: _Styles) -> None:
        root = Element("numbering") if root is None else root
        self._styles = styles
        self._lists = {_attribute(found, "abstractNumId"): found for found in root.iterfind("{*}abstractNum")}
        self._uses = {_attribute(found, "numId"): found for found in root.iterfind("{*}num")}
        self._counts: dict[Element, dict[int, int]] = {}
        self._begun: set[tuple[Element, int]] = set()

    def label(self, paragraph: Element) -> None:
        """Put the number of the next paragraph before its text, if it has one."""
        use = self._uses.get(self._property(paragraph, "numId") or "")
        definition = None if use is None else self._definition(use)
        level = int(self._property(paragraph, "ilvl") or 0)
        if use is None or definition is None or not 0 <= level < _LEVELS:
            return
        levels = {int(_attribute(found, "ilvl") or 0): found for found in definition.iterfind("{*}lvl")}
        levels |= {int(_attribute(found, "ilvl") or 0): found for found in use.iterfind("{*}lvlOverride/{*}lvl")}
        counts = self._counts.setdefault(definition, {})
        overrides = (found for found in use.iterfind("{*}lvlOverride") if _attribute(found, "ilvl") == str(level))
        restart = _value(next(overrides, None), "startOverride")

        def first(at: int) -> int:
            return int(_value(levels.get(at), "start") or 1)

        if restart and ((use, level) not in self._begun or level not in counts):
            counts[level] = int(restart)
        else:
            counts[level] = counts.get(level, first(level) - 1) + 1
        self._begun.add((use, level))
        for deeper in range(level + 1, _LEVELS):
            counts.pop(deeper, None)
        if level not in levels or _value(levels[level], "numFmt") == "bullet":
            return

        def shown(placeholder: re.Match[str]) -> str:
            at = int(placeholder[1]) - 1
            return _written(counts.get(at, first(at)), _value(levels.get(at), "numFmt") or "")

        pattern = _value(levels[level], "lvlText")
        label = re.sub(r"%([1-9])", shown, f"%{level + 1}." if pattern is None else pattern)
        run = _add(paragraph, "r")
        _add(run, "t", f"\ufdd0{label}\ufdd1")
        paragraph.remove(run)
        paragraph.insert(0, run)

    def _property(self, paragraph: Element, name: str) -> str | None:
        path = f"pPr/numPr/{name}"
        return _value(paragraph, path) or self._styles.value(_value(paragraph, "pPr/pStyle"), path)

    def _definition(self, use: Element) -> Element | None:
        definition = self._lists.get(_value(use, "abstractNumId") or "")
        linked = self._uses.get(self._styles.value(_value(definition, "numStyleLink"), "pPr/numPr/numId") or "")
        return definition if linked is None else self._lists.get(_value(linked, "abstractNumId") or "")


def _written(number: int, form: str) -> str:
    """Return a number in one of Word's forms. Those of other scripts are written with digits."""
    text = "" if form == "none" else f"{number:02}" if form == "decimalZero" else str(number)
    if form.endswith("Letter") and 0 < number < 1000:
        text = chr(ord("a") + (number - 1) % 26) * ((number - 1) // 26 + 1)
    elif form.endswith("Roman") and 0 < number < 4000:
        text = ""
        for letters, worth in _ROMAN.items():
            times, number = divmod(number, worth)
            text += letters * times
    return text.upper() if form.startswith("upper") else text
