"""Reads PDF and Word files, and the exports of chat programs, as training data.

The core recognises these files, so without this folder it refuses them instead of learning their markup. Each reader is
imported for the first file that needs it.
"""

HOOK_MODULES = (
    "orchestrator.readers.chats.archives",
    "orchestrator.readers.chats.exported_rows",
    "orchestrator.readers.chats.messenger_files",
    "orchestrator.readers.chats.rating_files",
    "orchestrator.readers.documents.document_files",
)
