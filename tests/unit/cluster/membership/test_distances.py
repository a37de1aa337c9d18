from kvstore.cluster.membership.distances import SAMPLES_MIN, Distances


def test_distant_peer_is_found_although_its_first_round_trip_was_the_shortest():
    distances = Distances()
    for number in range(SAMPLES_MIN):
        distances.record(1, 0.06 + number / 1000, lag_s=0.002)
    assert distances.round_trip_s(1) == 0.06


def test_peer_is_not_far_while_a_busy_machine_can_explain_its_round_trips():
    distances = Distances()
    for _ in range(2 * SAMPLES_MIN):
        distances.record(1, 0.03, lag_s=0.02)
    assert not distances.far
    distances.record(1, 0.031, lag_s=0.002)
    assert distances.far == {1: 0.03}
    distances.record(1, 0.08, lag_s=0.02)
    assert distances.far == {1: 0.03}
