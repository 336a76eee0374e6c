"""What Tessera hides of the libraries that it imports."""

import logging

from sharding.packages import hide_torchao_warnings

ABOUT_AN_ENUM = "%s is an Enum subclass and is now natively supported by torch.compile as an opaque value type."


def test_only_the_lines_about_the_enums_of_torchao_are_hidden(monkeypatch):
    logger = logging.getLogger("torch.utils._pytree")
    monkeypatch.setattr(logger, "filters", [])
    hide_torchao_warnings()
    hide_torchao_warnings()

    def is_shown(name):
        record = logger.makeRecord(logger.name, logging.WARNING, "", 0, ABOUT_AN_ENUM, (f"<enum '{name}'>",), None)
        return bool(logger.filter(record))

    assert len(logger.filters) == 1
    assert not is_shown("KernelPreference")
    assert not is_shown("ScaleCalculationMode")
    assert is_shown("UsersOwn")
