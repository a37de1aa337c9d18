from kvstore.cluster.membership.distances import SAMPLES_MIN, Distances


def test_distant_peer_is_found_although_its_first_round_trip_was_the_shortest():
    distances = Distances()
    for number in range(SAMPLES_MIN):
        distances.record(1, 0.06 + number / 1000, lag_s=0.002)
    assert distances.round_trip_s(1) == 0.06
