"""Version 1 of the checkpoint format, which called a timeline a history.

Its indexes and tensors are those of version 2. The old names in its `config`, and the other kind of fingerprint in its
`data_position`, are converted where settings are read, in `orchestrator/`.
"""

VERSION = 1
TIMELINE_FIELD = "history"
FOLDER_LETTER = "h"
