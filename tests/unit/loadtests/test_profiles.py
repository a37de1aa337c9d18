"""Tests of the load profiles, which set the number of users over time."""

import pytest

from kvstore.loadtest.profiles import Profile, soak, spike, steps

PROGRESS_POINTS = [progress / 1000 for progress in range(1000)]


def test_steps_are_equal_in_height_and_length() -> None:
    users = [steps(progress, 50) for progress in PROGRESS_POINTS]

    assert users == sorted(users)
    assert {height: users.count(height) for height in sorted(set(users))} == dict.fromkeys((10, 20, 30, 40, 50), 200)


def test_spike_jumps_to_the_peak_and_back() -> None:
    users = [spike(progress, 100) for progress in PROGRESS_POINTS]

    assert set(users[:400]) == {20}
    assert set(users[400:600]) == {100}
    assert set(users[600:]) == {20}


def test_soak_stays_at_the_peak_after_a_short_ramp() -> None:
    users = [soak(progress, 40) for progress in PROGRESS_POINTS]

    assert users[:100] == sorted(users[:100])
    assert users[0] == 4
    assert set(users[100:]) == {40}


@pytest.mark.parametrize("profile", [steps, spike, soak])
@pytest.mark.parametrize("peak", [1, 2, 3, 1000])
def test_user_count_is_between_one_and_the_peak(profile: Profile, peak: int) -> None:
    users = [profile(progress, peak) for progress in PROGRESS_POINTS]

    assert min(users) >= 1
    assert max(users) == peak
