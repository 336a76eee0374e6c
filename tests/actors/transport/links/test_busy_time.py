"""Overlapping transfers count once, and a line is not blamed for the slow line at the other end."""

from __future__ import annotations

import pytest

from actors.transport.links.busy_time import DownloadTime, LineTime, TransferTime


def test_uploads_and_downloads_at_the_same_time_count_once_together() -> None:
    transfers = TransferTime()
    transfers.add_upload("ann", 100, 1.0, 3.0)
    transfers.add_download("ann", 100, 2.0, 4.0)
    transfers.add_download("ben", 100, 3.0, 4.0)
    assert (transfers.seconds, transfers.uploads.seconds, transfers.downloads.seconds) == (3.0, 2.0, 2.0)


@pytest.mark.parametrize(
    ("transfers", "share"),
    [
        ([], 1.0),
        ([("ann", 100, 0, 1), ("ben", 100, 1, 2)], 1.0),
        ([("ann", 100, 0, 2), ("ben", 100, 0, 2)], 1.0),  # they share the line
        ([("ann", 100, 0, 1), ("ben", 100, 1, 10)], 0.2),  # 200 bytes would take 2 s of these 10
        ([("ann", 24, 0, 0.001), ("ben", 100, 1, 10)], 1.0),  # so few bytes may have come from a buffer
    ],
)
def test_a_line_is_at_least_as_fast_as_its_fastest_peer(
    transfers: list[tuple[str, int, float, float]], share: float
) -> None:
    line = LineTime()
    for transfer in transfers:
        line.add_transfer(*transfer)
    assert line.own_share() == pytest.approx(share)


def test_a_line_that_has_become_slow_is_blamed_after_a_few_steps() -> None:
    line = LineTime()
    line.add_transfer("ann", 100, 0.0, 1.0)
    shares = []
    for step in range(1, 4):
        line.fade()
        line.add_transfer("ben", 100, 10.0 * step, 10.0 * step + 10)
        shares.append(line.own_share())
    assert shares == pytest.approx([1.5 / 10.5, 1.0, 1.0])


@pytest.mark.parametrize(("nbytes", "rate"), [(6e6, 25e6), (1e5, 6e6)])
def test_one_large_probe_shows_that_a_line_has_recovered(nbytes, rate):
    line = LineTime()
    line.add_transfer("a", 900e6, 0.0, 150.0)
    line.fade()
    line.add_transfer("a", nbytes, 200.0, 200.0 + nbytes / 25e6)
    assert line.bytes_per_s() == pytest.approx(rate, rel=0.01)


def receive(line, rates, senders=1):
    """Let each of some senders deliver 1 MB at a time, so that these bytes/s arrive in all."""
    for rate in rates:
        began = line.seconds
        for sender in range(senders):
            line.add_transfer(str(sender), 1_000_000, began, began + senders * 1e6 / rate)


@pytest.mark.parametrize("senders", [1, 9])
def test_a_downlink_is_a_limit_only_while_tensors_arrive_at_one_rate(senders):
    line = DownloadTime()
    receive(line, [2e6] * 100 + [20e6] * 200, senders)  # the senders set the pace
    assert line.limit_bytes_per_s() == 0
    for rate in (5e6, 50e6):  # it falls, and recovers
        line.fade()
        assert line.limit_bytes_per_s() == 0
        receive(line, [rate] * 300, senders)
        assert line.limit_bytes_per_s() == pytest.approx(rate)


@pytest.mark.parametrize(("fast_bytes", "limit"), [(0, 1e6), (10_000_000, 0)])
def test_a_thin_sender_does_not_pass_for_the_downlink_of_one_who_gets_a_tensor_faster(fast_bytes, limit):
    downloads = DownloadTime()
    downloads.add_transfer("lab", fast_bytes, 0.0, 0.4)
    downloads.add_transfer("thin", 4_000_000_000, 0.4, 4000.4)
    assert downloads.limit_bytes_per_s() == pytest.approx(limit, rel=0.01)
