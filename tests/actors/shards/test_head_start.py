from unittest import mock

from actors.shards.ray_group import HeadStart


def makes():
    return mock.Mock(side_effect=lambda spec, on_lost, number: mock.Mock(served=spec, on_lost=on_lost, number=number))


def test_a_right_guess_gives_the_shards_that_have_begun_to_load():
    head_start = HeadStart(make := makes(), "stage 1")
    group = head_start("stage 1", print, 0)
    assert make.call_count == 1 and group.load.called and group.on_lost is print and not group.close.called
    assert head_start("stage 1", print, 1).number != group.number


def test_a_wrong_guess_frees_its_devices_first():
    early = mock.Mock()

    def make(spec, on_lost, number):
        assert early.close.called == (spec == "stage 0")
        return (spec, number) if number else early

    assert HeadStart(make, "stage 1")("stage 0", print, 0) == ("stage 0", 1)
