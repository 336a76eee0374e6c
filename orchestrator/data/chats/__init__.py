"""Recognises the exports of chat programs, their markup and their ratings. Nothing here opens a file.

`assistants` recognises the rows of ChatGPT, Claude and Open WebUI, and `messenger_signs` the files of Telegram,
Discord, Messenger and WhatsApp. An extension reads them.
"""
