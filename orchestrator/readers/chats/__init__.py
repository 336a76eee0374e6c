"""The exports of chat programs, as plain turns.

Of assistants (ChatGPT, Claude, Open WebUI), each row is one chat, and each program has a module.
Of messengers (Telegram, Discord, Messenger, WhatsApp), `dialogues` makes one person's messages the answers.

With `from:NAME`, consecutive messages of one side become one turn, and long chats are divided into conversations.
"""
