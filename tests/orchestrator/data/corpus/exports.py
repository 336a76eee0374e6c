"""Writes small files in the shapes in which chat programs, Word and PDF printers do."""

from __future__ import annotations

import base64
import random

from tests.orchestrator.data.corpus.reading import zipped

PICTURE = base64.b64encode(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR" + random.Random(1).randbytes(3000)).decode()
WORD_NAMES = 'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'


def gpt(role, *parts, kind="text", recipient="all", status="finished_successfully", **metadata):
    content = {"content_type": kind, "parts": list(parts)}
    return {
        "author": {"role": role},
        "content": content,
        "recipient": recipient,
        "status": status,
        "metadata": metadata,
    }


def chatgpt(*messages, id="chat"):
    """Return a chat whose messages have the ids m1, m2 and so on."""
    mapping = {"m0": {"id": "m0", "message": None, "parent": None, "children": []}}
    for number, message in enumerate(messages, start=1):
        name, parent = f"m{number}", f"m{number - 1}"
        mapping[name] = {"id": name, "message": message | {"id": name}, "parent": parent, "children": []}
        mapping[parent]["children"].append(name)
    return {"title": "Garden", "mapping": mapping, "current_node": f"m{len(messages)}", "conversation_id": id}


def open_webui(*messages):
    """Return a chat in which the user and the assistant take turns. Each message is a text or its keys."""
    listed = [
        {"id": f"m{number}", "parentId": f"m{number - 1}" if number else None, "timestamp": 1767225600 + number}
        | {"role": ("user", "assistant")[number % 2]}
        | ({"content": one} if isinstance(one, str) else one)
        for number, one in enumerate(messages)
    ]
    history = {"messages": {one["id"]: one for one in listed}, "currentId": listed[-1]["id"]}
    return {"id": "chat", "title": "Garden", "chat": {"models": ["small"], "history": history, "messages": listed}}


def telegram(*messages):
    """Return a chat of (sender, text) or (sender, text, further keys), a minute apart."""
    listed = [
        {"id": number, "type": "message", "date": f"2026-02-01T10:{number % 60:02}:00", "from": sender}
        | {"from_id": f"user{len(sender)}", "text": text, **(more[0] if more else {})}
        for number, (sender, text, *more) in enumerate(messages, start=1)
    ]
    return {"name": "Allotment", "type": "private_group", "id": 7, "messages": listed}


def pdf(*pages, trailer=""):
    """Return a document whose pages have these lines. None is a page that has only a picture."""
    font = "<< /Type /Font /Subtype /Type1 /BaseFont /Helvetica /Encoding /WinAnsiEncoding >>"
    kids = " ".join(f"{3 + 2 * number} 0 R" for number in range(len(pages)))
    objects = ["<< /Type /Catalog /Pages 2 0 R >>", f"<< /Type /Pages /Kids [{kids}] /Count {len(pages)} >>"]
    for lines in pages:
        drawn = "q 500 0 0 700 50 50 cm BI /W 1 /H 1 /CS /G /BPC 8 ID x EI Q"
        if lines is not None:
            drawn = "BT /F 11 Tf 14 TL 50 780 Td " + " ".join(f"({line}) Tj T*" for line in lines) + " ET"
        page = f"/Parent 2 0 R /MediaBox [0 0 595 842] /Resources << /Font << /F {font} >> >>"
        objects.append(f"<< /Type /Page {page} /Contents {len(objects) + 2} 0 R >>")
        objects.append(f"<< /Length {len(drawn)} >>\nstream\n{drawn}\nendstream")
    text = "%PDF-1.4\n"
    table = f"xref\n0 {len(objects) + 1}\n0000000000 65535 f \n"
    for number, one in enumerate(objects, start=1):
        table += f"{len(text):010} 00000 n \n"
        text += f"{number} 0 obj\n{one}\nendobj\n"
    end = f"trailer\n<< /Size {len(objects) + 1} /Root 1 0 R {trailer} >>\nstartxref\n{len(text)}\n%%EOF\n"
    return (text + table + end).encode("cp1252")


def run(text):
    return f'<w:r><w:t xml:space="preserve">{text}</w:t></w:r>'


def paragraph(text, properties=""):
    return f"<w:p><w:pPr>{properties}</w:pPr>{text if text.startswith('<') else run(text)}</w:p>"


def word(*blocks, **parts):
    """Return a document with these blocks. `parts` are the contents of others, such as `footnotes`."""
    files = {f"word/{name}.xml": f"<w:{name} {WORD_NAMES}>{content}</w:{name}>" for name, content in parts.items()}
    body = f"<w:document {WORD_NAMES}><w:body>{''.join(blocks)}</w:body></w:document>"
    return zipped({"word/document.xml": body, **files})
