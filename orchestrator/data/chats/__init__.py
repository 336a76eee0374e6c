"""Recognises the exports of chat programs, so that nobody trains on their markup. An extension reads them.

`assistants` recognises the rows of ChatGPT, Claude and Open WebUI, and `messenger_signs` the files of Telegram,
Discord, Messenger and WhatsApp. Nothing here opens a file.
"""
